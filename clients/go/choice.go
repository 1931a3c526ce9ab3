// Decides which cluster a new client uses, from the answers of all its endpoints. Pure.
//
// The first answer proves little: it can come from a drill, or from a node that has lost its disk and founded
// another cluster. ../choices.txt has the cases, for all libraries.

package quorate

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"
)

const (
	// How long the other endpoints may take after the first answer.
	pollWait = time.Second
	// The same if the cluster is certain, and only the member that the client prefers is missing.
	pollWaitForPreferred = 500 * time.Millisecond
)

// certainty says how far a client has chosen its cluster.
type certainty int

const (
	choiceOpen certainty = iota
	// A standby whose source may be at an endpoint that has not answered. It gets only follower reads and watches,
	// since a drill would make it accept the other requests.
	choiceProvisional
	choiceFinal
)

// choice is what a poll means for a client.
type choice struct {
	certainty certainty
	cluster   identity
	refusal   *failure // for the requests that the choice does not serve; nil without any status
}

// poll has a reply for each endpoint. A pending one has neither a status nor a failure.
type poll []probeResult

func (r probeResult) isPending() bool {
	return r.status == nil && r.failure == nil
}

func (r probeResult) isOf(cluster identity) bool {
	return r.status != nil && bytes.Equal(r.status.ClusterID, cluster.id)
}

// patience returns how long after the first status the pending endpoints are still awaited.
func (p poll) patience(required []byte) time.Duration {
	c := p.choose(required)
	// A node that is not ready may be left over from a cluster whose addresses another one has taken.
	isReady := slices.ContainsFunc(p, func(r probeResult) bool { return r.isOf(c.cluster) && r.status.Ready })
	isStranger := func(r probeResult) bool { return r.isPending() && !p.leadsTo(r, c.cluster) }
	isCertain := len(required) > 0 && p.votes(c.cluster) > 0 || isReady && !slices.ContainsFunc(p, isStranger)
	preferred := p.first(func(r probeResult) bool { return r.failure == nil && p.leadsTo(r, c.cluster) })

	switch {
	case c.certainty == choiceOpen:
		return pollWait
	case isCertain && preferred.isPending():
		return pollWaitForPreferred
	case isCertain:
		return 0
	default:
		return pollWait
	}
}

// choose returns the choice if no further endpoint answers.
func (p poll) choose(required []byte) choice {
	if len(required) > 0 {
		return choice{certainty: choiceFinal, cluster: identity{id: required}}
	}
	clusters := p.clusters()
	if len(clusters) == 0 {
		return choice{}
	}
	if !slices.ContainsFunc(p, func(r probeResult) bool { return !p.leadsTo(r, clusters[0]) }) {
		return choice{certainty: choiceFinal, cluster: clusters[0]}
	}

	best := slices.DeleteFunc(slices.Clone(clusters), func(cluster identity) bool {
		return cluster.isDrill || slices.ContainsFunc(clusters, cluster.yieldsTo)
	})
	weight := func(cluster identity) int {
		if cluster.isPromoted() {
			return len(p) + p.votes(cluster)
		}
		return p.votes(cluster)
	}
	slices.SortStableFunc(best, func(a, b identity) int { return cmp.Compare(weight(b), weight(a)) })
	rival := slices.IndexFunc(best, func(other identity) bool {
		return !bytes.Equal(other.id, best[0].id) && !p.beats(best[0], other)
	})

	switch {
	case len(best) == 0:
		return choice{refusal: p.withoutSource(clusters[0],
			"was promoted in a drill", "to use it, give only its nodes, or set Config.Cluster")}
	case rival >= 0:
		return choice{refusal: p.tie(best[0], best[rival])}
	case best[0].isStandby:
		return choice{choiceProvisional, best[0], p.withoutSource(best[0],
			"is a standby", "ask for a follower read, or run `quorate standby promote`")}
	default:
		return choice{certainty: choiceFinal, cluster: best[0]}
	}
}

// entry returns the first endpoint that has answered for a cluster.
func (p poll) entry(cluster identity) probeResult {
	return p.first(func(r probeResult) bool { return r.isOf(cluster) })
}

// answerOf returns the first status of a cluster that has its latest lineage.
func (p poll) answerOf(cluster identity) probeResult {
	var best probeResult
	for _, r := range p {
		if r.isOf(cluster) && (best.status == nil || identityOf(r.status).knowledge() > identityOf(best.status).knowledge()) {
			best = r
		}
	}
	return best
}

// failure says why no request is sent after a poll without any status. It is nil if a node refuses only this
// client: the request then gets its own answer.
func (p poll) failure() *failure {
	var reported *failure
	for _, r := range p {
		switch f := r.failure; {
		case f == nil:
		case f.isFromNode && f.reason != "UNAVAILABLE" && f.reason != "TIMEOUT":
			return nil
		case reported == nil || !reported.isFromNode:
			reported = moreUsefulRefusal(reported, f)
		}
	}
	if reported == nil {
		return notSent(p[0].address, "no answer in time")
	}

	unsent := *reported
	unsent.mayBeApplied = false
	return &unsent
}

// isSilent reports whether no endpoint has even refused its connection, as over a very slow link.
func (p poll) isSilent() bool {
	return !slices.ContainsFunc(p, func(r probeResult) bool { return !r.isPending() })
}

func (p poll) clusters() []identity {
	var clusters []identity
	for _, r := range p {
		if r.status != nil && !slices.ContainsFunc(clusters, r.isOf) {
			clusters = append(clusters, identityOf(p.answerOf(identityOf(r.status)).status))
		}
	}
	return clusters
}

// beats decides between unrelated clusters. The former source of a promoted one gets a new id when it starts empty,
// and may have most endpoints. But a few of the promoted cluster's addresses prove nothing: they may be stale entries
// of the list.
func (p poll) beats(cluster, other identity) bool {
	if cluster.isPromoted() && !other.isPromoted() {
		return p.votes(cluster) >= p.votes(other) || p.listsMajorityOf(cluster)
	}
	return p.votes(cluster) > p.votes(other)
}

// listsMajorityOf reports whether the endpoints lead to more than half of the members of a cluster.
func (p poll) listsMajorityOf(cluster identity) bool {
	listed, addresses := 0, map[string]bool{}
	for _, r := range p {
		if p.leadsTo(r, cluster) {
			listed++
		}
		if r.isOf(cluster) {
			for _, m := range r.status.Members {
				addresses[m.ClientAddress] = true
			}
		}
	}
	delete(addresses, "")
	return listed > len(addresses)/2
}

// leadsTo reports whether an endpoint has answered for a cluster, or has not answered and is one of its members.
func (p poll) leadsTo(endpoint probeResult, cluster identity) bool {
	if endpoint.status != nil {
		return endpoint.isOf(cluster)
	}
	return slices.ContainsFunc(p, func(r probeResult) bool {
		return r.isOf(cluster) && advertises(r.status.Members, endpoint.address)
	})
}

func (p poll) votes(cluster identity) (count int) {
	for _, r := range p {
		if r.isOf(cluster) {
			count++
		}
	}
	return count
}

func (p poll) first(isWanted func(probeResult) bool) probeResult {
	if index := slices.IndexFunc(p, isWanted); index >= 0 {
		return p[index]
	}
	return probeResult{}
}

func (p poll) tie(one, other identity) *failure {
	message := fmt.Sprintf(
		"%s belongs to cluster %x, but %s belongs to cluster %x; give only nodes of one cluster, or set Config.Cluster",
		p.answerOf(one).address, one.id, p.answerOf(other).address, other.id)
	return &failure{reason: "INVALID", field: "Endpoints", message: message}
}

func (p poll) withoutSource(cluster identity, state, advice string) *failure {
	f := notSent(p.answerOf(cluster).address,
		fmt.Sprintf("its cluster %s, and no endpoint answers for the source; nothing was changed; %s", state, advice))
	f.isFromNode = true
	return f
}

// yieldsTo reports whether one answer of the other cluster beats any number of answers of this one.
func (i identity) yieldsTo(other identity) bool {
	switch {
	case bytes.Equal(i.id, other.id), other.isDrill:
		return false
	case !i.isStandby:
		return other.succeeds(i)
	case len(i.source) == 0:
		// The node has just started.
		return !other.isStandby
	default:
		return i.hasSource(other) || other.succeeds(identity{id: i.source})
	}
}

// knowledge orders what the nodes of one cluster say. Some learn of a promotion later than others.
func (i identity) knowledge() int {
	switch {
	case i.isDrill, i.isPromoted():
		return 3
	case len(i.source) > 0:
		return 2
	case i.isStandby:
		return 1
	default:
		return 0
	}
}
