// Waits for a lock, and takes it.

package quorate

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	mathrand "math/rand/v2"
	"strings"
	"time"
)

// acquire takes the lock with the key and the time to live of the options, as soon as it is free.
func (c *Client) acquire(ctx context.Context, o *options) (*Lock, error) {
	wait := ctx
	if o.has(optionWait) {
		var cancel context.CancelFunc
		wait, cancel = context.WithTimeout(ctx, o.wait)
		defer cancel()
	}

	isAtFront, leave := c.sender.lockLines.reachFront(wait, lockName{c.keyspace, o.key})
	defer leave()

	// With Wait(0), the only try still needs time.
	first := wait
	if o.wait < requestTimeMin {
		first = ctx
	}
	var lock *Lock
	var err error
	if isAtFront || first.Err() == nil {
		lock, err = c.tryLock(first, o)
	}
	for lock == nil {
		obstacle := "its key exists, so another client holds it"
		isOutage := errors.Is(err, ErrUnavailable)
		if err != nil && !isOutage && !errors.Is(err, context.DeadlineExceeded) {
			return nil, err
		}
		if isOutage {
			obstacle = strings.TrimPrefix(err.Error(), "quorate: ")
			c.sender.log.Warn("lock not taken", "key", o.key, "error", err)
			c.sender.sleep(wait, lockRetry)
		}

		if wait.Err() == context.DeadlineExceeded {
			timeout := newError(ErrLockTimeout, "LOCK_TIMEOUT", "lock %q was not taken in time: %s", o.key, obstacle)
			return nil, timeout.matching(ctx.Err())
		}
		lock, err = c.takeWhenFree(wait, o)
	}
	return lock, nil
}

func (c *Client) takeWhenFree(ctx context.Context, o *options) (*Lock, error) {
	watch, err := c.Watch(ctx, Key(o.key), Current())
	if err != nil {
		return nil, err
	}
	states, stop := followKey(watch)
	defer stop()

	missed, lastTry := 0, time.Duration(0)
	nextPause := func() time.Duration {
		pause := lockPause(missed, lastTry, mathrand.Float64())
		missed++
		// The try needs time too.
		if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
			return min(pause, time.Until(deadline)/2)
		}
		return pause
	}

	// The holder may have released the lock before the watch was open, so the first try does not wait.
	for {
		began := time.Now()
		if lock, err := c.tryLock(ctx, o); lock != nil || err != nil {
			return lock, err
		}
		lastTry = time.Since(began)
		if err := waitUntilFree(states, nextPause); err != nil {
			return nil, err
		}
	}
}

// keyState is what the watch of a lock has last shown, or why it has ended.
type keyState struct {
	isFree bool
	err    error
}

// waitUntilFree returns after a deletion of the key and a pause in which no other client has taken it.
func waitUntilFree(states <-chan keyState, nextPause func() time.Duration) error {
	var pauseEnd <-chan time.Time
	for {
		select {
		case <-pauseEnd:
			return nil
		case state := <-states:
			if state.err != nil {
				return state.err
			}
			pauseEnd = nil
			if state.isFree {
				pauseEnd = time.After(nextPause())
			}
		}
	}
}

// followKey reads a watch in a goroutine, because Watch.next has no timeout. stop closes the watch.
func followKey(watch *Watch) (states <-chan keyState, stop func()) {
	sent := make(chan keyState)
	go func() {
		defer close(sent)
		for state := (keyState{}); state.err == nil; {
			state = nextKeyState(watch)
			sent <- state
		}
	}()

	return sent, func() {
		watch.Close()
		for range sent {
		}
	}
}

// nextKeyState waits for a change, and skips to the last one that has arrived.
func nextKeyState(watch *Watch) (state keyState) {
	for hasChanged := false; !hasChanged || len(watch.position.events) > 0; {
		event, err := watch.next()
		if err != nil {
			return keyState{err: err}
		}
		if event.Kind != EventResolved {
			hasChanged, state.isFree = true, event.Kind != EventPut
		}
	}
	return state
}

// tryLock returns neither a lock nor an error if another client holds it.
func (c *Client) tryLock(ctx context.Context, o *options) (*Lock, error) {
	if ctx.Err() != nil {
		return nil, ended(ctx, nil).toError()
	}
	var random [16]byte
	rand.Read(random[:])
	l := &Lock{client: c, key: o.key, value: hex.AppendEncode(nil, random[:]), ttl: time.Duration(o.ttlS) * time.Second}

	// The write outlives the context for a moment. Otherwise the release could overtake it.
	shielded, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(releaseTimeMin, cancel) })()

	l.endsAt = time.Now().Add(l.ttl)
	written, err := l.write(shielded, c.sender.timeout, OpPut(l.key, l.value, TTL(l.ttl)), Absent(l.key))
	l.fence = written.Version
	if errors.Is(err, ErrConditionFailed) {
		return nil, nil
	}
	if err == nil && l.Held() && ctx.Err() == nil {
		return l, nil
	}

	if err == nil || errors.Is(err, ErrUnknownOutcome) {
		l.lose()
		l.release(ctx)
		err = newError(ErrUnavailable, "UNAVAILABLE", "the write of lock %q was not answered in time", l.key)
	}
	if ctx.Err() != nil {
		return nil, ended(ctx, &failure{reason: "TIMEOUT", message: strings.TrimPrefix(err.Error(), "quorate: ")}).toError()
	}
	return nil, err
}
