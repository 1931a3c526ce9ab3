// The addresses of the nodes. Any node serves any request, so a client uses one until it fails.

package quorate

import (
	"slices"
	"sync"
	"time"
)

// Nodes can join and leave without a failure that the client would notice.
const learnInterval = time.Minute

type routes struct {
	given           []string
	requiredCluster []byte

	mu             sync.RWMutex
	addresses      []string // the given ones first
	current        string
	learnedCluster []byte
	outdatedAt     time.Time // zero until a node has answered
}

func newRoutes(given []string, cluster []byte) *routes {
	return &routes{given: given, requiredCluster: cluster, addresses: given, current: given[0]}
}

func (r *routes) isGiven(address string) bool {
	return slices.Contains(r.given, address)
}

// next returns the current address, or else the first one after it that was not tried.
func (r *routes) next(tried []string) string {
	r.mu.RLock()
	defer r.mu.RUnlock()

	start := slices.Index(r.addresses, r.current)
	for i := range r.addresses {
		if address := r.addresses[(start+i)%len(r.addresses)]; !slices.Contains(tried, address) {
			return address
		}
	}
	return r.current
}

// leave selects another node. Of several requests that fail at a node, only the first one does so.
func (r *routes) leave(failed string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.current == failed {
		r.current = r.addresses[(slices.Index(r.addresses, failed)+1)%len(r.addresses)]
	}
}

// returnTo uses a given address, unless the client has moved to another given one meanwhile.
func (r *routes) returnTo(address string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.isGiven(r.current) {
		r.current = address
	}
}

// cluster returns the id that a node has last reported.
func (r *routes) cluster() []byte {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.learnedCluster
}

// withCluster returns a copy of a request that names the expected cluster. From here, a reported address can
// lead to another one, as behind a tunnel.
func (r *routes) withCluster(request []byte, m *method, address string) []byte {
	cluster := r.cluster()
	if r.isGiven(address) {
		cluster = r.requiredCluster
	}

	const idsBytes = 36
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
func (r *routes) learn(status *statusResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.outdatedAt = time.Now().Add(learnInterval / 10)
	if status == nil || len(status.ClusterID) == 0 {
		return
	}

	r.learnedCluster = status.ClusterID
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
	if status.Ready && !slices.Contains(status.Members, member{}) {
		r.outdatedAt = time.Now().Add(learnInterval)
	}
}

func (r *routes) isOutdated() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return !r.outdatedAt.IsZero() && time.Now().After(r.outdatedAt)
}
