// Keeps a client in its cluster. Each request names that cluster, since a node of another one can get the address
// of a stopped node. The client follows another cluster only if that has replaced its own.

package quorate

import (
	"bytes"
	"context"
	"math"
	"slices"
	"time"
)

// votesNeeded returns how many endpoints must answer for another cluster before it has replaced the own one.
func votesNeeded(own, other identity, endpoints int, isOwnRequired bool) int {
	majority := endpoints/2 + 1
	switch {
	case len(own.id) == 0, other.succeeds(own):
		return 1
	case isOwnRequired:
		// The client does not go there. It only stops waiting for its own cluster.
		return majority
	case other.isDrill:
		return endpoints
	case own.isStandby && own.hasSource(other):
		return 1
	case other.isStandby && !own.isStandby:
		return math.MaxInt
	case own.isPromoted():
		// The former source may return with most of the endpoints, and with a new id if it starts empty.
		return endpoints
	default:
		return majority
	}
}

// isVeto reports whether one answer keeps a client out of an unrelated cluster: its own still works, or has a
// successor. A node that is not ready may be left over from a cluster whose addresses another one has taken.
func isVeto(own identity, status *statusResponse) bool {
	return bytes.Equal(status.ClusterID, own.id) && status.Ready || identityOf(status).succeeds(own)
}

// identity is what a status says about its cluster.
type identity struct {
	id        []byte
	source    []byte // of a standby, also after its promotion
	isStandby bool   // until its promotion
	isDrill   bool
}

func identityOf(status *statusResponse) identity {
	return identity{status.ClusterID, status.SourceClusterID, status.IsStandby, status.IsDrill}
}

func (i identity) hasSource(other identity) bool {
	return len(i.source) > 0 && bytes.Equal(i.source, other.id)
}

func (i identity) isPromoted() bool {
	return !i.isStandby && len(i.source) > 0
}

// succeeds reports whether this is the promoted standby of another cluster.
func (i identity) succeeds(other identity) bool {
	return !i.isStandby && i.hasSource(other)
}

// attemptIn makes an attempt in a cluster, whose id it passes to send. It returns the id of the last call.
//
// If the client follows another cluster, the attempt is repeated there, unless the request isBound to this one.
func (s *sender) attemptIn(
	ctx context.Context, address string, cluster []byte, isBound bool, send func(cluster []byte) *failure,
) ([]byte, *failure) {
	f := send(cluster)
	if f == nil || f.reason != "WRONG_CLUSTER" {
		return cluster, f
	}

	actual := f.actualCluster
	switch {
	case !s.maybeFollow(ctx, address, actual):
		return cluster, otherClusterAt(address)
	case len(s.routes.requiredCluster) > 0 && !bytes.Equal(actual, s.routes.requiredCluster):
		return cluster, f
	case isBound:
		return cluster, clusterReplaced(address)
	}

	if f = send(actual); f != nil && f.reason == "WRONG_CLUSTER" {
		f = otherClusterAt(address)
	}
	return actual, f
}

// maybeFollow reports whether the cluster at an address is that of the client, or has replaced it. The client then
// uses it, unless it requires another one.
func (s *sender) maybeFollow(ctx context.Context, address string, cluster []byte) bool {
	own := s.routes.identity()
	if bytes.Equal(own.id, cluster) {
		return true
	}
	// From here, a reported address can lead to another cluster, as behind a tunnel.
	if !s.routes.isGiven(address) {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, attemptFirst)
	defer cancel()
	status, f := s.statusIn(ctx, address, nil)
	if f != nil && f.isFromNode {
		// The requests will get the same refusal, for example of the token.
		status = &statusResponse{ClusterID: cluster}
	}
	if status == nil || !bytes.Equal(status.ClusterID, cluster) {
		return false
	}

	needed := votesNeeded(own, identityOf(status), len(s.routes.given), len(s.routes.requiredCluster) > 0)
	if !s.hasVotes(ctx, address, own, cluster, needed) {
		return false
	}
	s.routes.follow(address, own.id, status)
	return true
}

// hasVotes reports whether enough endpoints answer for the cluster that has answered at an address, and none has a veto.
func (s *sender) hasVotes(ctx context.Context, address string, own identity, cluster []byte, needed int) bool {
	others := slices.DeleteFunc(slices.Clone(s.routes.given), func(given string) bool { return given == address })
	missing := needed - 1
	if missing == 0 || missing > len(others) {
		return missing == 0
	}

	answers := make(chan *statusResponse, len(others))
	for _, other := range others {
		go func() {
			status, _ := s.statusIn(ctx, other, nil)
			answers <- status
		}()
	}

	vetoesEnd := time.Now().Add(pollWait)
	var end <-chan time.Time
	for open := len(others); open > 0 && missing <= open; open-- {
		select {
		case status := <-answers:
			if status != nil && isVeto(own, status) {
				return false
			}
			if status != nil && bytes.Equal(status.ClusterID, cluster) {
				missing--
			}
		case <-end:
			return true
		}
		if missing <= 0 {
			end = time.After(time.Until(vetoesEnd))
		}
	}
	// The deadline may have cut off a veto.
	return missing <= 0 && timeLeft(ctx) > 0
}

// lookForSuccessor asks one endpoint that may belong to a standby. After its promotion, the former source would
// keep watches open and answer weak reads, without any changes.
func (s *sender) lookForSuccessor(turn int) {
	strangers := s.routes.strangers()
	if len(strangers) == 0 {
		return
	}

	address := strangers[turn%len(strangers)]
	own := s.routes.identity()
	if status := s.status(address); status != nil && identityOf(status).succeeds(own) {
		s.routes.follow(address, own.id, status)
	}
}

func otherClusterAt(address string) *failure {
	return notSent(address, "a node of another cluster responds there")
}

// clusterReplaced is a loss of history.
func clusterReplaced(address string) *failure {
	message := address + " belongs to another cluster now, as after a restore"
	return &failure{reason: "INVALID", field: "after", message: message, isClusterReplaced: true}
}
