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

	mu             sync.RWMutex
	addresses      []string // the given ones first
	current        string
	learnedCluster []byte
	members        []member
	nodeAt         map[string]uint64 // the node that has last answered at each given address
	outdatedAt     time.Time         // zero until a node has answered
	found          string            // by the last search
	avoided        []string
	avoidedUntil   time.Time // zero after a node was ready
}

func newRoutes(given []string, cluster []byte) *routes {
	r := &routes{given: given, requiredCluster: cluster, learnedCluster: cluster, addresses: given, current: given[0]}
	r.nodeAt = map[string]uint64{}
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
		isAvoided := slices.Contains(r.avoided, address) && time.Now().Before(r.avoidedUntil)
		if !isAvoided && !slices.Contains(tried, address) {
			return address
		}
	}
	if len(tried) > 0 {
		return r.firstUntried(start, nil)
	}
	return r.current
}

// avoid passes over the addresses of another cluster for some time, while silent nodes leave the others not ready.
func (r *routes) avoid(addresses []string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.avoided = addresses
	if r.avoidedUntil.IsZero() {
		r.avoidedUntil = time.Now().Add(otherClusterSilence)
	}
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

	view := nodeView{cluster: r.learnedCluster, members: r.members, own: r.current, ownNode: r.nodeAt[r.current]}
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
		r.found = address
	}
}

// mayReturnToAnyCluster is true at a reported address. But a search has passed over the later endpoints, and one
// of them may be a standby.
func (r *routes) mayReturnToAnyCluster(given, from string) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return !r.isGiven(from) && (from != r.found || given == r.given[0])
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

// clusterAt returns the id that a node must have; it is empty if any will do. From here, a reported address can
// lead to another cluster, as behind a tunnel.
func (r *routes) clusterAt(address string) []byte {
	if r.isGiven(address) {
		return r.requiredCluster
	}
	return r.likelyCluster()
}

// accepts reports whether the client may use a cluster that it has found at an address.
func (r *routes) accepts(address string, cluster []byte) bool {
	expected := r.clusterAt(address)
	return len(expected) == 0 || bytes.Equal(expected, cluster)
}

// likelyCluster is never empty.
func (r *routes) likelyCluster() []byte {
	r.mu.RLock()
	defer r.mu.RUnlock()

	if len(r.learnedCluster) == 0 {
		return unknownCluster
	}
	return r.learnedCluster
}

// hasLeft reports whether the client has moved away from the cluster of a call. A call to the current address can
// find a new cluster first, so it stays while the routes have the id that they had before the call.
func (r *routes) hasLeft(address string, cluster, learnedBefore []byte) bool {
	learned := r.likelyCluster()
	return !bytes.Equal(learned, cluster) && (address != r.next(nil) || !bytes.Equal(learned, learnedBefore))
}

// idsBytes is what the ids of the cluster and of a write add to a request.
const idsBytes = 36

// withCluster returns a copy of a request that names the expected cluster.
func withCluster(request []byte, m *method, cluster []byte) []byte {
	return appendBytes(append(make([]byte, 0, len(request)+idsBytes), request...), m.clusterField, cluster)
}

// interpret turns the refusal of another cluster at a reported address into a reason to use the next node.
func (r *routes) interpret(address string, f *failure) *failure {
	if f.reason == "WRONG_CLUSTER" && !r.isGiven(address) {
		return notSent(address, "a node of another cluster responds there")
	}
	return f
}

// learn takes the answer to a request for the status; nil if the node has refused that.
func (r *routes) learn(address string, status *statusResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// The given addresses can lead to several clusters. The client follows the one that gets its requests.
	isOther := status != nil && len(r.learnedCluster) > 0 && !bytes.Equal(status.ClusterID, r.learnedCluster)
	if isOther && address != r.current {
		return
	}

	r.outdatedAt = time.Now().Add(learnIntervalShort)
	if status == nil || len(status.ClusterID) == 0 {
		return
	}

	if status.Ready {
		r.avoidedUntil = time.Time{}
	}
	if r.isGiven(address) {
		r.nodeAt[address] = status.Member.ID
	}
	r.learnedCluster = status.ClusterID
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
