// The calls of the package, with real nodes.

package quorate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

func keysIn(t *testing.T, db *Client, keys Range, opts ...Option) (found []string) {
	for entry, err := range db.Scan(t.Context(), keys, opts...) {
		found = append(found, must(entry, err).Key)
	}
	return found
}

// keysInPages requires that each page before the last one is full.
func keysInPages(t *testing.T, db *Client, keys Range, size int, opts ...Option) (found []string) {
	for next := ""; ; {
		page := must(db.Page(t.Context(), keys, append(opts, Limit(size), Cursor(next))...))
		for _, entry := range page.Entries {
			found = append(found, entry.Key)
		}
		if next = page.Next; next == "" {
			return found
		}
		equal(t, len(page.Entries), size)
	}
}

func nextChange(w *Watch) Event {
	for event, err := range w.Events() {
		if must(event, err).Kind != EventResolved {
			return event
		}
	}
	panic("the watch has ended")
}

// useAllCalls changes a new key.
func useAllCalls(t *testing.T, db *Client, key string) {
	ctx := t.Context()
	watch := must(db.Watch(ctx, Key(key)))
	first := must(db.Put(ctx, key, nil, IfAbsent(), TTL(time.Hour)))
	equal(t, nextChange(watch), Event{Kind: EventPut, Entry: must(db.Get(ctx, key))})
	equal(t, is(t, errorOf(db.Put(ctx, key, nil, IfVersion(0))), ErrConditionFailed).Version, first)
	equal(t, is(t, errorOf(db.Add(ctx, key, 1)), ErrInvalid).Reason, "NO_SUM")

	second := must(db.Put(ctx, key, []byte("2"), IfValue(nil)))
	equal(t, must(db.Get(ctx, key, After(second))).Version, second)
	equal(t, must(db.Add(ctx, key, -5, IfPresent())), -3)
	equal(t, must(db.GetMany(ctx, []string{"absent", key}, At(first)))[key].TTL, time.Hour)
	equal(t, keysIn(t, db, Key(key), MaxStaleness(0)), []string{key})
	equal(t, must(db.Delete(ctx, key)), true)

	history := must(db.History(ctx, key, Limit(3))).Versions
	slices.Reverse(history)
	equal(t, []Event{nextChange(watch), nextChange(watch), nextChange(watch)}, history)
	is(t, errorOf(db.Keyspace("missing").Get(ctx, key)), ErrInvalid)
}

func TestCallsWorkWithAndWithoutTheStreamAndLeaveNoGoroutine(t *testing.T) {
	streaming, calling := connect(t, Config{}), connect(t, Config{DisableStream: true})
	openStream(t, streaming)
	useAllCalls(t, streaming, "stream\xff")
	useAllCalls(t, calling, "calls")

	streaming.Close()
	calling.Close()
	is(t, errorOf(streaming.Get(t.Context(), "k")), ErrClosed)
	until(t, "all goroutines have ended", func() bool {
		stacks := make([]byte, 1<<20)
		all := string(stacks[:runtime.Stack(stacks, true)])
		return !strings.Contains(all, "net/http.") && !strings.Contains(all, "quorate.(*")
	})
}

func TestScansAndDeletionsCrossPagesShardsAndBuckets(t *testing.T) {
	shared.run("keyspace create zhashed --hash --buckets 4")
	db := connect(t, Config{})
	for _, db := range []*Client{db, db.Keyspace("zhashed")} {
		var keys []string
		for _, prefix := range []string{"gy", "gz", "h"} {
			var ops []Op
			for i := range 600 {
				keys = append(keys, fmt.Sprintf("%s/%03d", prefix, i))
				ops = append(ops, OpPut(keys[len(keys)-1], nil))
			}
			must(db.Write(t.Context(), ops))
		}

		all := Between("gy", "h0")
		equal(t, slices.Sorted(slices.Values(keysIn(t, db, all))), keys)
		equal(t, len(keysIn(t, db, all, Reverse(), KeysOnly(), Limit(1700))), 1700)
		equal(t, keysInPages(t, db, all, 1100), keysIn(t, db, all))
		equal(t, keysInPages(t, db, all, 300, Reverse(), KeysOnly()), keysIn(t, db, all, Reverse()))
		equal(t, len(must(db.Page(t.Context(), all)).Entries), 100)
		equal(t, must(db.Count(t.Context(), all)), len(keys))
		if db.keyspace != "" {
			equal(t, keysInPages(t, db, All(), 700, Reverse()), keysIn(t, db, All(), Reverse()))
		}
		equal(t, must(db.DeleteRange(t.Context(), all)), len(keys))
	}
}

func TestRenewKeepsTheValueAndCreatesNoKey(t *testing.T) {
	db, ctx := connect(t, Config{}), t.Context()
	equal(t, must(db.Renew(ctx, "session", TTL(time.Hour))), false)
	version := must(db.Put(ctx, "session", []byte("ann"), IfAbsent()))
	equal(t, must(db.Renew(ctx, "session")), true)
	equal(t, must(db.Get(ctx, "session")).Version, version)

	equal(t, must(db.Renew(ctx, "session", TTL(time.Hour))), true)
	var requests sync.WaitGroup
	for range 20 {
		requests.Go(func() { must(db.Renew(ctx, "session")) })
	}
	requests.Wait()
	versions := must(db.History(ctx, "session")).Versions
	equal(t, fmt.Sprintf("%d %s %s", len(versions), versions[0].Value, versions[0].TTL), "22 ann 1h0m0s")
}

func TestTimeLeftIsBesideAnEntryThatStaysEqual(t *testing.T) {
	db, ctx := connect(t, Config{}), t.Context()
	must(db.Write(ctx, []Op{OpPut("left/lease", nil, TTL(time.Hour)), OpPut("left/lasting", nil)}))
	found := must(db.GetManyTimed(ctx, []string{"left/lease", "left/lasting", "left/absent"}))
	equal(t, len(found), 2)
	equal(t, found["left/lasting"].TTLLeft, 0)
	is(t, errorOf(db.GetTimed(ctx, "left/absent")), ErrNotFound)

	for _, lease := range []TimedEntry{found["left/lease"], must(db.GetTimed(ctx, "left/lease"))} {
		equal(t, lease.TTLLeft > 50*time.Minute && lease.TTLLeft <= time.Hour, true)
		equal(t, must(db.Get(ctx, "left/lease")), lease.Entry)
	}
}

func TestTransactionsSeeWhatAMapHas(t *testing.T) {
	db, random := connect(t, Config{}), rand.New(rand.NewPCG(1, 2))
	anyKey := func() string { return fmt.Sprintf("model/%02d", random.IntN(20)) }
	model := map[string]int{}
	step := func(tx *Tx) {
		switch key := anyKey(); random.IntN(6) {
		case 0:
			tx.Put(key, []byte("7"))
			model[key] = 7
		case 1:
			tx.Delete(key)
			delete(model, key)
		case 2:
			tx.Add(key, 1)
			model[key]++
		case 3:
			equal(t, errors.Is(errorOf(tx.Get(key)), ErrNotFound), model[key] == 0)
		default:
			other := anyKey()
			compareScan(t, tx, model, Between(min(key, other), max(key, other)), random.IntN(6), random.IntN(2) == 0)
		}
	}

	for range 40 {
		before := maps.Clone(model)
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			model = maps.Clone(before)
			for range 12 {
				step(tx)
			}
			return nil
		}), nil)
	}
}

func compareScan(t *testing.T, tx *Tx, model map[string]int, keys Range, limit int, isReverse bool) {
	sorted, opts := slices.Sorted(maps.Keys(model)), []Option{Limit(limit)}
	if isReverse {
		slices.Reverse(sorted)
		opts = append(opts, Reverse())
	}

	var actual, expected []string
	for _, key := range sorted {
		if keys.keys.contains(key) && len(expected) < limit {
			expected = append(expected, fmt.Sprint(key, "=", model[key]))
		}
	}
	for _, entry := range must(tx.Scan(keys, opts...)) {
		actual = append(actual, entry.Key+"="+string(entry.Value))
	}
	equal(t, actual, expected)
}

func TestCompetingClientsBookNoEleventhSeat(t *testing.T) {
	var guests sync.WaitGroup
	for _, name := range "abcdefghstuvwxyz" {
		db := connect(t, Config{})
		guests.Go(func() {
			must(0, db.Transact(t.Context(), func(tx *Tx) error {
				seats, err := tx.Scan(Prefix("seat/"))
				if err == nil && len(seats) < 10 {
					tx.Put("seat/"+string(name), nil)
				}
				return err
			}))
		})
	}
	guests.Wait()
	equal(t, must(connect(t, Config{}).DeleteRange(t.Context(), Prefix("seat/"))), 10)
}

func TestLockExcludesOthersAndGuardsWrites(t *testing.T) {
	db, next := connect(t, Config{}), make(chan uint64)
	is(t, db.WithLock(t.Context(), "lock", func(ctx context.Context, lock *Lock) error {
		is(t, db.WithLock(ctx, "lock", nil, Wait(0)), ErrLockTimeout)
		go db.WithLock(t.Context(), "lock", func(_ context.Context, l *Lock) error { next <- l.Fence(); return nil })
		must(db.Put(ctx, "guarded", nil, Holding(lock)))

		must(db.Delete(ctx, "lock"))
		equal(t, <-next > lock.Fence(), true)
		is(t, errorOf(db.Put(ctx, "guarded", nil, Holding(lock))), ErrLockLost)
		return nil
	}, TTL(10*time.Minute)), ErrLockLost)
}

func TestGetIsAnsweredBesideManyWatchesAndAnUnreadOne(t *testing.T) {
	db := connect(t, Config{DisableStream: true})
	must(db.Watch(t.Context(), Key("unread")))
	neighbor := must(db.Watch(t.Context(), Key("neighbor")))
	var openings sync.WaitGroup
	for i := range 2000 {
		openings.Go(func() { must(db.Watch(t.Context(), Key(fmt.Sprint("idle/", i)))) })
	}
	openings.Wait()

	for range 4 {
		must(db.Put(t.Context(), "unread", make([]byte, valueBytesMax)))
	}
	must(db.Put(t.Context(), "neighbor", nil))
	equal(t, nextChange(neighbor).Entry, must(db.Get(t.Context(), "neighbor")))
}

func TestWritesSucceedWithAClockThatIsAnHourWrong(t *testing.T) {
	db := connect(t, Config{})
	for i, wrong := range []time.Duration{0, time.Hour, -time.Hour} {
		db.sender.clock.offsetMs.Store(wrong.Milliseconds())
		equal(t, must(db.Add(t.Context(), "clock", 1)), int64(i+1))
	}
}
