// Retries, outcomes, transactions, watches and locks, with scripted nodes.

package quorate

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

const casePause, casePauseMax = 400 * time.Millisecond, 700 * time.Millisecond

// retriesOf says where and when each attempt has followed the one before, as outcomes.txt does.
func retriesOf(s *script) string {
	var retries []string
	for i := 1; i < len(s.addresses); i++ {
		retry := "other"
		if s.addresses[i] == s.addresses[i-1] {
			retry = "same"
		}
		if s.gaps[i] > casePauseMax {
			retry = s.gaps[i].String() + " " + retry
		} else if s.gaps[i] >= casePause {
			retry = "pause " + retry
		}
		retries = append(retries, retry)
	}
	return strings.Join(retries, ", ")
}

func TestWritesHaveTheOutcomesOfAllLibraries(t *testing.T) {
	for line := range strings.Lines(string(must(os.ReadFile("../outcomes.txt")))) {
		attempts, expected, isCase := strings.Cut(strings.TrimSpace(line), "-> ")
		if !isCase || line[0] == '#' {
			continue
		}
		var answers []any
		for name := range strings.SplitSeq(attempts, ",") {
			answers = append(answers, namedWithPause(strings.TrimSpace(name), casePause))
		}

		scripted(t, answers, func(t *testing.T, db *Client, s *script) {
			result := "done"
			if _, err := db.Put(t.Context(), "k", nil); errors.Is(err, ErrUnknownOutcome) {
				result = "unknown"
			} else if err != nil {
				result = strings.ToLower(err.(*Error).Reason)
			}
			ids := map[string]bool{}
			for i := range s.requests {
				ids[sent[writeIDs](s, i).Request] = true
			}
			result += map[int]string{1: ", one id; ", 2: ", two ids; "}[len(ids)] + retriesOf(s)
			equal(t, attempts+strings.TrimSuffix(result, "; "), attempts+expected)
			equal(t, len(s.requests), len(answers))
		})
	}
}

func TestSilenceGivesAnUnknownOutcomeThatResolveSettles(t *testing.T) {
	scripted(t, []any{nil, nil, nil, done}, func(t *testing.T, db *Client, s *script) {
		began, value := time.Now(), []byte("first")
		_, err := db.Put(t.Context(), "k", value)
		equal(t, time.Since(began), 10*time.Second)
		is(t, err, context.DeadlineExceeded)
		equal(t, errors.Is(err, ErrUnavailable), false)

		copy(value, "later")
		equal(t, must(is(t, err, ErrUnknownOutcome).Resolve(t.Context())).Version, 7)
		equal(t, s.addresses, "abca")
		equal(t, s.requests[3], s.requests[0])
	})
}

func TestDeadlineOfTheContextReplacesTheTimeout(t *testing.T) {
	scripted(t, []any{named("unavailable")}, func(t *testing.T, db *Client, _ *script) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		says(t, is(t, errorOf(db.Get(ctx, "k")), ErrUnavailable), "the node says unavailable")
		is(t, ctx.Err(), context.DeadlineExceeded)
	})
}

func TestClientSkipsAnotherClusterAndReturnsToItsEndpoint(t *testing.T) {
	answers := []any{broken, named("wrong_cluster"), named("overloaded"), done, done, done}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		s.setReady("a", "cluster")
		must(db.Put(t.Context(), "k", nil))
		must(db.Put(t.Context(), "k", nil))
		time.Sleep(3 * time.Second)
		must(db.Put(t.Context(), "k", nil))
		equal(t, s.addresses, "abccca")
		equal(t, []string{sent[writeIDs](s, 0).Cluster, sent[writeIDs](s, 1).Cluster}, []string{"cluster", "cluster"})
	})
}

func TestClientReturnsToItsFirstEndpointOnlyWithinItsCluster(t *testing.T) {
	for cluster, expected := range map[string]string{"cluster": "aba", "other": "abb"} {
		scriptedAt(t, []string{"a", "b"}, []any{broken, done, done}, func(t *testing.T, db *Client, s *script) {
			must(db.Put(t.Context(), "k", nil))
			s.setReady("a", cluster)
			s.setReady("b", "cluster", member{ClientAddress: "b"})
			time.Sleep(time.Minute)
			must(db.Put(t.Context(), "k", nil))
			equal(t, s.addresses, expected)
		})
	}
}

func TestClientWithoutRequestsLearnsMembersAfterItsNodeHasStopped(t *testing.T) {
	scripted(t, []any{broken, done}, func(t *testing.T, db *Client, s *script) {
		s.setReady("c", "cluster", member{ClientAddress: "d"})
		time.Sleep(15 * time.Second)
		must(db.Put(t.Context(), "k", nil))
		equal(t, s.addresses, "ad")
	})
}

func TestScanBeginsInAnyClusterButDoesNotContinueInAnother(t *testing.T) {
	page := &scanResponse{Resume: &keyRange{Start: "m"}, Answered: &answered{}}
	third := &failure{reason: "WRONG_CLUSTER", actualCluster: []byte("third")}
	scripted(t, []any{named("wrong_cluster"), page, third}, func(t *testing.T, db *Client, s *script) {
		// A node that refuses the status counts too.
		s.statusRefusal = named("unauthenticated").(*failure)
		var last error
		for _, last = range db.Scan(t.Context(), All()) {
		}
		is(t, last, ErrHistoryLost)
		for i, cluster := range []string{"cluster", "other", "other"} {
			equal(t, strings.HasSuffix(string(s.requests[i]), cluster), true)
		}
	})
}

func TestLastTokenIsKeptUntilItsFileHasAWholeOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "token")
		first, second := "qt_"+strings.Repeat("1", 64), "qt_"+strings.Repeat("2", 64)
		is(t, os.WriteFile(path, []byte(first), 0o600), nil)
		source := must(newTokenSource(Config{TokenFile: path}))

		is(t, os.Remove(path), nil)
		for _, next := range []string{"", second[:66], byteOrderMark + second + "\r\n"} {
			time.Sleep(tokenReadInterval)
			equal(t, source.current(), first)
			is(t, os.WriteFile(path, []byte(next), 0o600), nil)
		}
		time.Sleep(tokenReadInterval)
		equal(t, source.current(), second)
	})
}

func TestDamagedAnswersAreErrors(t *testing.T) {
	scripted(t, []any{done, refused, &keyRange{"\xff", "\xff"}}, func(t *testing.T, db *Client, _ *script) {
		is(t, errorOf(db.Add(t.Context(), "k", 1)), ErrUnknownOutcome)
	})
}

func TestBadInputSendsNothing(t *testing.T) {
	scripted(t, nil, func(t *testing.T, db *Client, s *script) {
		ctx := t.Context()
		var ended *Tx
		is(t, db.Transact(ctx, func(tx *Tx) error { ended = tx; return nil }), nil)
		for _, err := range []error{
			errorOf(db.Get(ctx, "")),
			errorOf(db.Get(ctx, "k", TTL(time.Second))),
			errorOf(db.Get(ctx, "k", Option{})),
			errorOf(db.Get(ctx, "k", Follower(), At(1))),
			errorOf(db.Keyspace("").Get(ctx, "k")),
			errorOf(db.Put(ctx, "k", nil, TTL(0))),
			errorOf(db.Put(ctx, "k", nil, Holding(nil))),
			errorOf(db.Put(ctx, "k", nil, If(Condition{}))),
			errorOf(db.Put(ctx, "k", make([]byte, valueBytesMax+1))),
			errorOf(db.Put(ctx, "k", nil, AtLeast(0))),
			errorOf(db.Page(ctx, All(), Limit(0))),
			errorOf(db.Count(ctx, All(), Limit(1))),
			errorOf(db.Renew(ctx, "")),
			errorOf(db.Renew(ctx, "k", IfVersion(1))),
			errorOf(db.Renew(ctx, "k", IfValue(make([]byte, valueBytesMax+1)))),
			errorOf(db.Write(ctx, []Op{{}})),
			errorOf(db.Write(ctx, slices.Repeat([]Op{OpPut("k", make([]byte, valueBytesMax))}, 9))),
			errorOf(db.DeleteRange(ctx, Prefix(""))),
			errorOf(db.DeleteRange(ctx, Range{})),
			errorOf(db.DeleteRange(ctx, Between("a", ""))),
			errorOf(db.Watch(ctx, All(), After(0))),
			errorOf(ended.Get("k")),
			ended.Put("k", nil),
			db.Transact(ctx, func(tx *Tx) error { tx.Put("k", nil); tx.Put("", nil); return nil }),
			db.WithLock(ctx, "k", nil, TTL(time.Hour)),
			errorOf(New(Config{Endpoints: []string{"n1"}})),
			errorOf(New(Config{Endpoints: []string{"https://127.0.0.1:1"}})),
			errorOf(New(Config{Token: "qt_0"})),
			errorOf(New(Config{TLS: &tls.Config{}, TokenFile: "go.mod"})),
			errorOf(New(Config{TLSName: "kv.example.com"})),
			errorOf(New(Config{TLSDir: t.TempDir()})),
		} {
			is(t, err, ErrInvalid)
		}
		equal(t, s.addresses, "")
	})
}

func TestCursorSelectsNothingOutsideOfItsRange(t *testing.T) {
	cursorOf := func(part byte, position scanResponse) Option {
		return Cursor(base64.RawURLEncoding.EncodeToString(append([]byte{part}, encode(&position)...)))
	}
	inside := scanResponse{Resume: &keyRange{"c", "d"}, ResumeAsOf: 5, ResumeBorder: "x"}
	answer := scanned(keyValue{Key: "c"})
	answer.Resume, answer.ResumeAsOf = &keyRange{"c1", "d"}, 6

	scripted(t, []any{answer}, func(t *testing.T, db *Client, s *script) {
		cursors := []Option{Cursor("!"), Cursor("\n"), Cursor("AP8"), cursorOf(1, inside)}
		for _, rest := range []*keyRange{nil, {"a", "d"}, {"c", "e"}, {"c", ""}, {"e", "d"}} {
			cursors = append(cursors, cursorOf(0, scanResponse{Resume: rest}))
		}
		for _, cursor := range cursors {
			is(t, errorOf(db.Page(t.Context(), Between("b", "d"), cursor)), ErrInvalid)
		}

		page := must(db.Page(t.Context(), Between("b", "d"), cursorOf(0, inside), Limit(1)))
		equal(t, sent[scanRequest](s, 0), scanRequest{Range: inside.Resume, Limit: 1, LimitBytes: pageBytes, OneCut: true, Moment: momentOneUpToLimit})
		equal(t, page.Next, "ABIHCgJjMRIBZA")
	})
}

func TestScanAsksForOneMomentAndSaysWhenItsLimitEndsIt(t *testing.T) {
	for moment, option := range map[uint32]Option{momentOne: Limit(1001), momentOneUpToLimit: Limit(1000), momentPerShard: PerShard()} {
		scripted(t, []any{scanned()}, func(t *testing.T, db *Client, s *script) {
			for _, err := range db.Scan(t.Context(), Prefix("a"), option) {
				t.Fatal(err)
			}
			equal(t, sent[scanRequest](s, 0).Moment, moment)
		})
	}
}

func TestRenewDoesNotReviveAKeyThatExpiresMeanwhile(t *testing.T) {
	scripted(t, []any{versions(1), refused, &batchGetResponse{Items: []batchGetItem{{}}}}, func(t *testing.T, db *Client, s *script) {
		equal(t, must(db.Renew(t.Context(), "k", TTL(time.Hour))), false)
		equal(t, shown(sent[writeRequest](s, 1).Conditions), "k@1")
	})
}

func TestRenewWithAValueLeavesTheKeyOfTheNextOwner(t *testing.T) {
	ownedBy := func(name string, version uint64) *batchGetResponse {
		return &batchGetResponse{Items: []batchGetItem{{&versioned{Value: []byte(name), Version: version, TTLS: 60}}}}
	}
	answers := []any{ownedBy("ann", 1), done, ownedBy("ann", 7), refused, ownedBy("bob", 9), ownedBy("bob", 9)}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		equal(t, must(db.Renew(t.Context(), "k", IfValue([]byte("ann")))), true)
		equal(t, must(db.Renew(t.Context(), "k", IfValue([]byte("ann")))), false)
		equal(t, must(db.Renew(t.Context(), "k", IfValue(nil))), false)
		equal(t, len(s.requests), len(answers))
	})
}

func TestPartlyDeletedRangeIsUnknownAndContinues(t *testing.T) {
	first, last := &deleteRangeResponse{3, "m", &answered{}}, &deleteRangeResponse{2, "", &answered{}}
	scripted(t, []any{first, named("permission_denied"), last}, func(t *testing.T, db *Client, s *script) {
		err := is(t, errorOf(db.DeleteRange(t.Context(), All())), ErrUnknownOutcome)
		for range 2 {
			equal(t, must(err.Resolve(t.Context())).Deleted, 5)
		}
		equal(t, sent[deleteRangeRequest](s, 2).ResumeKey, "m")
		equal(t, sent[deleteRangeRequest](s, 2).Limit, 1000)
	})
}

func TestUncertainCommitIsNotRunAgain(t *testing.T) {
	answers := []any{versions(1), refused, versions(2), broken, named("no_space"), refused}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		runs := 0
		err := db.Transact(t.Context(), func(tx *Tx) error {
			runs++
			return tx.Put("k", must(tx.Get("k")).Value)
		})
		is(t, errorOf(is(t, err, ErrUnknownOutcome).Resolve(t.Context())), ErrConflict)
		equal(t, runs, 2)
		equal(t, *sent[writeRequest](s, 5).Conditions[0].Version, 2)
	})
}

func TestErrorFromOutdatedReadsRunsTheFunctionAgain(t *testing.T) {
	answers := []any{versions(1), versions(2), versions(2, 2), versions(2), versions(2), versions(2, 2)}
	scripted(t, answers, func(t *testing.T, db *Client, _ *script) {
		says(t, db.Transact(t.Context(), func(tx *Tx) error {
			return fmt.Errorf("read %d and %d", must(tx.Get("a")).Version, must(tx.Get("b")).Version)
		}), "read 2 and 2")
	})
}

func TestPanicCommitsNothingAndReleasesTheLock(t *testing.T) {
	scripted(t, []any{done, done}, func(t *testing.T, db *Client, s *script) {
		defer func() {
			equal(t, recover(), "expected")
			equal(t, len(s.requests), 2)
			equal(t, sent[writeRequest](s, 1).Operations[0].Delete.Key, "lock")
		}()
		db.WithLock(t.Context(), "lock", func(ctx context.Context, _ *Lock) error {
			return db.Transact(ctx, func(tx *Tx) error { tx.Put("k", nil); panic("expected") })
		})
	})
}

func TestWatchDeliversEachVersionOnceAndStartsOverWithoutHistory(t *testing.T) {
	put, deletion := keyVersion{Key: "a", Value: []byte{}, Version: 8}, keyVersion{Key: "b", Version: 7}
	answers := []any{
		&watchResponse{Resolved: 5}, &watchResponse{Changes: []keyVersion{put}}, broken,
		&watchResponse{Changes: []keyVersion{put, deletion}}, named("history_lost"),
		&watchResponse{Changes: []keyVersion{put}, Resolved: 9}, named("permission_denied"),
	}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		var seen []string
		for event, err := range must(db.Watch(t.Context(), All(), Current())).Events() {
			if err != nil {
				seen = append(seen, is(t, err, ErrDenied).Reason)
			} else {
				seen = append(seen, fmt.Sprint(event.Kind, " ", event.Key, event.Version))
			}
		}
		equal(t, strings.Join(seen, ", "), "resolved 5, put a8, delete b7, reset 0, put a8, resolved 9, PERMISSION_DENIED")
		equal(t, sent[watchRequest](s, 1).After, 5)
	})
}

func TestLockEndsOneTimeToLiveAfterTheFirstAttemptOfItsLastRenewal(t *testing.T) {
	scripted(t, []any{done, nil, done}, func(t *testing.T, db *Client, _ *script) {
		began := time.Now()
		is(t, db.WithLock(t.Context(), "lock", func(ctx context.Context, lock *Lock) error {
			<-ctx.Done()
			equal(t, time.Since(began), 12*time.Second)
			equal(t, context.Cause(ctx), ErrLockLost)
			is(t, errorOf(db.Put(t.Context(), "k", nil, Holding(lock))), ErrLockLost)
			return ctx.Err()
		}, TTL(9*time.Second)), ErrLockLost)
	})
}

func TestWaitForALockOutlastsAnOutageAndEndsWithItsLimit(t *testing.T) {
	scripted(t, []any{refused}, func(t *testing.T, db *Client, _ *script) {
		began := time.Now()
		is(t, db.WithLock(t.Context(), "lock", nil, Wait(time.Minute)), ErrLockTimeout)
		equal(t, time.Since(began), time.Minute)
	})
}

func TestEndOfAStreamIsUncertainOnlyForSentRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStream("a", "", func() {})
		submit := func() *streamResult {
			result := &streamResult{message: []byte("it still waits")}
			go func() { *result = s.submit(t.Context(), methodWrite, []byte{}) }()
			synctest.Wait()
			return result
		}
		early := submit()
		s.receive(answerBatch{})
		full, unanswered := submit(), submit()
		s.takeBatch()
		unsent := submit()

		s.receive(answerBatch{Answers: []numberedAnswer{{Number: 1, Failure: &numberedAnswerFailure{StreamFull: true}}}})
		s.end(named("unavailable").(*failure))
		synctest.Wait()
		equal(t, early.needsCall() && full.needsCall() && unsent.needsCall(), true)
		equal(t, unanswered.failure.mayBeApplied, true)
	})
}

func TestSilentWatchFollowsItsEndpointToAnotherCluster(t *testing.T) {
	answers := []any{broken, &watchResponse{Resolved: 5}, nil, named("wrong_cluster")}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		ctx, cancel := context.WithTimeout(t.Context(), 8*time.Second)
		defer cancel()
		watch := must(db.Watch(ctx, All()))
		must(watch.next())

		s.setReady("a", "other")
		is(t, errorOf(watch.next()), ErrHistoryLost)
		equal(t, s.addresses, "aba")
	})
}

func TestStatusWithManyGroupsIsRequestedLessOften(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for groups, seconds := range map[int]float64{1: 10, 300: 30, 5000: 60} {
			var status statusResponse
			message := encode(&statusResponse{ClusterID: []byte("cluster"), Ready: true, Groups: make([]struct{}, groups)})
			is(t, decode(message, &status), nil)

			routes := newRoutes([]string{"a"}, nil)
			routes.learn("a", &status)
			equal(t, time.Until(routes.outdatedAt).Seconds(), seconds)
		}
	})
}
