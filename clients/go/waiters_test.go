// Many waiters for one lock.

package quorate

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestLongestPauseOfAWaiterIsZeroAtFirstAndAfterALongWait(t *testing.T) {
	for missed, ms := range map[int]int64{0: 0, 1: 0, 2: 10, 16: 150, 64: 150, 256: 30, 513: 0, 1 << 30: 0} {
		equal(t, lockPause(missed, 5*time.Millisecond, 0.999).Milliseconds(), ms)
	}
}

func TestWaiterSkipsADeletionIfAPutArrivesInItsPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		states := make(chan keyState)
		go func() {
			states <- keyState{isFree: true}
			states <- keyState{}
			time.Sleep(time.Minute)
			states <- keyState{isFree: true}
		}()

		began := time.Now()
		equal(t, waitUntilFree(states, func() time.Duration { return time.Second }), nil)
		equal(t, time.Since(began), time.Minute+time.Second)
	})
}

func TestWaiterTriesOnlyAfterADeletionThatIsTheLastChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		watch := &Watch{}
		watch.ctx, watch.cancel = context.WithCancelCause(t.Context())
		watch.position.events = []Event{{Kind: EventDelete}, {Kind: EventPut}, {Kind: EventResolved}}
		equal(t, nextKeyState(watch), keyState{})
		watch.position.events = []Event{{Kind: EventPut}, {Kind: EventDelete}, {Kind: EventResolved}}
		equal(t, nextKeyState(watch), keyState{isFree: true})
	})
}

func TestWaitersBehindTheFrontSendNothingAndKeepTheirLimits(t *testing.T) {
	scripted(t, []any{done, done}, func(t *testing.T, db *Client, s *script) {
		lines := &db.sender.lockLines
		_, first := lines.reachFront(t.Context(), lockName{key: "lock"})
		_, second := lines.reachFront(t.Context(), lockName{key: "lock"})
		is(t, db.WithLock(t.Context(), "lock", nil, Wait(time.Minute)), ErrLockTimeout)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		is(t, db.WithLock(canceled, "lock", nil), context.Canceled)

		result := make(chan error)
		go func() { result <- db.WithLock(t.Context(), "lock", func(context.Context, *Lock) error { return nil }) }()
		synctest.Wait()
		equal(t, len(s.requests), 0)

		first()
		equal(t, <-result, nil)
		second()
		equal(t, len(lines.byName), 0)
	})
}
