// Waits for a lock, and takes it.

package quorate

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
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

	// With Wait(0), the only try still needs time.
	first := wait
	if o.wait < requestTimeMin {
		first = ctx
	}
	lock, err := c.tryLock(first, o)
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
	defer watch.Close()

	// The holder may have released the lock before the watch was open.
	lock, err := c.tryLock(ctx, o)
	for lock == nil && err == nil {
		var event Event
		if event, err = watch.next(); event.Kind == EventDelete || event.Kind == EventReset {
			lock, err = c.tryLock(ctx, o)
		}
	}
	return lock, err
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
