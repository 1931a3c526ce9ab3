// Runs a transaction. It takes no locks: what it has read becomes the conditions of one write. If one of them
// no longer holds, the function runs again.

package quorate

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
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

	// After so many conflicts, each run delays the writes of all that the last one has read.
	conflictsBeforeDelay = 2
	// A reader of busy ranges gives up after so many runs that a delay could not protect: its fifth run.
	unprotectedRunsMax = 3
)

// Transact runs a function and applies its changes together, as if no other write happened in between. It takes
// [Holding].
//
// If something changes that the function has read, it runs again, so it must have no other effects. Such a run
// can see values of different moments, and must not panic over them; its result is discarded. The transactions
// of one client that conflict on a key run again one at a time, the oldest first. At the deadline, Transact
// returns [ErrConflict].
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

	t := &transaction{ctx: ctx, deadline: deadline, client: c, lock: o.lock, place: c.sender.lines.newPlace()}
	t.began = time.Now()
	defer c.sender.lines.leave(t.place)
	for ctx.Err() == nil {
		if runsAgain, err := t.run(function); !runsAgain {
			return err
		}
	}
	return ended(ctx, nil).toError()
}

// transaction is one call of Transact, with all its runs.
type transaction struct {
	ctx      context.Context
	began    time.Time
	deadline time.Time
	client   *Client
	lock     *Lock
	place    *place

	firstEnded   time.Time // the end of the first run
	wasGivenTurn bool      // for the next run; the turn may have ended since
	conflicts    int
	unprotected  int // the runs that a delay could not protect
	lostRun      *Tx // that of the last conflict
}

// run calls the function and commits. If the function must run again, it waits until it may.
func (t *transaction) run(function func(*Tx) error) (runsAgain bool, err error) {
	if t.lock != nil {
		if err := t.lock.checkFor(t.client); err != nil {
			return false, err
		}
	}

	// First the place, or other writes would be delayed during the wait for it.
	s := t.client.sender
	place := s.places.join(t.began, t.firstEnded)
	leave := sync.OnceFunc(func() { s.places.leave(place) })
	defer leave()
	if f := s.places.wait(t.ctx, s.life, place, t.deadline); f != nil {
		return false, f.toError()
	}

	began := time.Now()
	tx := t.begin()
	tx.place = place
	// Also after a failed read or a panic.
	defer tx.endDelay()
	returned := tx.call(function)
	if tx.hasFailedRead || errors.Is(returned, ErrUnknownOutcome) {
		return false, cmp.Or(returned, tx.err)
	}
	returned = cmp.Or(returned, tx.err)

	var ahead *condition
	if returned != nil || len(tx.changes) == 0 {
		// An outdated value may also have caused the error of the function.
		err = tx.confirm(t.lock, returned == nil)
	} else {
		tx.endRangeDelay()
		ahead, err = t.maybeCommit(tx, time.Since(began))
	}
	took := time.Since(began)
	leave()
	if t.firstEnded.IsZero() {
		t.firstEnded = began.Add(took)
	}
	tx.endDelay()

	if ahead != nil {
		return t.awaitTurn(t.join(*ahead), took, conflict(ahead))
	}
	if lost, _ := errors.AsType[*Error](err); errors.Is(err, ErrConflict) {
		return t.waitAfter(lost, tx, took)
	}
	// The caller must not act on an error of the function that could not be confirmed.
	return false, cmp.Or(err, returned)
}

func (t *transaction) begin() *Tx {
	tx := &Tx{ctx: t.ctx, deadline: t.deadline, client: t.client, changes: map[string]change{}, bounds: map[string]bounds{}}
	tx.read.entries = map[string]Entry{}
	if t.conflicts >= conflictsBeforeDelay {
		tx.delayWrites(t.lostRun)
	}
	return tx
}

// maybeCommit commits, or returns a subject whose line the run must join instead. A run that was given a turn
// joins none, or two lines could pass it back and forth. Neither does one that has no time to wait.
func (t *transaction) maybeCommit(tx *Tx, took time.Duration) (ahead *condition, err error) {
	if t.wasGivenTurn || waitMax(took, time.Until(t.deadline)) <= 0 {
		return nil, tx.commit(t.lock)
	}

	subjects := tx.contested()
	var names []lineName
	for _, subject := range subjects {
		names = append(names, lineFor(t.client.keyspace, subject))
	}
	if index, hasLine := t.client.sender.lines.beginCommit(t.place, names); hasLine {
		return &subjects[index], nil
	}
	defer t.client.sender.lines.endCommit(names)
	return nil, tx.commit(t.lock)
}

// waitAfter takes a conflict, and waits for a turn or takes a pause.
func (t *transaction) waitAfter(lost *Error, tx *Tx, took time.Duration) (runsAgain bool, err error) {
	t.conflicts++
	t.lostRun = tx
	if lost.isBusyRange && tx.delay.failedToProtect(took) {
		t.unprotected++
	}
	if t.unprotected >= unprotectedRunsMax {
		const format = "other writes changed %s during the last of %d runs; to delay them, a transaction needs the " +
			"right to write it, and must take less than 250 ms; read at one timestamp instead"
		return false, newError(ErrConflict, "CONFLICT", format, lost.changed.subject(), t.conflicts)
	}

	if subject, needsLine := t.subjectAfter(lost, tx); !needsLine {
		t.wasGivenTurn = false
		t.client.sender.lines.leave(t.place)
	} else if turn := t.join(subject); turn != nil {
		return t.awaitTurn(turn, took, lost)
	}

	// A commit just before the deadline would have an unknown outcome.
	left := time.Until(t.deadline)
	// Only a commit makes other writes to its ranges wait.
	pause := pauseAfter(t.conflicts, took, left, len(tx.read.ranges) > 0 && !tx.isReadOnly, rand.Float64())
	if pause+min(2*took, requestTimeMin) >= left {
		return false, lost
	}
	t.client.sender.sleep(t.ctx, pause)
	return true, nil
}

// subjectAfter selects the line after a conflict. One change of a key that a crowd only reads makes all of them
// lose once. They do not disturb each other, so they need no line.
func (t *transaction) subjectAfter(lost *Error, tx *Tx) (subject condition, needsLine bool) {
	if lost.changed == nil {
		return condition{}, false
	}
	subject = tx.read.subjectOf(*lost.changed)
	isSame := func(other condition) bool { return lineFor("", other) == lineFor("", subject) }
	return subject, t.conflicts > 1 || slices.ContainsFunc(tx.contested(), isSame)
}

// join returns nil if the transaction has the turn at once. Otherwise the next run begins only with a turn.
func (t *transaction) join(subject condition) <-chan struct{} {
	t.wasGivenTurn = true
	return t.client.sender.lines.join(t.place, lineFor(t.client.keyspace, subject))
}

// awaitTurn returns the conflict if the turn does not come in time.
func (t *transaction) awaitTurn(turn <-chan struct{}, took time.Duration, lost error) (runsAgain bool, err error) {
	if turn == nil {
		return true, nil
	}
	select {
	case <-turn:
	case <-t.ctx.Done():
	case <-time.After(waitMax(took, time.Until(t.deadline))):
		return false, lost
	case <-t.client.sender.life.Done():
		return false, failureClosed.toError()
	}

	if t.ctx.Err() == context.DeadlineExceeded {
		return false, lost
	}
	return true, nil
}

// waitMax returns the longest wait in a line that leaves time for a run. The last run may have been much shorter
// than the next one, since it need not have committed.
func waitMax(took, left time.Duration) time.Duration {
	return left - min(max(2*took, min(attemptMin, left/2)), requestTimeMin)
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

// conflict takes the key or range that has changed, or nil if that is unknown.
func conflict(changed *condition) error {
	const format = "another write has changed %s; nothing was changed, retry"
	if changed == nil {
		return newError(ErrConflict, "CONFLICT", format, "a shard")
	}
	err := newError(ErrConflict, "CONFLICT", format, changed.subject())
	err.Key = changed.Key
	err.changed = changed
	return err
}
