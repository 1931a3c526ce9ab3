// Requests that go to the leaders, with simulated nodes in simulated time.

package quorate

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// site has the nodes a, b, c and so on, with the ids 1, 2, 3, and a proxy that leads to a. Node b leads the keys
// below "m", of which a has a replica, and d leads the others.
type site struct {
	mu      sync.Mutex
	members []member
	shards  []shardRoute
	kinds   map[string]nodeKind
	// refusals has the answer of a node to each get and write.
	refusals map[string]*failure
	delay    time.Duration // of the requests for the key "slow"
	// healthDelay is that of health checks.
	healthDelay time.Duration

	attempts []siteAttempt
	lookups  int
	opened   string // the address of each link so far
	closed   string
	heardAt  map[string]time.Time
}

type siteAttempt struct {
	address string
	writeIDs
	limit time.Duration
}

// siteLink is the transport of a link, or with an empty address that of the sender.
type siteLink struct {
	*site
	address string
	life    context.Context
	end     context.CancelFunc
}

func onSite(t *testing.T, endpoint string, mode DirectMode, test func(*testing.T, *Client, *site)) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{kinds: map[string]nodeKind{}, refusals: map[string]*failure{}, heardAt: map[string]time.Time{}}
		for i, address := range strings.Split("abcd", "") {
			s.members = append(s.members, member{uint64(i + 1), address})
		}
		s.shards = []shardRoute{routeOf(1, "", "m", 2, 1, 3), routeOf(2, "m", "", 4, 2, 3)}

		routes := newRoutes([]string{endpoint}, nil)
		routes.learn(endpoint, s.status("a"))
		db := &Client{sender: newSender(s.newLink(""), routes, 10*time.Second, noLogger)}
		db.sender.goDirect(mode, func(address string, _ []byte) linkTransport { return s.newLink(address) })
		defer db.Close()
		test(t, db, s)
	})
}

// onBusySite runs a test with a client that has routes and links for both shards.
func onBusySite(t *testing.T, test func(*testing.T, *Client, *site)) {
	onSite(t, "a", DirectAuto, func(t *testing.T, db *Client, s *site) {
		keepBusy(db, time.Second, "k", "x")
		equal(t, s.pathOfPut(db, "k")+s.pathOfPut(db, "x"), "bd")
		test(t, db, s)
	})
}

// routeOf takes the nodes with the leader first. The id of a replica is 100 more than that of its node.
func routeOf(id uint64, start, end string, nodes ...uint64) shardRoute {
	route := shardRoute{Shard: shardDescriptor{ID: id, Range: keyRange{start, end}}, Leader: nodes[0]}
	for _, node := range nodes {
		route.Shard.Replicas = append(route.Shard.Replicas, replica{100 + node, node})
	}
	return route
}

// keepBusy puts the keys in turn, about 90 times a second, and returns the time of the slowest put.
func keepBusy(db *Client, duration time.Duration, keys ...string) (slowest time.Duration) {
	for i, end := 0, time.Now().Add(duration); time.Now().Before(end); i++ {
		began := time.Now()
		must(db.Put(context.Background(), keys[i%len(keys)], nil))
		slowest = max(slowest, time.Since(began))
		time.Sleep(10 * time.Millisecond)
	}
	return slowest
}

func (s *site) with(action func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	action()
}

func (s *site) set(kind nodeKind, address string) {
	s.with(func() { s.kinds[address] = kind })
}

func (s *site) links() (history string) {
	synctest.Wait()
	s.with(func() { history = fmt.Sprintf("opened %q, closed %q", sorted(s.opened), sorted(s.closed)) })
	return history
}

func sorted(letters string) string {
	return string(slices.Sorted(slices.Values([]byte(letters))))
}

// path returns the addresses that have got the gets and writes of an action.
func (s *site) path(action func()) (addresses string) {
	s.with(func() { s.attempts = nil })
	action()
	s.with(func() {
		for _, attempt := range s.attempts {
			addresses += attempt.address
		}
	})
	return addresses
}

func (s *site) pathOfPut(db *Client, key string) string {
	return s.path(func() { must(db.Put(context.Background(), key, nil)) })
}

func (s *site) status(address string) *statusResponse {
	status := &statusResponse{ClusterID: []byte("cluster"), Ready: s.kinds[address] != nodeCutOff, Members: s.members}
	status.Member.ID = 1
	if s.kinds[address] == nodeOfOtherCluster {
		status.ClusterID = []byte("other")
		status.Members = []member{{1, address}}
	}
	return status
}

func (s *site) newLink(address string) *siteLink {
	l := &siteLink{site: s, address: address}
	l.life, l.end = context.WithCancel(context.Background())
	s.with(func() { s.opened += address })
	return l
}

func (l *siteLink) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	l.mu.Lock()
	message, f := l.answer(ctx, address, m, request)
	wait := time.Millisecond
	if l.kinds[address] == nodeSilent {
		wait = time.Hour
	} else if l.kinds[address] == nodeCutOff && m.path == methodWrite.path {
		wait = time.Hour
	} else if m != methodLocate && strings.Contains(string(request), "slow") {
		wait = l.delay
	} else if m == methodHealth {
		wait += l.healthDelay
	}
	l.mu.Unlock()

	select {
	case <-time.After(wait):
	case <-ctx.Done():
		return nil, noAnswer(address, "no answer in time")
	case <-l.life.Done():
		return nil, noAnswer(address, "the connection is closed")
	}
	l.with(func() { l.heardAt[address] = time.Now() })
	if f != nil {
		return nil, f
	}
	return [][]byte{encode(message)}, nil
}

func (s *site) answer(ctx context.Context, address string, m *method, request []byte) (any, *failure) {
	key, cluster := keyAndCluster(m, request)
	if m == methodLocate {
		s.lookups++
	} else if key != "" {
		attempt := siteAttempt{address: address, limit: timeLeft(ctx)}
		decode(request, &attempt.writeIDs)
		s.attempts = append(s.attempts, attempt)
	}

	route := (&shardTable{s.shards}).get(key)
	leader := &answered{Shard: route.Shard.ID, Replica: 100 + route.Leader, Role: roleLeader}
	switch {
	case s.kinds[address] == nodeStopped:
		return nil, notSent(address, syscall.ECONNREFUSED)
	case cluster != "" && cluster != string(s.status(address).ClusterID):
		return nil, named("wrong_cluster").(*failure)
	case m == methodStatus:
		return s.status(address), nil
	case m == methodLocate:
		return &locateResponse{*route}, nil
	case m == methodGet:
		return &getResponse{Found: &versioned{}, Answered: leader}, s.refusals[address]
	default:
		return &writeResponse{Done: &writeResponseDone{}, Answered: *leader}, s.refusals[address]
	}
}

func keyAndCluster(m *method, request []byte) (key, cluster string) {
	if m.path == methodWrite.path {
		var write writeRequest
		var ids writeIDs
		decode(request, &write)
		decode(request, &ids)
		return Op{message: write.Operations[0]}.key(), ids.Cluster
	}

	var fields struct {
		First  string `pb:"1"`
		Second string `pb:"2"`
		Third  string `pb:"3"`
	}
	decode(request, &fields)
	if m == methodStatus {
		return "", fields.First
	}
	return fields.First, fields.Second + fields.Third
}

func (l *siteLink) probe(ctx context.Context, address string, _ bool) probeResult {
	messages, f := l.call(ctx, address, methodStatus, nil)
	return statusResult(address, messages, f)
}

func (l *siteLink) quietTime(address string) (quiet time.Duration) {
	l.with(func() { quiet = time.Since(l.heardAt[address]) })
	return quiet
}

func (l *siteLink) hasSmallConn(address string) (isOpen bool) {
	l.with(func() { isOpen = l.kinds[address] != nodeStopped })
	return isOpen
}

func (l *siteLink) close() {
	l.end()
	l.with(func() { l.closed += l.address })
}

func (l *siteLink) watch(context.Context, string, []byte) (func() ([]byte, *failure), *failure) {
	return nil, broken
}

func (l *siteLink) maybeRereadToken() bool { return false }

func TestWriteGoesToTheLeaderOfItsFirstKeyAndNamesTheCluster(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		write := func() { must(db.Write(t.Context(), []Op{OpDelete("x"), OpPut("k", nil)}, If(Absent("a")))) }
		equal(t, s.path(write), "d")
		equal(t, s.attempts[0].Cluster, "cluster")
		equal(t, s.attempts[0].limit, attemptFirst)
	})
}

func TestOnlyLinearizableGetsWithoutAReplicaAtTheOwnNodeGoToTheLeader(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		get := func(key string, opts ...Option) string {
			return s.path(func() { must(db.Get(t.Context(), key, opts...)) })
		}
		equal(t, get("x"), "d")
		equal(t, get("k")+get("x", Follower())+get("x", MaxStaleness(time.Second))+get("x", After(1)), "aaaa")
	})
}

func TestLocksAndLargeOrHurriedWritesStayWithTheOwnNode(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		lock := &Lock{client: db}
		equal(t, s.path(func() { must(lock.write(t.Context(), time.Minute, OpDelete("x"), Present("x"))) }), "a")
		equal(t, s.path(func() { must(db.Put(t.Context(), "x", make([]byte, smallBytesMax))) }), "a")

		hurried, cancel := context.WithTimeout(t.Context(), linkSilenceMax)
		defer cancel()
		equal(t, s.path(func() { must(db.Put(hurried, "x", nil)) }), "a")
	})
}

func TestClientBehindAProxyGoesDirectOnlyIfToldSo(t *testing.T) {
	for _, c := range []struct {
		endpoint string
		mode     DirectMode
		path     string
	}{{"proxy", DirectAuto, "proxy"}, {"proxy", DirectOn, "b"}, {"a", DirectOff, "a"}, {"b", DirectAuto, "b"}} {
		onSite(t, c.endpoint, c.mode, func(t *testing.T, db *Client, s *site) {
			keepBusy(db, time.Second, "k")
			equal(t, s.pathOfPut(db, "k"), c.path)
			equal(t, s.path(func() { must(db.Get(t.Context(), "k")) }), c.endpoint)
			equal(t, s.links() == `opened "", closed ""`, c.path == c.endpoint)
		})
	}
}

func TestDirectComesFromTheConfigOrTheEnvironment(t *testing.T) {
	with := func(value string) func(string) string {
		return func(name string) string { return map[string]string{"QUORATE_DIRECT": value}[name] }
	}
	equal(t, Config{}.withDefaults(with("")).Direct, DirectAuto)
	equal(t, Config{}.withDefaults(with("off")).Direct, DirectOff)
	equal(t, Config{Direct: DirectOn}.withDefaults(with("off")).Direct, DirectOn)
	says(t, Config{}.withDefaults(with("yes")).check(), `"yes" is not auto, on or off`)
}

func TestClientWithFewRequestsLooksUpNothing(t *testing.T) {
	onSite(t, "a", DirectOn, func(t *testing.T, db *Client, s *site) {
		for range 100 {
			equal(t, s.pathOfPut(db, "x"), "a")
			time.Sleep(100 * time.Millisecond)
		}
		equal(t, s.lookups, 0)
	})
}

func TestIdleLinksAreClosed(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		keepBusy(db, 2*linkIdleTime, "k")
		equal(t, s.links(), `opened "bd", closed "d"`)
		db.Close()
		equal(t, s.links(), `opened "bd", closed "bd"`)
	})
}

func TestNumberOfLinksIsLimited(t *testing.T) {
	onSite(t, "a", DirectAuto, func(t *testing.T, db *Client, s *site) {
		for i := range 2 * linksMax {
			db.sender.direct.links.get(string(rune('0'+i)), []byte("cluster"))
		}
		equal(t, len(s.opened), linksMax)
	})
}

func TestRoutesFollowANewLeaderASplitAndAMove(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.with(func() { s.shards[1].Leader = 2 })
		equal(t, s.pathOfPut(db, "x")+s.pathOfPut(db, "x"), "db")

		// The former leader forwards one request, whose answer starts a lookup.
		follow := func(right shardRoute) string {
			right.Shard.BoundsEpoch = 1
			s.with(func() { s.shards = []shardRoute{s.shards[0], routeOf(2, "m", "w", 2, 3, 4), right} })
			return string(slices.Compact([]byte(s.path(func() { keepBusy(db, 100*time.Millisecond, "x") }))))
		}
		equal(t, follow(routeOf(3, "w", "", 4, 2, 3)), "bd")
		equal(t, follow(routeOf(3, "w", "", 1, 2, 3)), "da")
	})
}

func TestSilentLeaderDelaysOneWriteByHalfASecond(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeSilent, "d")
		began := time.Now()
		equal(t, s.pathOfPut(db, "x"), "da")
		equal(t, time.Since(began), linkSilenceMax+time.Millisecond)
		equal(t, s.attempts[1].Request, s.attempts[0].Request)

		equal(t, keepBusy(db, 20*time.Second, "x", "k"), time.Millisecond)
		equal(t, s.pathOfPut(db, "x")+s.pathOfPut(db, "k"), "ab")
		s.set(nodeReady, "d")
		keepBusy(db, time.Minute, "x")
		equal(t, s.pathOfPut(db, "x"), "d")
	})
}

func TestLeaderThatIsCutOffIsLeftWhenTheOwnNodeKnowsItsSuccessor(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		const election = 800 * time.Millisecond
		s.set(nodeCutOff, "d")
		time.AfterFunc(election, func() { s.with(func() { s.shards[1].Leader = 2 }) })

		began := time.Now()
		equal(t, s.pathOfPut(db, "x"), "da")
		equal(t, time.Since(began) > election && time.Since(began) < election+3*successorInterval, true)
		equal(t, s.attempts[1].Request, s.attempts[0].Request)
		equal(t, s.pathOfPut(db, "x"), "b")
	})
}

func TestLeaderWithTooManyConnectionsGetsNoRequest(t *testing.T) {
	onSite(t, "a", DirectAuto, func(t *testing.T, db *Client, s *site) {
		s.with(func() { s.refusals["d"] = named("overloaded").(*failure) })
		path := s.path(func() { equal(t, keepBusy(db, time.Minute, "x"), time.Millisecond) })
		equal(t, strings.Trim(path, "a"), "")

		s.with(func() { clear(s.refusals) })
		keepBusy(db, linkPauseMax, "x")
		equal(t, s.pathOfPut(db, "x"), "d")
	})
}

func TestSlowLeaderThatAnswersOthersGetsTheWholeAttempt(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.with(func() { s.delay, s.healthDelay = 1500*time.Millisecond, time.Hour })
		path := s.path(func() {
			go db.Put(t.Context(), "slow", nil)
			keepBusy(db, 2*time.Second, "x")
		})
		equal(t, strings.Trim(path, "d"), "")
	})
}

func TestLeaderAtWhichTheOnlyRequestWaitsIsKept(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.with(func() { s.delay = 1500 * time.Millisecond })
		equal(t, s.pathOfPut(db, "slow"), "d")
	})
}

func TestLeaderIsKeptDuringASilenceThatIsUsualForAllRequests(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		for range 2 * usualTimeRequests {
			db.sender.direct.recordTime(time.Second)
		}
		s.with(func() { s.delay, s.healthDelay = 1200*time.Millisecond, time.Hour })
		equal(t, s.pathOfPut(db, "slow"), "d")
	})
}

func TestAddressIsUsedOnlyAfterAReadyNodeOfTheClusterHasAnswered(t *testing.T) {
	for _, kind := range []nodeKind{nodeSilent, nodeStopped, nodeCutOff, nodeOfOtherCluster} {
		onSite(t, "a", DirectAuto, func(t *testing.T, db *Client, s *site) {
			s.set(kind, "d")
			path := s.path(func() { equal(t, keepBusy(db, time.Minute, "x"), time.Millisecond) })
			equal(t, strings.Trim(path, "a"), "")
			s.with(func() { equal(t, len(s.opened) >= 2 && len(s.opened) <= 6, true) })
		})
	}
}

func TestLinkWhoseConnectionHasEndedGetsNoRequest(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeStopped, "d")
		equal(t, s.pathOfPut(db, "x"), "a")
	})
}

func TestOtherClusterAtALeadersAddressOnlyEndsItsLink(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeOfOtherCluster, "d")
		equal(t, s.pathOfPut(db, "x"), "da")
		equal(t, s.links(), `opened "bd", closed "d"`)
		equal(t, s.pathOfPut(db, "x")+s.pathOfPut(db, "k"), "ab")
	})
}

func TestFailureAtTheLeaderIsRepeatedAtTheOwnNodeWithTheSameID(t *testing.T) {
	for _, name := range []string{"broken", "unknown", "unavailable", "overloaded", "internal", "permission_denied", "no_keyspace"} {
		onBusySite(t, func(t *testing.T, db *Client, s *site) {
			s.with(func() { s.refusals["d"] = named(name).(*failure) })
			began := time.Now()
			equal(t, s.pathOfPut(db, "x"), "da")
			equal(t, s.attempts[1].Request, s.attempts[0].Request)
			equal(t, time.Since(began) >= backoffFirst/2, name == "overloaded")
			equal(t, db.sender.routes.next(nil), "a")
		})
	}
}

func TestVerdictOfTheShardIsNotAskedForTwice(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.with(func() { s.refusals["d"] = named("no_space").(*failure) })
		equal(t, s.path(func() { is(t, errorOf(db.Put(t.Context(), "x", nil)), ErrFull) }), "d")
	})
}

func TestLostDirectAnswerLeavesTheOutcomeUnknownAndResolveAsksTheOwnNode(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.with(func() {
			s.refusals["d"] = named("unknown").(*failure)
			s.refusals["a"] = named("permission_denied").(*failure)
		})
		unknown := is(t, errorOf(db.Put(t.Context(), "x", nil)), ErrUnknownOutcome)

		s.with(func() { clear(s.refusals) })
		equal(t, s.pathOfPut(db, "x")+s.pathOfPut(db, "x"), "ad")
		equal(t, s.path(func() { must(unknown.Resolve(t.Context())) }), "a")
	})
}

func TestOldLeadersGetNoWriteSoonAfterTheOwnNodeHasAnotherCluster(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeOfOtherCluster, "a")
		keepBusy(db, confirmationInterval+50*time.Millisecond, "x")
		equal(t, strings.Trim(s.path(func() { keepBusy(db, time.Minute, "x", "k") }), "a"), "")
	})
}

func TestRoutesEndAtOnceWhenTheClientLearnsOfAnotherCluster(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeOfOtherCluster, "a")
		db.sender.routes.follow("a", db.sender.routes.identity().id, &statusResponse{ClusterID: []byte("other"), Members: s.members})
		equal(t, db.sender.direct.addressFor(db.sender.routes.view(), target{key: "x"}), "")
	})
}

func TestRoutesExpireWithoutAConfirmation(t *testing.T) {
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		time.Sleep(confirmationAgeMax)
		equal(t, s.pathOfPut(db, "x"), "a")
	})
	onBusySite(t, func(t *testing.T, db *Client, s *site) {
		s.set(nodeSilent, "a")
		keepBusy(db, confirmationAgeMax-confirmationInterval-50*time.Millisecond, "x")
		time.Sleep(confirmationInterval + 50*time.Millisecond)
		equal(t, s.pathOfPut(db, "x")[:1], "a")
	})
}

func TestTableKeepsTheNewestOfOverlappingRoutes(t *testing.T) {
	var table shardTable
	learn := func(id uint64, start, end string, boundsEpoch uint64) (shown string) {
		route := routeOf(id, start, end, 1)
		route.Shard.BoundsEpoch = boundsEpoch
		table.learn(route)
		for _, key := range []string{"a", "g", "m", "z"} {
			if found := table.get(key); found != nil {
				shown += fmt.Sprint(found.Shard.ID)
			} else {
				shown += "-"
			}
		}
		return shown
	}
	equal(t, learn(1, "", "", 1), "1111")
	equal(t, learn(2, "m", "", 2), "--22")
	equal(t, learn(1, "", "", 1), "--22")
	equal(t, learn(1, "", "g", 3), "1-22")
	equal(t, learn(3, "g", "m", 3), "1322")
	equal(t, learn(3, "g", "", 4), "1333")
}

func TestAnswerOfAnotherShardOrReplicaRemovesTheRoute(t *testing.T) {
	for _, answer := range []answered{{Shard: 1, Replica: 102}, {Shard: 7, Replica: 102}, {Shard: 1, Replica: 7}} {
		isKept := answer.Shard == 1 && answer.Replica == 102
		table := shardTable{[]shardRoute{routeOf(1, "", "", 1, 2)}}
		equal(t, table.observe("k", &answer), isKept)
		equal(t, table.get("k") != nil, isKept)
	}
}

func TestHashIsThatOfTheReference(t *testing.T) {
	equal(t, sipHash(""), 0x726fdb47dd0e0e31)
	equal(t, sipHash("\x00\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b\x0c\x0d\x0e"), 0xa129ca6149be45e5)
}
