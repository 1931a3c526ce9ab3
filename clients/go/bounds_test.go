// Additions with bounds, with scripted nodes and with real ones.

package quorate

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func refusedAt(condition uint32) *writeResponse {
	return &writeResponse{ConditionFailed: &writeResponseConditionFailed{Condition: condition}}
}

func added(sums ...int64) *writeResponse {
	return &writeResponse{Done: &writeResponseDone{Version: 7, Numbers: sums}}
}

func scanned(items ...keyValue) *scanResponse {
	return &scanResponse{Items: items, Answered: &answered{}}
}

func shown(conditions []condition) string {
	var words []string
	for _, c := range conditions {
		switch {
		case c.AtLeast != nil:
			words = append(words, fmt.Sprint(c.Key, ">=", *c.AtLeast))
		case c.AtMost != nil:
			words = append(words, fmt.Sprint(c.Key, "<=", *c.AtMost))
		case c.Version != nil:
			words = append(words, fmt.Sprint(c.Key, "@", *c.Version))
		default:
			words = append(words, c.NoOtherKeys.Start+"..")
		}
	}
	return strings.Join(words, " ")
}

func TestBoundsAreConvertedWithoutOverflow(t *testing.T) {
	const least, most = math.MinInt64, math.MaxInt64
	for _, c := range []struct {
		op       Op
		expected string
	}{
		{OpAdd("k", -1, AtLeast(0), AtLeast(-5), AtMost(9)), "k>=1 k<=10"},
		{OpAdd("k", 1, AtLeast(least)), fmt.Sprint("k>=", least)},
		{OpAdd("k", -1, AtMost(most)), fmt.Sprint("k<=", most)},
		{OpAdd("k", least, AtLeast(-1)), fmt.Sprint("k>=", most)},
		{OpAdd("k", most, AtMost(-1)), fmt.Sprint("k<=", least)},
		{OpAdd("k", least, AtLeast(0)), "invalid"},
		{OpAdd("k", most, AtMost(-2)), "invalid"},
		{OpAdd("k", 0, AtLeast(1), AtMost(0)), "invalid"},
	} {
		if c.expected == "invalid" {
			is(t, c.op.check(), ErrInvalid)
		} else {
			equal(t, shown(must(c.op.bounds, c.op.check()).conditions("k")), c.expected)
		}
	}
}

func TestBoundsFollowTheConditionsOfAWriteAndHaveTheirOwnError(t *testing.T) {
	scripted(t, []any{refusedAt(0), refusedAt(1)}, func(t *testing.T, db *Client, s *script) {
		ops := []Op{OpPut("z", nil), OpAdd("k", 2, AtMost(2), TTL(time.Hour))}
		err := is(t, errorOf(db.Write(t.Context(), ops, If(Absent("k")))), ErrConditionFailed)
		equal(t, errors.Is(err, ErrOutOfBounds), false)

		err = is(t, errorOf(db.Write(t.Context(), ops, If(Absent("k")))), ErrOutOfBounds)
		equal(t, is(t, err, ErrConditionFailed).Key, "k")
		equal(t, shown(sent[writeRequest](s, 1).Conditions), "k@0 k<=0")
	})
}

func TestTransactionKeepsTheTightestBoundsOfAllItsAdditions(t *testing.T) {
	scripted(t, []any{scanned(), added(0)}, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			tx.Add("a", -3, AtLeast(0), AtMost(9))
			tx.Add("a", 3, AtLeast(0), AtMost(9))
			tx.Add("b", 1, AtMost(5))
			tx.Delete("b")
			return errorOf(tx.Scan(Prefix("range/")))
		}), nil)
		equal(t, shown(sent[writeRequest](s, 1).Conditions), "range/.. a>=3 a<=9 b<=4")
	})
}

func TestFirstChangeOfAKeyDecidesTheTTLOfItsAdditions(t *testing.T) {
	answers := []any{&batchGetResponse{Items: []batchGetItem{{}, {&versioned{Value: []byte("1"), Version: 4}}}}, added(3, 3, 2, 2)}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			tx.Put("a", []byte("1"))
			tx.Put("b", []byte("1"), TTL(5*time.Second))
			tx.Delete("c")
			tx.Add("z", 1, TTL(time.Minute), AtMost(9))
			tx.Add("d", 1)
			for _, key := range []string{"a", "b", "c", "d", "new", "old", "z"} {
				tx.Add(key, 2, TTL(30*time.Second))
			}

			found, err := tx.GetMany([]string{"new", "old"})
			is(t, err, nil)
			equal(t, []time.Duration{found["new"].TTL, found["old"].TTL}, []time.Duration{30 * time.Second, 0})
			return nil
		}), nil)

		write := sent[writeRequest](s, 1)
		equal(t, shown(write.Conditions), "new@0 old@4 z<=8")
		equal(t, write.Operations, []operation{
			addMessage("z", 3, 60),
			putMessage("a", []byte("3"), 0),
			putMessage("b", []byte("3"), 5),
			putMessage("c", []byte("2"), 30),
			addMessage("d", 3, 0),
			addMessage("new", 2, 30),
			addMessage("old", 2, 30),
		})
	})
}

func TestTransactionChecksABoundItselfAfterItsPutOrDelete(t *testing.T) {
	scripted(t, []any{done}, func(t *testing.T, db *Client, s *script) {
		for value, expected := range map[string]error{"1": nil, "0": ErrOutOfBounds, "text": ErrOutOfBounds} {
			is(t, db.Transact(t.Context(), func(tx *Tx) error {
				tx.Delete("deleted")
				tx.Add("deleted", 1, AtMost(1))
				tx.Put("k", []byte(value))
				is(t, tx.Add("k", -1, AtLeast(0)), expected)
				return nil
			}), expected)
		}
		equal(t, len(s.requests), 1)
		equal(t, shown(sent[writeRequest](s, 0).Conditions), "")
	})
}

func pay(tx *Tx) error {
	return tx.Add("balance", -int64(must(tx.Get("price")).Version), AtLeast(0))
}

func TestFailedBoundIsAConflictIfAReadIsOutdated(t *testing.T) {
	answers := []any{versions(9), refusedAt(1), versions(2), versions(2), refusedAt(1), versions(2)}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		equal(t, is(t, db.Transact(t.Context(), pay), ErrOutOfBounds).Key, "balance")
		equal(t, shown(sent[writeRequest](s, 4).Conditions), "price@2 balance>=2")
		equal(t, len(s.requests), len(answers))
	})
}

func TestScanIsRepeatedWithoutATimestampAfterAFailedBound(t *testing.T) {
	scripted(t, []any{scanned(), refusedAt(1), scanned()}, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			tx.Scan(Prefix("discount/"))
			return tx.Add("balance", -1, AtLeast(0))
		}), ErrOutOfBounds)
		equal(t, sent[scanRequest](s, 2).Freshness, nil)
	})
}

func TestResolveReadsAgainAfterAFailedBound(t *testing.T) {
	for version, expected := range map[uint64]error{9: ErrOutOfBounds, 2: ErrConflict} {
		answers := []any{versions(9), broken, named("no_space"), named("no_space"), refusedAt(1), versions(version)}
		scripted(t, answers, func(t *testing.T, db *Client, _ *script) {
			err := db.Transact(t.Context(), pay)
			for range 2 {
				_, err = is(t, err, ErrUnknownOutcome).Resolve(t.Context())
			}
			is(t, err, expected)
		})
	}
}

func TestCommitBeginsWithTheFirstAdditionThatWasNotRead(t *testing.T) {
	read := &batchGetResponse{Items: []batchGetItem{{}}}
	scripted(t, []any{read, broken, named("no_space"), added(3, 1, 2, 4)}, func(t *testing.T, db *Client, s *script) {
		err := db.Transact(t.Context(), func(tx *Tx) error {
			for _, key := range []string{"read", "deleted", "hot", "b", "a"} {
				tx.Add(key, 1)
			}
			tx.Delete("deleted")
			return errorOf(tx.Get("read"))
		})
		var keys []string
		for _, message := range sent[writeRequest](s, 1).Operations {
			key, _ := Op{message: message}.addedKey()
			keys = append(keys, key)
		}
		equal(t, keys, []string{"hot", "a", "b", "", "read"})
		equal(t, must(is(t, err, ErrUnknownOutcome).Resolve(t.Context())).Numbers, []int64{1, 2, 3, 4})
	})
}

func TestBuyersWithBoundsSellExactlyTheStock(t *testing.T) {
	db, ctx := connect(t, Config{}), t.Context()
	equal(t, must(db.Add(ctx, "shop/stock", 20, AtMost(20), IfAbsent(), TTL(time.Hour))), 20)
	var buyers sync.WaitGroup
	for i := range 50 {
		buyers.Go(func() {
			err := db.Transact(ctx, func(tx *Tx) error {
				tx.Add("shop/stock", -1, AtLeast(0))
				return tx.Put(fmt.Sprint("bought/", i), nil)
			})
			if err != nil && !errors.Is(err, ErrOutOfBounds) {
				t.Error(err)
			}
		})
	}
	buyers.Wait()

	equal(t, must(db.Count(ctx, Prefix("bought/"))), 20)
	equal(t, must(db.Add(ctx, "shop/stock", 0, AtLeast(0), AtMost(0))), 0)
	must(db.Put(ctx, "shop/stock", []byte("text")))
	equal(t, is(t, errorOf(db.Add(ctx, "shop/stock", 1, AtLeast(0))), ErrOutOfBounds).Key, "shop/stock")
}

func TestBoundDoesNotHideANewKeyFromAScan(t *testing.T) {
	db, seen := connect(t, Config{}), 0
	is(t, db.Transact(t.Context(), func(tx *Tx) error {
		if seen = len(must(tx.Scan(Prefix("quota/")))); seen == 0 {
			must(db.Add(t.Context(), "quota/ann", 1))
		}
		return tx.Add("quota/ann", 1, AtMost(5))
	}), nil)
	equal(t, seen, 1)
}

func TestTransactionThatReadsAHotKeyCommitsAmongAdditions(t *testing.T) {
	db := connect(t, Config{})
	// The additions then take all permits, as more than a thousand goroutines would.
	db.sender.small.capacity = 200
	rush, stop := context.WithCancel(t.Context())
	var buyers sync.WaitGroup
	defer buyers.Wait()
	defer stop()

	var sold atomic.Int64
	for range 300 {
		buyers.Go(func() {
			for rush.Err() == nil {
				must(db.Add(t.Context(), "tickets", 1, AtMost(1<<40)))
				sold.Add(1)
			}
		})
	}
	until(t, "the rush has begun", func() bool { return sold.Load() > 300 })

	// The shard of the hot key, and another one.
	for _, report := range []string{"tickets/report", "board"} {
		runs, promptRuns := 0, 0
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			if runs++; promptRuns == 12 {
				return errors.New("the additions win each time")
			}
			began := time.Now()
			count := must(tx.Get("tickets")).Value
			// A quick run could fit between two batches of additions.
			time.Sleep(50 * time.Millisecond)
			// On a busy machine, a run can outlast its delay. It may then lose, and only the deadline limits such runs.
			if time.Since(began) < delayEndMax/3 {
				promptRuns++
			}
			return tx.Put(report, count)
		}), nil)
		t.Logf("%s took %d runs", report, runs)
	}
}

func TestTransactionCommitsTheCounterThatItHasSeenAtTheEndOfItsTime(t *testing.T) {
	t.Parallel()
	db := connect(t, Config{})
	must(db.Add(t.Context(), "ended/hits", 5, TTL(time.Second)))
	// The second of the clock ends before the leader deletes the key.
	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))

	var seen Entry
	is(t, db.Transact(t.Context(), func(tx *Tx) (err error) {
		tx.Add("ended/hits", 1, TTL(time.Hour))
		seen, err = tx.Get("ended/hits")
		return err
	}), nil)
	equal(t, []string{string(seen.Value), string(must(db.Get(t.Context(), "ended/hits")).Value)}, []string{"1", "1"})
}
