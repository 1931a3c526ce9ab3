// Limits how many waiters try to take a lock after it has become free. No result depends on it: the condition of
// the write decides. Waiters in one client form a line. Those in different clients draw a pause.

package quorate

import (
	"context"
	"sync"
	"time"
)

const (
	// These watch the key and try. The second has its watch open when the first takes the lock.
	frontWaiters = 2
	// Of 60 waiters, about four draw the first slot.
	slotsMax = 16
	// Limits slots times missed handovers. After 512 of those, a waiter no longer pauses, so it cannot starve.
	slotsByMissedMax = 1024
	slotMin          = 5 * time.Millisecond
	// A slow write during an outage must not leave the lock free for long.
	slotMax = 100 * time.Millisecond
)

type lockName struct{ keyspace, key string }

// lockLines has the lines of a client, in the order of arrival. The calls in progress limit their length.
type lockLines struct {
	mu     sync.Mutex
	byName map[lockName]*lockLine
}

// lockLine exists only while it has places.
type lockLine struct {
	front  chan struct{}
	places int
}

// reachFront also returns when the context has ended. The caller must leave in both cases.
func (ls *lockLines) reachFront(ctx context.Context, name lockName) (isAtFront bool, leave func()) {
	line := ls.join(name)
	select {
	case line.front <- struct{}{}:
		return true, func() {
			<-line.front
			ls.leave(name)
		}
	case <-ctx.Done():
		return false, func() { ls.leave(name) }
	}
}

func (ls *lockLines) join(name lockName) *lockLine {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	if ls.byName == nil {
		ls.byName = map[lockName]*lockLine{}
	}
	if ls.byName[name] == nil {
		ls.byName[name] = &lockLine{front: make(chan struct{}, frontWaiters)}
	}
	ls.byName[name].places++
	return ls.byName[name]
}

func (ls *lockLines) leave(name lockName) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	if ls.byName[name].places--; ls.byName[name].places == 0 {
		delete(ls.byName, name)
	}
}

// lockPause returns the time between a deletion and the try of a waiter that has missed so many handovers. The
// jitter is from 0 to below 1.
//
// The pause is a drawn number of slots, each long enough to see the write of a waiter in an earlier one. Only
// missed handovers show that there are many waiters, so the slots first become more. They become fewer again, so
// that old waiters win.
func lockPause(missed int, lastTry time.Duration, jitter float64) time.Duration {
	slots := min(missed, slotsMax, slotsByMissedMax/max(missed, 1))
	return min(max(2*lastTry, slotMin), slotMax) * time.Duration(float64(slots)*jitter)
}
