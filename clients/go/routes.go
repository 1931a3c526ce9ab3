// The addresses of the nodes. Any node serves any request, so a client uses one until it fails, or until
// one that it prefers is ready again.

package quorate

import (
	"bytes"
	"slices"
	"sync"
	"time"
)

const (
	// Nodes can join and leave without a failure that the client would notice.
	learnIntervalMin = 10 * time.Second
	learnIntervalMax = time.Minute
	// A status lists all replicas of its node. With many, it costs more, and replacing the node takes longer.
	learnIntervalPerGroup = 100 * time.Millisecond
	// The interval after a failure or an incomplete answer.
	learnIntervalShort = 3 * time.Second
)

type routes struct {
	given           []string
	requiredCluster []byte

	mu         sync.RWMutex
	addresses  []string // the given ones first
	current    string
	certainty  certainty
	own        identity // the id is empty until a node has answered
	members    []member
	nodeAt     map[string]uint64 // the node that has last answered at each given address
	outdatedAt time.Time         // zero until a node has answered
}

func newRoutes(given []string, cluster []byte) *routes {
	r := &routes{requiredCluster: cluster, own: identity{id: cluster}, current: given[0], nodeAt: map[string]uint64{}}
	for _, address := range given {
		if !r.isGiven(address) {
			r.given = append(r.given, address)
		}
	}
	r.addresses = r.given
	if len(r.given) == 1 {
		r.certainty = choiceFinal
	}
	return r
}

func (r *routes) isGiven(address string) bool {
	return slices.Contains(r.given, address)
}

// next returns the current address, or else the first one after it that was not tried.
func (r *routes) next(tried []string) string {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.firstUntried(slices.Index(r.addresses, r.current), tried)
}

// firstUntried needs the mutex.
func (r *routes) firstUntried(start int, tried []string) string {
	for i := range r.addresses {
		address := r.addresses[(start+i)%len(r.addresses)]
		if !slices.Contains(tried, address) {
			return address
		}
	}
	if len(tried) > 0 {
		return r.firstUntried(start, nil)
	}
	return r.current
}

// all returns a copy of the given and the reported addresses.
func (r *routes) all() []string {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.Clone(r.addresses)
}

// view returns what direct requests depend on.
func (r *routes) view() nodeView {
	r.mu.RLock()
	defer r.mu.RUnlock()

	view := nodeView{cluster: r.own.id, members: r.members, own: r.current, ownNode: r.nodeAt[r.current]}
	if len(view.cluster) == 0 {
		view.cluster = unknownCluster
	}
	for _, m := range r.members {
		if m.ClientAddress == view.own {
			view.ownNode = m.ID
		}
	}
	return view
}

// leave selects another node, if possible one that was not tried. Of several requests that fail at a node, only
// the first one does so.
func (r *routes) leave(failed string, tried []string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.current == failed {
		r.current = r.firstUntried(slices.Index(r.addresses, failed)+1, tried)
	}
}

// moveTo uses the node that a search has found.
func (r *routes) moveTo(address string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if slices.Contains(r.addresses, address) {
		r.current = address
	}
}

// preferredTo returns the given addresses that come before an address; for a reported one, all of them.
func (r *routes) preferredTo(address string) []string {
	if index := slices.Index(r.given, address); index >= 0 {
		return r.given[:index]
	}
	return r.given
}

// returnTo uses a given address, unless the client has moved meanwhile.
func (r *routes) returnTo(given, from string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.current == from {
		r.current = given
	}
}

// clusterAt returns the id for a request for the status. At a given address, the client wants to see any cluster.
func (r *routes) clusterAt(address string) []byte {
	if r.isGiven(address) {
		return r.requiredCluster
	}
	return r.likelyCluster()
}

func (r *routes) identity() identity {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.own
}

// likelyCluster is never empty.
func (r *routes) likelyCluster() []byte {
	if id := r.identity().id; len(id) > 0 {
		return id
	}
	return unknownCluster
}

// hasLeft reports whether the client has followed another cluster than this one.
func (r *routes) hasLeft(cluster []byte) bool {
	id := r.identity().id
	return len(id) > 0 && !bytes.Equal(id, cluster)
}

// strangers returns the given addresses that are not known to lead to the own cluster.
func (r *routes) strangers() []string {
	r.mu.RLock()
	defer r.mu.RUnlock()

	isOwn := func(given string) bool { return given == r.current || advertises(r.members, given) }
	return slices.DeleteFunc(slices.Clone(r.given), isOwn)
}

// idsBytes is what the ids of the cluster and of a write add to a request.
const idsBytes = 36

// withCluster returns a copy of a request that names the expected cluster.
func withCluster(request []byte, m *method, cluster []byte) []byte {
	return appendBytes(append(make([]byte, 0, len(request)+idsBytes), request...), m.clusterField, cluster)
}

// serves reports whether the client has chosen a cluster for a request. A standby answers it unless it needsSource.
func (r *routes) serves(needsSource bool) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.certainty == choiceFinal || r.certainty == choiceProvisional && !needsSource
}

// choose begins at an entry of the cluster that has given an answer. Both are zero if a required cluster is silent.
func (r *routes) choose(c certainty, entry, answer probeResult) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.certainty == choiceFinal {
		return
	}
	r.certainty = c
	if answer.status != nil {
		r.current = entry.address
		clear(r.nodeAt)
		r.adopt(answer.address, answer.status)
	}
}

// noteSuccess ends the choice of a client whose request was answered although no endpoint reports its status.
func (r *routes) noteSuccess() {
	if !r.serves(false) {
		r.choose(choiceFinal, probeResult{}, probeResult{})
	}
}

// follow moves to the cluster of a status, unless the client requires its own or has left that meanwhile.
func (r *routes) follow(address string, from []byte, status *statusResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if len(r.requiredCluster) == 0 && bytes.Equal(r.own.id, from) {
		r.current = address
		clear(r.nodeAt)
		r.adopt(address, status)
	}
}

// learn takes the answer to a request for the status; nil if the node has refused that. It ignores other clusters.
func (r *routes) learn(address string, status *statusResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if status == nil || len(status.ClusterID) == 0 {
		r.outdatedAt = time.Now().Add(learnIntervalShort)
	} else if len(r.own.id) == 0 || bytes.Equal(status.ClusterID, r.own.id) {
		r.adopt(address, status)
	}
}

// adopt needs the mutex.
func (r *routes) adopt(address string, status *statusResponse) {
	r.outdatedAt = time.Now().Add(learnIntervalShort)
	if r.isGiven(address) {
		r.nodeAt[address] = status.Member.ID
	}
	// A node that has just started does not know the source yet.
	known := r.own
	if r.own = identityOf(status); len(r.own.source) == 0 && bytes.Equal(known.id, r.own.id) {
		r.own.source = known.source
	}
	r.members = status.Members
	r.addresses = slices.Clone(r.given)
	for _, member := range status.Members {
		if member.ClientAddress != "" && !slices.Contains(r.addresses, member.ClientAddress) {
			r.addresses = append(r.addresses, member.ClientAddress)
		}
	}
	if !slices.Contains(r.addresses, r.current) {
		r.current = r.addresses[0]
	}

	// A new node does not know all addresses yet.
	if status.Ready && !advertises(status.Members, "") {
		interval := learnIntervalPerGroup * time.Duration(len(status.Groups))
		r.outdatedAt = time.Now().Add(min(max(interval, learnIntervalMin), learnIntervalMax))
	}
}

func (r *routes) isOutdated() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return !r.outdatedAt.IsZero() && time.Now().After(r.outdatedAt)
}
