// Runs a transaction. It takes no locks: what it has read becomes the conditions of one write. If one of them
// no longer holds, the function runs again.

package quorate

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	pauseFirst    = 5 * time.Millisecond
	pauseQuickMax = 50 * time.Millisecond
	pauseMax      = 2 * time.Second
	// Dozens of clients must fit into the pauses of a run that has scanned, after a few conflicts.
	growthAfterScan = 8
	// A pause takes the same share of the remaining time as that has of this time.
	hurryScale = 40 * time.Second
	// A transaction with a scan is starving if it has run this often, and has less than this time left.
	starvingRuns = 8
	starvingLeft = 3 * time.Second
)

// Transact runs a function and applies its changes together, as if no other write happened in between. It takes
// [Holding].
//
// If something changes that the function has read, it runs again, so it must have no other effects. Such a run
// can see values of different moments, and must not panic over them; its result is discarded. At the deadline,
// Transact returns [ErrConflict].
//
// If the function returns an error or panics, nothing is changed, and the caller gets that error or panic. But
// if its reads cannot be checked, as in an outage, the caller gets the error of that check.
func (c *Client) Transact(ctx context.Context, function func(tx *Tx) error, opts ...Option) error {
	o, err := parseOptions("Transact", "", optionHolding, opts)
	if err = cmp.Or(c.err, err); err != nil {
		return err
	}
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		deadline = time.Now().Add(c.sender.timeout)
	}

	for runs := 1; ; runs++ {
		if ctx.Err() != nil {
			return ended(ctx, nil).toError()
		}
		began := time.Now()
		tx := &Tx{ctx: ctx, deadline: deadline, client: c, changes: map[string]change{}}
		tx.read.entries = map[string]Entry{}
		isOutdated, err := tx.run(function, o.lock)
		if !isOutdated {
			return err
		}

		// A commit just before the deadline would have an unknown outcome.
		took, left := time.Since(began), time.Until(deadline)
		pause := pauseAfter(runs, took, left, len(tx.read.ranges) > 0, rand.Float64())
		if pause+min(2*took, requestTimeMin) >= left {
			return err
		}
		c.sender.sleep(ctx, pause)
	}
}

// run calls the function and commits.
func (tx *Tx) run(function func(*Tx) error, lock *Lock) (isOutdated bool, err error) {
	if lock != nil {
		if err := lock.checkFor(tx.client); err != nil {
			return false, err
		}
	}
	returned := tx.call(function)
	if tx.hasFailedRead || errors.Is(returned, ErrUnknownOutcome) {
		return false, cmp.Or(returned, tx.err)
	}
	returned = cmp.Or(returned, tx.err)

	ctx, cancel := tx.requestContext()
	defer cancel()
	if returned == nil && len(tx.changes) > 0 {
		err = tx.commit(ctx, lock)
		return errors.Is(err, ErrConflict), err
	}

	// An outdated value may also have caused the error of the function.
	if err = tx.validate(ctx); errors.Is(err, ErrConflict) {
		return true, err
	} else if err != nil {
		// The caller must not act on an error that could not be confirmed.
		return false, err
	}
	if returned == nil && lock != nil {
		return false, lock.verify(ctx)
	}
	return false, returned
}

func (tx *Tx) call(function func(*Tx) error) error {
	tx.isRunning = true
	defer func() { tx.isRunning = false }()
	return function(tx)
}

func (tx *Tx) commit(ctx context.Context, lock *Lock) error {
	// Sorted, so that competing transactions begin in the same shard and one of them succeeds.
	var ops []Op
	for _, key := range slices.Sorted(maps.Keys(tx.changes)) {
		ops = append(ops, tx.changes[key].op(key))
	}

	w, err := tx.client.prepare(ops, tx.read.conditions(), lock)
	if err != nil {
		return err
	}
	w.isCommit = true
	_, err = w.send(ctx, w.sender.clock.newWrite())
	return err
}

// validate reads everything again. One consistent snapshot needs no check.
func (tx *Tx) validate(ctx context.Context) error {
	if tx.read.snapshots.count <= 1 {
		return nil
	}

	current, err := tx.readAgain(ctx)
	// All shards were idle for so long that the next write has ended the history of that timestamp.
	if errors.Is(err, ErrHistoryLost) {
		return conflict("a shard")
	}
	if err != nil {
		return err
	}
	return tx.read.compare(current)
}

// readAgain returns the existing keys among all that was read. It ends early in a range with more keys than before.
func (tx *Tx) readAgain(ctx context.Context) (map[string]Entry, error) {
	// A read of keys is atomic, but a scan reads each shard at another moment unless it has a timestamp.
	o := &options{given: optionKeysOnly}
	if len(tx.read.ranges) > 0 {
		o.freshness = &freshness{At: &tx.read.snapshots.newest}
	}
	current, _, err := tx.client.snapshot(ctx, slices.DeleteFunc(tx.read.namedKeys(), tx.read.isCovered), o)
	if err != nil {
		return nil, err
	}

	for _, keys := range tx.read.ranges {
		o.limit = tx.read.countIn(keys) + 1
		entries, err := readOrdered(ctx, tx.client.newScan(keys, o))
		if err != nil {
			return nil, err
		}
		for _, entry := range entries {
			current[entry.Key] = entry
		}
	}
	return current, nil
}

// pauseAfter returns the pause after a conflict.
//
// Runs that fail delay the one that succeeds, most of all with a range. So pauses are multiples of a run. They
// shrink toward the deadline: the transactions that have waited longest then try most often.
func pauseAfter(runs int, took, left time.Duration, hasScanned bool, jitter float64) time.Duration {
	// A run that begins during the commit of the winner waits for it, and is then ahead of its next run.
	if hasScanned && runs >= starvingRuns && left < starvingLeft {
		return time.Millisecond + scaled(min(took, pauseQuickMax), jitter)
	}

	factor := float64(runs)
	if hasScanned {
		factor = math.Pow(growthAfterScan, float64(min(runs-1, 10)))
	}
	long := min(float64(took)*factor, float64(pauseMax), float64(left)*float64(left)/float64(hurryScale))
	return max(time.Duration(long*(1-jitter/2)), doubled(pauseFirst, pauseQuickMax, runs, jitter))
}

func conflict(subject string) error {
	return newError(ErrConflict, "CONFLICT", "another write has changed %s; nothing was changed, retry", subject)
}
