// The lines of transactions, and the delay of writes, with scripted nodes.

package quorate

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// occupy gives another transaction the turn of a line, and returns the function that ends it.
func occupy(db *Client, name lineName) (leave func()) {
	p := db.sender.lines.newPlace()
	db.sender.lines.join(p, name)
	return func() { db.sender.lines.leave(p) }
}

func rewrite(tx *Tx) error {
	entry, _ := tx.Get("k")
	return tx.Put("k", entry.Value)
}

func TestTransactionsRunAgainOneAtATimeAndTheOldestFirst(t *testing.T) {
	answers := slices.Concat(slices.Repeat([]any{versions(1)}, 3), []any{refused}, slices.Repeat([]any{versions(2), done}, 3))
	scripted(t, answers, func(t *testing.T, db *Client, _ *script) {
		var all sync.WaitGroup
		var order []int
		for age := range 3 {
			runs := 0
			all.Go(func() {
				must(0, db.Transact(t.Context(), func(tx *Tx) error {
					err := rewrite(tx)
					if runs++; runs == 1 {
						time.Sleep(time.Duration(3-age) * time.Microsecond)
					} else {
						order = append(order, age)
					}
					return err
				}))
			})
			synctest.Wait()
		}
		// The youngest one loses first, and so has the turn. The others join before their commits.
		all.Wait()
		equal(t, order, []int{2, 0, 1})
		equal(t, len(db.sender.lines.byName), 0)
	})
}

func TestNewRunJoinsALineOnlyIfItChangesItsKey(t *testing.T) {
	answers := []any{versions(1), versions(1), done, versions(1), done, versions(1), versions(2), done}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		began := time.Now()
		occupy(db, lineName{key: "k"})
		is(t, db.Transact(t.Context(), func(tx *Tx) error { return errorOf(tx.Get("k")) }), nil)
		is(t, db.Transact(t.Context(), func(tx *Tx) error { tx.Get("k"); return tx.Put("other", nil) }), nil)
		is(t, db.Keyspace("other").Transact(t.Context(), rewrite), nil)
		equal(t, time.Since(began), 0)

		// The head never leaves, so its turn must expire.
		is(t, db.Transact(t.Context(), rewrite), nil)
		equal(t, time.Since(began), turnMax)
		equal(t, shown(sent[writeRequest](s, 7).Conditions), "k@2")
	})
}

func TestCrowdSendsOnlyTwoCommitsBeforeItsFirstAnswer(t *testing.T) {
	scripted(t, slices.Repeat([]any{versions(1)}, 10), func(t *testing.T, db *Client, s *script) {
		ctx, cancel := context.WithCancel(t.Context())
		var crowd sync.WaitGroup
		for range 10 {
			crowd.Go(func() {
				db.Transact(ctx, func(tx *Tx) error { defer time.Sleep(time.Millisecond); return rewrite(tx) })
			})
		}
		time.Sleep(turnMax / 2)
		cancel()
		crowd.Wait()
		equal(t, len(s.requests), 10+2)
		equal(t, len(db.sender.lines.commits)+len(db.sender.lines.byName), 0)
	})
}

func TestReaderOfAKeyJoinsItsLineOnlyAfterTheSecondConflict(t *testing.T) {
	answers := []any{versions(1), refused, versions(2), refused, versions(3), versions(3), done}
	scripted(t, answers, func(t *testing.T, db *Client, _ *script) {
		var hasWaited []bool
		began := time.Now()
		occupy(db, lineName{key: "price"})
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			hasWaited = append(hasWaited, time.Since(began) >= turnMax)
			return tx.Put("order", must(tx.Get("price")).Value)
		}), nil)
		equal(t, hasWaited, []bool{false, false, true})
	})
}

func TestRunWithATurnCommitsAlthoughItIsLateAndAnotherLineExists(t *testing.T) {
	scripted(t, []any{versions(1, 1), refused, versions(2, 1), done}, func(t *testing.T, db *Client, _ *script) {
		runs := 0
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			if runs++; runs == 2 {
				time.Sleep(2 * turnMax)
				occupy(db, lineName{key: "b"})
			}
			tx.GetMany([]string{"a", "b"})
			tx.Put("b", nil)
			return tx.Put("a", nil)
		}), nil)
		equal(t, runs, 2)
	})
}

func TestHeadThatLosesKeepsItsTurnForAnotherSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ls := newLines()
		older, head, began := ls.newPlace(), ls.newPlace(), time.Now()
		ls.join(head, lineName{key: "k"})
		turn := ls.join(older, lineName{key: "k"})
		time.Sleep(turnMax / 2)
		equal(t, ls.join(head, lineName{key: "k"}), nil)
		<-turn
		equal(t, time.Since(began), turnMax/2*3)

		turn = ls.join(head, lineName{key: "k"})
		ls.join(older, lineName{key: "other"})
		<-turn
		equal(t, time.Since(began), turnMax/2*3)
	})
}

func TestConflictInsideAScanHasTheLineOfItsRange(t *testing.T) {
	for failed := range uint32(2) {
		page := scanned(keyValue{Key: "seat/a", Version: 1})
		scripted(t, []any{page, refusedAt(failed), page, done}, func(t *testing.T, db *Client, _ *script) {
			hasLine := false
			is(t, db.Transact(t.Context(), func(tx *Tx) error {
				tx.Scan(Prefix("seat/"))
				hasLine = db.sender.lines.byName[lineName{key: "seat/", isRange: true}] != nil
				return tx.Put("seat/b", nil)
			}), nil)
			equal(t, hasLine, true)
		})
	}
}

func TestWaitInALineEndsWithTheDeadlineTheContextOrTheClient(t *testing.T) {
	for _, expected := range []error{ErrConflict, context.Canceled, ErrClosed} {
		scripted(t, []any{versions(1)}, func(t *testing.T, db *Client, s *script) {
			ctx, cancel := context.WithTimeout(t.Context(), turnMax/2)
			defer cancel()
			leave := occupy(db, lineName{key: "k"})
			if end := map[error]func(){context.Canceled: cancel, ErrClosed: db.sender.close}[expected]; end != nil {
				time.AfterFunc(time.Millisecond, end)
			}

			if err := is(t, db.Transact(ctx, rewrite), expected); expected == ErrConflict {
				says(t, err, `key "k"; nothing was changed`)
				equal(t, timeLeft(ctx), attemptMin)
			}
			leave()
			equal(t, len(s.requests), 1)
			equal(t, len(db.sender.lines.byName), 0)
		})
	}
}

func TestPanicEndsATurn(t *testing.T) {
	scripted(t, []any{versions(1), refused, named("no_space")}, func(t *testing.T, db *Client, _ *script) {
		defer func() {
			is(t, recover().(error), ErrFull)
			equal(t, len(db.sender.lines.byName), 0)
		}()
		db.Transact(t.Context(), func(tx *Tx) error { return tx.Put("k", must(tx.Get("k")).Value) })
	})
}

func TestThirdRunDelaysWritesAndNeedsNoPermit(t *testing.T) {
	page, read := scanned(), versions(1, 1)
	answers := []any{read, page, refusedAt(1), read, page, refusedAt(0), named("invalid"), read, page, done, read}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		runs := 0
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			if runs++; runs == 3 {
				db.sender.small.capacity = 0
			}
			tx.GetMany([]string{"a", "b"})
			tx.Scan(Prefix("range/"))
			return tx.Put("c", nil)
		}), nil)
		end := sent[batchGetRequest](s, 10)
		equal(t, end.DelayID != 0 && !end.DelayWrites, true)
		equal(t, sent[batchGetRequest](s, 6), batchGetRequest{Keys: end.Keys, Read: readFollower, DelayWrites: true, DelayID: end.DelayID})
		equal(t, end.Keys, []string{"a", "b"})
		equal(t, sent[batchGetRequest](s, 7).DelayWrites, false)
	})
}
