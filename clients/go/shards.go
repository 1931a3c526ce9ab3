// What a client knows of shards and their leaders, and which requests go there directly. Pure.
//
// All of it is only a hint, since a node forwards a request that it cannot answer.

package quorate

import (
	"slices"
	"sort"
)

// target is the key whose shard answers a request. For a write, that is the key of its first operation.
// The zero value belongs to a request that stays with the client's own node.
type target struct {
	keyspace string
	key      string
	isRead   bool
}

// nodeView is what a client knows of the nodes at one moment. Its slices never change.
type nodeView struct {
	cluster []byte
	members []member
	own     string // the address that gets all requests without a route
	ownNode uint64 // 0 if unknown
}

// allows reports whether a client may go past its own node. An address that no member advertises belongs to a
// proxy, which spreads the connections itself.
func (v nodeView) allows(mode DirectMode) bool {
	return mode == DirectOn || mode == DirectAuto && advertises(v.members, v.own)
}

func advertises(members []member, address string) bool {
	return slices.ContainsFunc(members, func(m member) bool { return m.ClientAddress == address })
}

// directAddress returns the address of the leader, or "" if the request stays with the own node.
func (v nodeView) directAddress(route *shardRoute, isRead bool) string {
	// Every replica answers linearizable reads.
	if isRead && slices.ContainsFunc(route.Shard.Replicas, func(r replica) bool { return r.Node == v.ownNode }) {
		return ""
	}
	if address := v.leaderAddress(route); address != v.own {
		return address
	}
	return ""
}

// leaderAddress returns "" if the leader or its address is unknown.
func (v nodeView) leaderAddress(route *shardRoute) string {
	for _, m := range v.members {
		if m.ID == route.Leader {
			return m.ClientAddress
		}
	}
	return ""
}

// shardTable has the routes of the shards that a client has used, in the order of their ranges, which do not
// overlap. For a user with few rights, a range is only a part of its shard.
type shardTable struct {
	routes []shardRoute
}

// get returns nil for a stored key without a route. The result is valid until the next change of the table.
func (t *shardTable) get(key string) *shardRoute {
	if index := t.firstEndingAfter(key); index < len(t.routes) && t.routes[index].Shard.Range.Start <= key {
		return &t.routes[index]
	}
	return nil
}

// learn replaces the overlapping routes, unless one of them is newer.
func (t *shardTable) learn(route shardRoute) {
	shard := route.Shard
	first := t.firstEndingAfter(shard.Range.Start)
	end := first
	for ; end < len(t.routes) && endsAfter(shard.Range, t.routes[end].Shard.Range.Start); end++ {
		known := t.routes[end].Shard
		if known.BoundsEpoch > shard.BoundsEpoch || known.ID == shard.ID && known.ConfEpoch > shard.ConfEpoch {
			return
		}
	}
	t.routes = slices.Replace(t.routes, first, end, route)
}

// observe takes the answer for a stored key, and reports whether the key still has a route.
//
// A route with another shard or other replicas is removed at once. The next requests then pass the own node,
// which corrects its own routes by forwarding them.
func (t *shardTable) observe(key string, answer *answered) bool {
	route := t.get(key)
	if route == nil {
		return false
	}

	index := slices.IndexFunc(route.Shard.Replicas, func(r replica) bool { return r.ID == answer.Replica })
	if route.Shard.ID != answer.Shard || index < 0 {
		position := t.firstEndingAfter(key)
		t.routes = slices.Delete(t.routes, position, position+1)
		return false
	}
	if answer.Role == roleLeader {
		route.Leader = route.Shard.Replicas[index].Node
	}
	return true
}

// forgetLeader keeps the requests for the shard of a stored key at the own node, until an answer names the leader.
func (t *shardTable) forgetLeader(key string) {
	if route := t.get(key); route != nil {
		route.Leader = 0
	}
}

func (t *shardTable) firstEndingAfter(key string) int {
	return sort.Search(len(t.routes), func(i int) bool { return endsAfter(t.routes[i].Shard.Range, key) })
}

func endsAfter(keys keyRange, key string) bool {
	return keys.End == "" || key < keys.End
}
