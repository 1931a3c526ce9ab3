// The decisions of a search: the order of its probes, and what their answers are worth. Pure.

package quorate

import (
	"bytes"
	"time"
)

const (
	probesAtOnce  = 3
	probeInterval = 250 * time.Millisecond
	// How long a search waits for a better answer after its last probe.
	fallbackWait = 500 * time.Millisecond
)

// rank orders the results of probes, from the worst to the best.
type rank int

const (
	rankSilent rank = iota
	rankRefused
	rankOtherCluster
	rankNotReady
	rankReady
)

// probeResult has either a status or a failure.
type probeResult struct {
	address string
	status  *statusResponse
	failure *failure
	rank    rank
	// settle keeps or closes the connection. It is nil unless the probe has opened one of its own.
	settle func(isKept bool)
}

func (r probeResult) keepConn(isKept bool) {
	if r.settle != nil {
		r.settle(isKept)
	}
}

// probeOrder takes addresses from each third of a list in turn, since lists are ordered by zone. The order within
// a third is random, so that no list is always slow, and so that clients spread.
func probeOrder(addresses []string, shuffle func(count int, swap func(i, j int))) []string {
	var thirds [probesAtOnce][]string
	for i, address := range addresses {
		index := i * probesAtOnce / len(addresses)
		thirds[index] = append(thirds[index], address)
	}
	for _, third := range thirds {
		shuffle(len(third), func(i, j int) { third[i], third[j] = third[j], third[i] })
	}

	var order []string
	for i := range thirds[0] {
		for _, third := range thirds {
			if i < len(third) {
				order = append(order, third[i])
			}
		}
	}
	return order
}

// rankOf judges the answer of a node. The cluster is unknownCluster until a node has reported its status.
func rankOf(result probeResult, cluster []byte) rank {
	if f := result.failure; f != nil {
		if f.isFromNode && f.reason != "WRONG_CLUSTER" {
			return rankNotReady
		}
		return rankRefused
	}

	isNew := bytes.Equal(cluster, unknownCluster)
	switch {
	case !isNew && !bytes.Equal(result.status.ClusterID, cluster):
		return rankOtherCluster
	case !result.status.Ready:
		return rankNotReady
	default:
		return rankReady
	}
}

// moreUsefulRefusal selects the failure of a probe to report. A stopped node says less than a failed handshake.
func moreUsefulRefusal(earlier, later *failure) *failure {
	if earlier != nil && later.isConnRefused {
		return earlier
	}
	return later
}
