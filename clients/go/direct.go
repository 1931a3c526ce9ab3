// Lets a busy client send the first attempt of a request to the leader of its shard. Otherwise one node would
// forward everything, and limit a cluster of any size.
//
// A route is only a shortcut. No request waits for a lookup or a connection, all retries go to the client's own
// node, and nothing here changes which node that is.

package quorate

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"
)

const (
	// With fewer requests in a second, a client looks up no routes and opens no further connection.
	busyRequestsMin = 20

	// Routes are used for this time after the own node has confirmed their cluster. After a promotion or a
	// restore, the old leaders may still accept writes.
	confirmationAgeMax = time.Second
	// Each successful lookup is a confirmation, so a busy client makes one at least this often.
	confirmationInterval = 300 * time.Millisecond

	lookupPause             = 20 * time.Millisecond
	lookupPauseAfterFailure = 250 * time.Millisecond
	// A keyspace can be deleted, and created again with another prefix.
	keyspacesAgeMax = time.Minute

	// How often a request that waits at a leader looks for a successor.
	successorInterval = 100 * time.Millisecond

	// A request with less time could not be repeated after a silent link.
	directTimeMin = linkSilenceMax + 250*time.Millisecond
)

// director is shared by all goroutines and keyspaces of a client. The nil value sends nothing directly.
type director struct {
	mode      DirectMode
	transport transport // to the own node
	routes    *routes
	links     *links
	life      context.Context
	// It has no buffer. While a lookup runs, others are dropped, and later answers ask for them again.
	lookups chan target

	mu          sync.Mutex
	load        loadMeter
	cluster     []byte // of the shards and keyspaces
	shards      shardTable
	keyspaces   keyspaceTable
	listedAt    time.Time
	confirmedBy string
	confirmedAt time.Time // when the lookup was sent; zero after a failed one
}

// goDirect must be called before the first request.
func (s *sender) goDirect(mode DirectMode, newTransport linkFactory) {
	if mode == DirectOff {
		return
	}
	s.direct = &director{mode: mode, transport: s.transport, routes: s.routes, life: s.life, lookups: make(chan target)}
	s.direct.links = newLinks(s.life, newTransport, s.log)
	s.tasks.Go(func() { s.direct.serveLookups(s.sleep) })
}

// close waits for the links. The life of the client has ended.
func (d *director) close() {
	if d != nil {
		d.links.close()
	}
}

// linkFor returns the link for a first attempt, or nil. The context has a deadline.
func (d *director) linkFor(ctx context.Context, to target) *link {
	if d == nil || to.key == "" || timeLeft(ctx) < directTimeMin {
		return nil
	}
	view := d.routes.view()
	address := d.addressFor(view, to)
	if address == "" {
		return nil
	}
	return d.links.get(address, view.cluster)
}

func (d *director) addressFor(view nodeView, to target) string {
	d.mu.Lock()
	defer d.mu.Unlock()

	key, isKnown := d.keyspaces.storedKey(to)
	route := d.shards.get(key)
	if !isKnown || route == nil || !view.allows(d.mode) || !d.isConfirmed(view, confirmationAgeMax) {
		return ""
	}
	return view.directAddress(route, to.isRead)
}

// isConfirmed needs the mutex.
func (d *director) isConfirmed(view nodeView, ageMax time.Duration) bool {
	return d.confirmedBy == view.own && bytes.Equal(d.cluster, view.cluster) && time.Since(d.confirmedAt) < ageMax
}

// observe takes the answer to a request, from any node. Only such keys are looked up, since the user has a right
// on them.
func (d *director) observe(to target, answer *answered) {
	if d == nil || to.key == "" {
		return
	}
	view := d.routes.view()
	if !view.allows(d.mode) {
		return
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	key, isKnown := d.keyspaces.storedKey(to)
	hasRoute := isKnown && d.shards.observe(key, answer)
	if d.load.count(time.Now()) && (!hasRoute || !d.isConfirmed(view, confirmationInterval)) {
		d.maybeLookUp(to)
	}
}

func (d *director) maybeLookUp(to target) {
	select {
	case d.lookups <- to:
	default:
	}
}

// abandonIfReplaced runs beside a slow attempt at a leader, and ends it when the shard has another one. A leader
// that is cut off from the other nodes keeps its link, since it answers health checks.
func (d *director) abandonIfReplaced(ctx context.Context, to target, address string, abandon context.CancelFunc) {
	for !d.isReplaced(to, address) {
		d.maybeLookUp(to)
		select {
		case <-time.After(successorInterval):
		case <-ctx.Done():
			return
		}
	}
	abandon()
}

// isReplaced reports whether the route of a target names a leader at another address.
func (d *director) isReplaced(to target, address string) bool {
	view := d.routes.view()
	d.mu.Lock()
	defer d.mu.Unlock()

	key, isKnown := d.keyspaces.storedKey(to)
	route := d.shards.get(key)
	return isKnown && route != nil && !slices.Contains([]string{"", address}, view.leaderAddress(route))
}

func (d *director) forgetLeader(to target) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if key, isKnown := d.keyspaces.storedKey(to); isKnown {
		d.shards.forgetLeader(key)
	}
}

func (d *director) serveLookups(sleep func(context.Context, time.Duration) bool) {
	for {
		select {
		case to := <-d.lookups:
			if d.lookUp(to) {
				sleep(d.life, lookupPause)
			} else {
				sleep(d.life, lookupPauseAfterFailure)
			}
		case <-d.life.Done():
			return
		}
	}
}

// lookUp asks the own node for the route of a key, and reports whether it has got one.
func (d *director) lookUp(to target) bool {
	view := d.routes.view()
	d.useCluster(view.cluster)
	key, isKnown := d.currentKeyspaces(view, to).storedKey(to)
	if !isKnown {
		return false
	}

	began := time.Now()
	var response locateResponse
	f := d.ask(view, methodLocate, encode(&locateRequest{Key: key}), &response)

	d.mu.Lock()
	defer d.mu.Unlock()
	if f == nil {
		d.shards.learn(response.Route)
		d.confirmedBy = view.own
		d.confirmedAt = began
	} else if f.breaksLink() {
		d.confirmedAt = time.Time{}
	}
	return f == nil
}

// useCluster forgets what belongs to another cluster.
func (d *director) useCluster(cluster []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if !bytes.Equal(d.cluster, cluster) {
		d.cluster = cluster
		d.shards = shardTable{}
		d.keyspaces = nil
		d.confirmedAt = time.Time{}
	}
}

// currentKeyspaces lists the keyspaces if the target needs that. It reads without the mutex, since only the
// goroutine of the lookups changes them.
func (d *director) currentKeyspaces(view nodeView, to target) keyspaceTable {
	if _, isKnown := d.keyspaces[to.keyspace]; to.keyspace == "" || isKnown && time.Since(d.listedAt) < keyspacesAgeMax {
		return d.keyspaces
	}

	var response listKeyspacesResponse
	if d.ask(view, methodListKeyspaces, nil, &response) == nil {
		listed := newKeyspaceTable(response.Keyspaces)
		d.mu.Lock()
		defer d.mu.Unlock()
		d.keyspaces = listed
		d.listedAt = time.Now()
	}
	return d.keyspaces
}

// ask makes one attempt at the own node. It names the cluster, so an answer confirms it.
func (d *director) ask(view nodeView, m *method, body []byte, response any) *failure {
	ctx, cancel := context.WithTimeout(d.life, attemptFirst)
	defer cancel()

	messages, f := d.transport.call(ctx, view.own, m, withCluster(body, m, view.cluster))
	if f == nil && decode(messages[0], response) != nil {
		return noAnswer(view.own, errDamaged)
	}
	return f
}

// loadMeter counts requests in periods of a second.
type loadMeter struct {
	began             time.Time
	current, previous int
}

// count adds a request, and reports whether the client is busy.
func (m *loadMeter) count(now time.Time) bool {
	if age := now.Sub(m.began); age >= 2*time.Second {
		*m = loadMeter{began: now}
	} else if age >= time.Second {
		*m = loadMeter{began: now, previous: m.current}
	}
	m.current++
	return max(m.current, m.previous) >= busyRequestsMin
}

// recordTime notes how long a successful small request has taken.
func (d *director) recordTime(took time.Duration) {
	if d != nil {
		d.links.usualTime.record(min(took, attemptFirst))
	}
}
