// Request ids, which make the retries of a write safe. A shard recognizes late repetitions by the time in the
// id, so ids have the time of the cluster's clock.

package quorate

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"sync/atomic"
	"time"
)

// Leaders whose clocks differ by hours could refuse the ids alternately.
const attemptsForTimeMax = 8

// requestID is a UUID of version 7.
type requestID [16]byte

func (id requestID) wallMs() int64 {
	return int64(binary.BigEndian.Uint64(id[:]) >> 16)
}

// clusterClock follows the clock of the leaders.
type clusterClock struct {
	offsetMs atomic.Int64
}

func (c *clusterClock) newID(age time.Duration) requestID {
	var id requestID
	binary.BigEndian.PutUint64(id[:], uint64(time.Now().Add(-age).UnixMilli()+c.offsetMs.Load())<<16)
	rand.Read(id[6:])
	id[6] = id[6]&0x0f | 0x70
	id[8] = id[8]&0x3f | 0x80
	return id
}

// observe ignores followers, whose clocks may be far behind.
func (c *clusterClock) observe(answer *answered) {
	if answer.Role == roleLeader && answer.Timestamp != 0 {
		c.set(int64(answer.Timestamp >> 16))
	}
}

func (c *clusterClock) set(wallMs int64) {
	c.offsetMs.Store(wallMs - time.Now().UnixMilli())
}

// pendingWrite has the id of a write. Once an attempt may have been applied, the id never changes.
type pendingWrite struct {
	id           requestID
	isUncertain  bool
	cluster      []byte // that may have applied it; no other one would recognize the id
	refusedTimes int
	load         *nodeLoad // gets what the attempts show; nil except for the first call that sends a commit
}

func (c *clusterClock) newWrite() pendingWrite {
	return pendingWrite{id: c.newID(0)}
}

// record notes a failed attempt, and reports whether the write has a new id with a better time.
func (w *pendingWrite) record(f *failure, clock *clusterClock) bool {
	if f.reason == "OVERLOADED" {
		w.noteLoad(true)
	}
	w.isUncertain = w.isUncertain || f.mayBeApplied
	if f.clockErrorMs == nil || w.isUncertain {
		return false
	}

	w.refusedTimes++
	if w.refusedTimes >= attemptsForTimeMax {
		return false
	}
	clock.set(w.id.wallMs() + *f.clockErrorMs)
	w.id = clock.newID(0)
	return true
}

func (w *pendingWrite) noteLoad(isHigh bool) {
	switch {
	case w.load == nil:
	case isHigh:
		*w.load = loadHigh
	case *w.load == loadUnknown:
		*w.load = loadLow
	}
}

// toError returns the error for the caller. Most refusals say nothing about earlier attempts.
func (w *pendingWrite) toError(last *failure, resolve func(context.Context) (Written, error)) *Error {
	if !w.isUncertain || last.coversEarlierAttempts() {
		return last.toError()
	}

	reason, advice := "UNKNOWN_OUTCOME", "call Resolve"
	if last.reason == "TOO_LATE_TO_KNOW" || last.isClusterReplaced {
		reason, advice = "TOO_LATE_TO_KNOW", "read its keys"
	}
	const format = "write %x may have been applied; %s to find out (last attempt: %s)"
	err := newError(ErrUnknownOutcome, reason, format, w.id, advice, last.message)
	err.resolve = resolve
	return err.matching(last.contextError)
}
