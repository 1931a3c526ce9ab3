// Silent nodes, with simulated ones in simulated time and with real sockets.

package quorate

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

type nodeKind int

const (
	nodeReady nodeKind = iota
	nodeSilent
	nodeStopped
	nodeCutOff
	nodeOfOtherCluster
	nodeOfStandby
	nodeOfPromotedStandby
	nodeLosingAnswers
	nodeWithWrongCA
	nodeTimingOut // ready, but each request takes too long
)

// network has nodes that answer every request in the same way.
type network struct {
	addresses []string

	mu     sync.Mutex
	kinds  map[string]nodeKind
	probes int
	kept   []string // the addresses of the probes whose connections were not closed
	served []string
}

// onNetwork runs a test with a client that has all nodes as endpoints.
func onNetwork(t *testing.T, size int, test func(*testing.T, *Client, *network)) {
	synctest.Test(t, func(t *testing.T) {
		n := &network{kinds: map[string]nodeKind{}}
		for i := range size {
			n.addresses = append(n.addresses, fmt.Sprint("n", i))
		}
		db := &Client{sender: newSender(n, newRoutes(n.addresses, nil), 10*time.Second, noLogger)}
		defer db.Close()
		test(t, db, n)
	})
}

func (n *network) set(kind nodeKind, addresses ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, address := range addresses {
		n.kinds[address] = kind
	}
}

func (n *network) kindOf(address string) nodeKind {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.kinds[address]
}

func (n *network) clusterOf(address string) string {
	switch n.kindOf(address) {
	case nodeOfOtherCluster:
		return "other"
	case nodeOfStandby, nodeOfPromotedStandby:
		return "standby"
	default:
		return "own"
	}
}

func (n *network) status(address string) *statusResponse {
	cluster, kind := n.clusterOf(address), n.kindOf(address)
	status := &statusResponse{ClusterID: []byte(cluster), Ready: kind != nodeCutOff, IsStandby: kind == nodeOfStandby}
	if cluster == "standby" {
		status.SourceClusterID = []byte("own")
	}
	for _, other := range n.addresses {
		if n.clusterOf(other) == cluster {
			status.Members = append(status.Members, member{ClientAddress: other})
		}
	}
	return status
}

func (n *network) isNamedBy(write []byte, address string) bool {
	var ids writeIDs
	decode(write, &ids)
	return ids.Cluster == "" || ids.Cluster == n.clusterOf(address)
}

func (n *network) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	// A ready node is the last to answer.
	time.Sleep(time.Millisecond)
	if n.kindOf(address) == nodeReady {
		time.Sleep(10 * time.Millisecond)
	}

	switch kind := n.kindOf(address); {
	case kind == nodeSilent:
		<-ctx.Done()
		return nil, noAnswer(address, "no answer in time")
	case kind == nodeStopped:
		return nil, notSent(address, syscall.ECONNREFUSED)
	case kind == nodeWithWrongCA:
		return nil, notSent(address, "unknown authority")
	case m == methodStatus:
		return [][]byte{encode(n.status(address))}, nil
	case m == methodWrite && !n.isNamedBy(request, address):
		return nil, &failure{reason: "WRONG_CLUSTER", isFromNode: true, actualCluster: n.status(address).ClusterID}
	case kind == nodeLosingAnswers:
		return nil, broken
	case kind == nodeCutOff:
		return nil, named("unavailable").(*failure)
	case kind == nodeTimingOut:
		<-ctx.Done()
		return nil, named("timeout").(*failure)
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.served = append(n.served, address)
	return [][]byte{encode(done)}, nil
}

// watch sends a position each second, and fails as a connection with pings does.
func (n *network) watch(ctx context.Context, address string, request []byte) (func() ([]byte, *failure), *failure) {
	if _, f := n.call(ctx, address, methodWatch, request); f != nil {
		return nil, f
	}
	return func() ([]byte, *failure) {
		time.Sleep(time.Second)
		if n.kindOf(address) == nodeReady {
			return encode(&watchResponse{Resolved: uint64(time.Now().UnixNano())}), nil
		}
		time.Sleep(pingInterval + pingTimeout - time.Second)
		lost := noAnswer(address, "connection lost")
		lost.isConnLost = true
		return nil, lost
	}, nil
}

func (n *network) probe(ctx context.Context, address string, isShared bool) probeResult {
	messages, f := n.call(ctx, address, methodStatus, nil)
	result := statusResult(address, messages, f)
	if isShared {
		return result
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.probes++
	result.settle = func(isKept bool) {
		if isKept {
			n.kept = append(n.kept, address)
		}
	}
	return result
}

func (n *network) quietTime(address string) time.Duration {
	if n.kindOf(address) == nodeSilent {
		return time.Hour
	}
	return 0
}

func (n *network) maybeRereadToken() bool { return false }

func (n *network) close() {}

// putsWithin returns the address that has served a write.
func putsWithin(t *testing.T, limit time.Duration, db *Client, n *network) string {
	t.Helper()
	began := time.Now()
	is(t, errorOf(db.Put(t.Context(), "k", nil)), nil)
	if took := time.Since(began); took > limit {
		t.Fatalf("the write took %v, expected at most %v", took, limit)
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	return n.served[len(n.served)-1]
}

func learnCluster(db *Client, n *network) {
	db.sender.routes.noteSuccess()
	db.sender.routes.learn(n.addresses[0], n.status(n.addresses[0]))
}

func TestNewClientPassesASilentThirdOfItsEndpoints(t *testing.T) {
	onNetwork(t, 100, func(t *testing.T, db *Client, n *network) {
		n.set(nodeSilent, n.addresses[:33]...)
		equal(t, putsWithin(t, pollWaitForPreferred+probeInterval, db, n), "n33")
		equal(t, n.kept, []string{"n33"})
	})
}

func TestProbesTakeEachAddressOnceAndEachThirdInTurn(t *testing.T) {
	all := strings.Split("abcdefghij", "")
	equal(t, strings.Join(probeOrder(all, func(int, func(i, j int)) {}), ""), "aehbficgjd")
	for size := range all {
		equal(t, strings.Join(slices.Sorted(slices.Values(probeOrder(all[:size], rand.Shuffle))), ""), "abcdefghij"[:size])
	}
}

func TestConcurrentRequestsShareOneSearchThatKeepsOneConnection(t *testing.T) {
	onNetwork(t, 15, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, n.addresses[:5]...)
		var requests sync.WaitGroup
		for range 50 {
			requests.Go(func() { must(db.Put(t.Context(), "k", nil)) })
			time.Sleep(100 * time.Millisecond)
		}
		requests.Wait()
		equal(t, n.probes, probesAtOnce)
		equal(t, n.kept, n.served[:1])
	})
}

func TestOnlySilenceStartsASearch(t *testing.T) {
	for _, kind := range []nodeKind{nodeReady, nodeStopped, nodeCutOff, nodeTimingOut} {
		onNetwork(t, 15, func(t *testing.T, db *Client, n *network) {
			learnCluster(db, n)
			n.set(kind, "n0", "n1")
			must(db.Put(t.Context(), "k", nil))
			equal(t, n.probes, 0)
		})
	}
}

func TestSearchPrefersAReadyNodeOfItsCluster(t *testing.T) {
	for _, kind := range []nodeKind{nodeSilent, nodeStopped, nodeCutOff, nodeOfOtherCluster} {
		onNetwork(t, 15, func(t *testing.T, db *Client, n *network) {
			n.set(kind, n.addresses...)
			n.set(nodeReady, "n9")
			n.set(nodeSilent, "n0")
			learnCluster(db, n)
			equal(t, putsWithin(t, attemptFirst+5*probeInterval, db, n), "n9")
			equal(t, n.kept, []string{"n9"})
		})
	}
}

func TestClientDoesNotReturnToAnEndpointOfAnotherCluster(t *testing.T) {
	onNetwork(t, 3, func(t *testing.T, db *Client, n *network) {
		db.sender.routes.given = n.addresses[:2]
		n.set(nodeOfOtherCluster, "n1")
		learnCluster(db, n)
		n.set(nodeSilent, "n0")
		for range 2 {
			equal(t, putsWithin(t, 3*time.Second, db, n), "n2")
			time.Sleep(time.Minute)
		}
	})
}

func TestErrorNamesWhatTheProbesHaveSeen(t *testing.T) {
	onNetwork(t, 12, func(t *testing.T, db *Client, n *network) {
		n.set(nodeSilent, n.addresses[:9]...)
		n.set(nodeStopped, "n9", "n11")
		n.set(nodeWithWrongCA, "n10")
		says(t, errorOf(db.Put(t.Context(), "k", nil)), "n10: unknown authority")
	})
}

func TestSearchDoesNotWaitForASilentNodeWhileAnotherOneRestarts(t *testing.T) {
	onNetwork(t, 2, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, "n0")
		n.set(nodeStopped, "n1")
		time.AfterFunc(3*time.Second, func() { n.set(nodeReady, "n1") })
		putsWithin(t, 4500*time.Millisecond, db, n)
	})
}

// The other nodes serve again 3 s after the fault. Before that, their refusals lead the client to silent nodes.
func TestLockOutlastsASilentZoneAtAnyMoment(t *testing.T) {
	for _, meanwhile := range []nodeKind{nodeCutOff, nodeTimingOut} {
		for delay := time.Duration(0); delay < 4*time.Second; delay += 100 * time.Millisecond {
			onNetwork(t, 15, func(t *testing.T, db *Client, n *network) {
				first := int(delay/(100*time.Millisecond)) % 2
				learnCluster(db, n)
				is(t, db.WithLock(t.Context(), "lock", func(context.Context, *Lock) error {
					time.Sleep(delay)
					n.set(meanwhile, n.addresses...)
					n.set(nodeSilent, n.addresses[first:first+5]...)
					time.Sleep(3 * time.Second)
					n.set(nodeReady, slices.Concat(n.addresses[:first], n.addresses[first+5:])...)
					time.Sleep(time.Minute)
					return nil
				}), nil)
			})
		}
	}
}

func TestSecondSilentNodeGetsNoMoreTimeThanTheFirst(t *testing.T) {
	onNetwork(t, 3, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, "n0", "n2")
		// Between its probe and its attempt.
		time.AfterFunc(attemptFirst+15*time.Millisecond, func() {
			n.set(nodeSilent, "n1")
			n.set(nodeReady, "n2")
		})
		putsWithin(t, 2*attemptFirst+probeInterval, db, n)
	})
}

func TestLargeWriteLeavesASilentNodeBeforeItsAttemptEnds(t *testing.T) {
	onNetwork(t, 15, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, n.addresses[:5]...)
		value := make([]byte, valueBytesMax)
		is(t, errorOf(db.Write(t.Context(), []Op{OpPut("a", value), OpPut("b", value), OpPut("c", value)})), nil)
	})
}

func TestWriteBehindSlowOnesLeavesASilentNodeAsSoonAsOthers(t *testing.T) {
	onNetwork(t, 3, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		slow := db.sender.permitFor(request{method: methodWrite, write: &pendingWrite{}})
		slow.ask()
		defer slow.release()
		slow.record(3*time.Second, nil)

		n.set(nodeSilent, n.addresses[0])
		putsWithin(t, attemptFirst+2*probeInterval, db, n)
	})
}

func TestRequestsWithShortDeadlinesFindANodeToo(t *testing.T) {
	onNetwork(t, 100, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, n.addresses[:33]...)
		for range 6 {
			ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
			db.Put(ctx, "k", nil)
			cancel()
		}
		putsWithin(t, probeInterval, db, n)
	})
}

func TestIdleClientLeavesASilentZone(t *testing.T) {
	onNetwork(t, 100, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeSilent, n.addresses[:33]...)
		time.Sleep(2 * learnIntervalMin)
		putsWithin(t, probeInterval, db, n)
	})
}

func TestWatchLeavesASilentZone(t *testing.T) {
	onNetwork(t, 100, func(t *testing.T, db *Client, n *network) {
		watch := must(db.Watch(t.Context(), All()))
		must(watch.next())
		n.set(nodeSilent, n.addresses[:33]...)
		began := time.Now()
		must(watch.next())
		equal(t, time.Since(began) < 6*time.Second, true)
	})
}

func TestWatchWarnsOfALastingOutageButNotOfTwoShortOnes(t *testing.T) {
	var log bytes.Buffer
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))

	onNetwork(t, 1, func(t *testing.T, db *Client, n *network) {
		watch := must(db.Watch(t.Context(), All()))
		must(watch.next())
		warningsAfter := func(outage time.Duration) int {
			n.set(nodeStopped, "n0")
			time.AfterFunc(outage, func() { n.set(nodeReady, "n0") })
			must(watch.next())
			return strings.Count(log.String(), "watch reaches no node")
		}
		equal(t, warningsAfter(11*time.Second), 0)
		equal(t, warningsAfter(11*time.Second), 0)
		equal(t, warningsAfter(time.Minute), 1)
		equal(t, warningsAfter(20*time.Second), 2)
	})
}

func TestWritePassesSilentPortsAndCloseLeavesNoConnection(t *testing.T) {
	t.Parallel()
	var endpoints []string
	var open atomic.Int32
	for range 8 {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		endpoints = append(endpoints, listener.Addr().String())
		go func() {
			for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
				open.Add(1)
				go func() {
					io.Copy(io.Discard, conn)
					conn.Close()
					open.Add(-1)
				}()
			}
		}()
	}

	db := connect(t, Config{Endpoints: append(endpoints, shared.addresses[0])})
	must(db.Put(t.Context(), "searched", nil))
	db.Close()
	until(t, "no connection is open", func() bool { return open.Load() == 0 })
}
