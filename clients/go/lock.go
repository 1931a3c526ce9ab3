// Holds a lock: a key with a time to live, whose value is a random text that identifies the holder.

package quorate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"sync"
	"time"
)

const (
	lockTTLDefaultS = 10
	// After a change of the leader, a wrong clock can shorten a longer time to live.
	lockTTLMaxS = 600
	lockRetry   = 250 * time.Millisecond
	// The time for a release after the lock has ended, or when it may never have been taken.
	releaseTimeMin = time.Second
)

// Lock is one holding of a lock, from [Client.WithLock]. When it has ended, it never begins again.
type Lock struct {
	client *Client
	key    string
	value  []byte
	ttl    time.Duration
	fence  uint64
	cancel context.CancelCauseFunc // of the work under the lock

	mu sync.Mutex
	// endsAt counts from the first attempt of a write, because a retry can return the result of that attempt.
	endsAt time.Time
}

// WithLock takes a lock, runs a function, and releases the lock, also after a panic. It waits for the lock until
// the context ends, also through outages. It takes [Wait], and [TTL] for the time after which the lock of a
// failed process is free: 10 seconds by default, and at most 10 minutes.
//
// The lock is renewed until the function returns. If it is lost, the context of the function is canceled with
// the cause [ErrLockLost]. WithLock then returns that too, unless the function has an error of its own; its
// earlier writes stay. A paused process notices the loss too late, so give its writes the option [Holding].
func (c *Client) WithLock(
	ctx context.Context, key string, function func(ctx context.Context, lock *Lock) error, opts ...Option,
) (err error) {
	o, err := parseOptions("WithLock", key, optionTTL|optionWait, opts)
	if o.ttlS = cmp.Or(o.ttlS, lockTTLDefaultS); o.ttlS > lockTTLMaxS {
		err = invalid("TTL", "must be at most %d seconds for a lock", lockTTLMaxS)
	}
	if err = cmp.Or(c.err, checkKey(key), err); err != nil {
		return err
	}
	lock, err := c.acquire(ctx, o)
	if err != nil {
		return err
	}

	work, cancel := context.WithCancelCause(ctx)
	lock.cancel = cancel
	stopKeeping := lock.keep()
	defer func() {
		stopKeeping()
		cancel(nil)
		isInterrupted := errors.Is(err, context.Canceled) && !errors.Is(err, ErrUnknownOutcome)
		if wasHeld := lock.release(ctx); !wasHeld && (err == nil || isInterrupted) {
			err = lock.lose()
		}
	}()
	return function(work, lock)
}

// Fence returns a number that is higher for each later holder. Other systems can use it to refuse a former one.
func (l *Lock) Fence() uint64 {
	return l.fence
}

// Held reports whether the lock is still held, by the clocks of this machine.
func (l *Lock) Held() bool {
	return l.timeLeft() > 0
}

func (l *Lock) timeLeft() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.timeLeftLocked()
}

// The monotonic clock stops while the machine sleeps, and the wall clock can be set back. So both count.
func (l *Lock) timeLeftLocked() time.Duration {
	left := max(min(time.Until(l.endsAt), time.Until(l.endsAt.Round(0))), 0)
	if left == 0 {
		l.endsAt = time.Time{}
	}
	return left
}

// lose ends the holding, and returns the error that says so.
func (l *Lock) lose() error {
	l.mu.Lock()
	l.endsAt = time.Time{}
	l.mu.Unlock()

	err := newError(ErrLockLost, "LOCK_LOST", "lock %q has ended, and another client may hold it", l.key)
	if l.cancel != nil {
		l.cancel(ErrLockLost)
	}
	return err
}

func (l *Lock) condition() Condition {
	return HasValue(l.key, l.value)
}

func (l *Lock) checkFor(c *Client) error {
	if c.keyspace != l.client.keyspace {
		return invalid("Holding", "the lock must be in the same keyspace as the changed keys")
	}
	if !l.Held() {
		return l.lose()
	}
	return nil
}

// verify asks the cluster whether the lock is held.
func (l *Lock) verify(ctx context.Context) error {
	entry, err := l.client.Get(ctx, l.key)
	if errors.Is(err, ErrNotFound) || err == nil && !bytes.Equal(entry.Value, l.value) {
		return l.lose()
	}
	return err
}

// keep renews the lock and watches its end, until the returned function is called.
func (l *Lock) keep() (stop func()) {
	s := l.client.sender
	ctx, cancel := context.WithCancel(context.Background())

	var tasks sync.WaitGroup
	tasks.Go(func() {
		for s.sleep(ctx, l.timeLeft()-l.ttl/3*2) && l.Held() {
			if err := l.renew(ctx); err != nil && s.sleep(ctx, lockRetry) {
				s.log.Warn("lock not renewed", "key", l.key, "error", err)
			}
		}
	})
	tasks.Go(func() {
		// One timer would miss the sleep of the machine.
		for l.Held() && s.sleep(ctx, min(l.timeLeft(), lockRetry)) {
		}
		if ctx.Err() == nil {
			l.lose()
		}
	})

	return func() {
		cancel()
		tasks.Wait()
	}
}

func (l *Lock) renew(ctx context.Context) error {
	began := time.Now()
	_, err := l.write(ctx, l.timeLeft(), OpPut(l.key, l.value, TTL(l.ttl)), l.condition())
	if errors.Is(err, ErrConditionFailed) {
		return l.lose()
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil && l.timeLeftLocked() > 0 {
		l.endsAt = began.Add(l.ttl)
	}
	return err
}

// release tries to delete the key, which expires otherwise. It reports whether the lock was held until now.
func (l *Lock) release(ctx context.Context) bool {
	began, left := time.Now(), l.timeLeft()
	l.lose()

	limit := max(min(left, l.client.sender.timeout), releaseTimeMin)
	_, err := l.write(context.WithoutCancel(ctx), limit, OpDelete(l.key), l.condition())
	// A slow release can arrive after the key has expired. That is no loss.
	wasTakenAway := errors.Is(err, ErrConditionFailed) && time.Since(began) < left
	return left > 0 && !wasTakenAway
}

// write does not wait behind the other requests of the client.
func (l *Lock) write(ctx context.Context, limit time.Duration, op Op, condition Condition) (Written, error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	w, err := l.client.prepare([]Op{op}, []Condition{condition}, nil)
	if err != nil {
		return Written{}, err
	}
	w.method = methodLockWrite
	return w.send(ctx, w.sender.clock.newWrite())
}
