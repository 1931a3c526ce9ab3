// Ends one run of a transaction: with a write, or with a check of its reads.

package quorate

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"
)

func (tx *Tx) commit(lock *Lock) error {
	ctx, cancel := tx.requestContext()
	defer cancel()

	var ops []Op
	for _, key := range tx.changedKeys() {
		ops = append(ops, tx.changes[key].op(key))
	}
	limits := tx.boundConditions()
	w, err := tx.client.prepare(ops, slices.Concat(tx.read.conditions(), tx.counterConditions(), limits), lock)
	if err != nil {
		return err
	}
	w.readChecks = len(w.conditions) - len(limits)
	pending := pendingWrite{id: w.sender.clock.newID(w.sender.places.beginCommit(tx.place)), load: &tx.place.load}
	_, err = tx.settle(ctx, func(ctx context.Context) (Written, error) { return w.send(ctx, pending) })
	return err
}

// changedKeys returns the order of the operations. The keys are sorted, so that competing transactions begin in
// the same shard and one of them succeeds. But writes do not wait for each other over a first key that they only
// add to, so such a key comes first.
func (tx *Tx) changedKeys() []string {
	keys := slices.Sorted(maps.Keys(tx.changes))
	if first, exists := tx.firstUnreadAddition(); exists {
		others := slices.DeleteFunc(keys, func(key string) bool { return key == first })
		return slices.Insert(others, 0, first)
	}
	return keys
}

func (tx *Tx) firstUnreadAddition() (key string, exists bool) {
	for _, key := range tx.added {
		if tx.changes[key].kind == changeAdd && !tx.read.has(key) {
			return key, true
		}
	}
	return "", false
}

// counterConditions fail if the time of a counter that was read has ended. It keeps its version until its deletion,
// but the addition would begin at 0, and a bound sees that 0.
func (tx *Tx) counterConditions() (conditions []Condition) {
	for _, key := range tx.added {
		added, stored := tx.changes[key], tx.read.entries[key]
		number, err := strconv.ParseInt(string(stored.Value), 10, 64)
		switch {
		case added.kind != changeAdd || added.ttlS == 0 || stored.TTL == 0 || err != nil:
		case number > 0:
			conditions = append(conditions, Condition{message: condition{Key: key, AtLeast: &number}})
		case number < 0:
			conditions = append(conditions, Condition{message: condition{Key: key, AtMost: &number}})
		}
	}
	return conditions
}

// deleteEnded deletes a counter whose time has ended, or the next run would read it again. After a failure, that run
// has the same conflict.
func (tx *Tx) deleteEnded(ctx context.Context, key string) {
	tx.client.Write(ctx, []Op{OpDelete(key)}, If(HasVersion(key, tx.read.entries[key].Version)))
}

func (tx *Tx) boundConditions() (conditions []Condition) {
	for _, key := range slices.Sorted(maps.Keys(tx.bounds)) {
		for _, bound := range tx.bounds[key].conditions(key) {
			conditions = append(conditions, Condition{message: bound})
		}
	}
	return conditions
}

// contested returns the subjects that the run has read and changes. Only there can it beat the head of a line.
func (tx *Tx) contested() []condition {
	var subjects []condition
	for _, key := range slices.Sorted(maps.Keys(tx.changes)) {
		if tx.read.has(key) {
			subjects = append(subjects, tx.read.subjectOf(condition{Key: key}))
		}
	}
	return subjects
}

// settle sends the commit, also for Resolve.
func (tx *Tx) settle(ctx context.Context, send func(context.Context) (Written, error)) (Written, error) {
	written, err := send(ctx)
	if err == nil {
		written.Numbers = tx.inKeyOrder(written.Numbers)
		return written, nil
	}

	// The amount may come from an outdated read, whose shard the write has not reached. Only a linearizable read
	// shows that the reads were still current when the bound failed.
	if errors.Is(err, ErrOutOfBounds) {
		return Written{}, cmp.Or(tx.compareWith(ctx, nil), err)
	}
	if lost, _ := errors.AsType[*Error](err); errors.Is(err, ErrConflict) && lost.changed.isBound() {
		tx.deleteEnded(ctx, lost.Key)
		return Written{}, conflict(&condition{Key: lost.Key})
	}
	if unknown, _ := errors.AsType[*Error](err); errors.Is(err, ErrUnknownOutcome) {
		sendAgain := unknown.resolve
		unknown.resolve = func(ctx context.Context) (Written, error) { return tx.settle(ctx, sendAgain) }
	}
	return Written{}, err
}

// inKeyOrder sorts the sums of a commit by their keys. Callers of Resolve do not know which key came first.
func (tx *Tx) inKeyOrder(sums []int64) []int64 {
	first, exists := tx.firstUnreadAddition()
	if !exists {
		return sums
	}
	index := 0
	for _, key := range tx.added {
		if key < first && tx.changes[key].kind == changeAdd {
			index++
		}
	}
	return slices.Concat(sums[1:index+1], sums[:1], sums[index+1:])
}

// confirm checks a run that changes nothing. If it has succeeded, its lock must still be held.
func (tx *Tx) confirm(lock *Lock, hasSucceeded bool) error {
	ctx, cancel := tx.requestContext()
	defer cancel()

	if err := tx.validate(ctx); err != nil || lock == nil || !hasSucceeded {
		return err
	}
	return lock.verify(ctx)
}

// validate checks that all reads were current together. One consistent snapshot needs no check.
func (tx *Tx) validate(ctx context.Context) error {
	tx.isReadOnly = true
	if tx.read.snapshots.count <= 1 {
		return nil
	}

	asked := slices.Sorted(slices.Values(tx.read.asked))
	current, _, err := tx.client.snapshot(ctx, asked, &options{})
	if err != nil {
		return err
	}
	if err := tx.read.compare(asked, current); err != nil {
		return err
	}

	err = tx.checkParts(ctx)
	if refusal, ok := errors.AsType[*Error](err); ok && refusal.field == methodCheckRanges.newCall {
		// One timestamp shows each write whole, but its order of writes depends on the clocks.
		return tx.compareWith(ctx, &freshness{At: &tx.read.snapshots.newest})
	}
	return err
}

// checkParts returns a conflict if a write may have changed a page since it was read.
func (tx *Tx) checkParts(ctx context.Context) error {
	for parts := range slices.Chunk(tx.read.partsToCheck(), keysMax) {
		request := &checkRangesRequest{Ranges: parts, Keyspace: tx.client.keyspace}
		isComplete := func(r *checkRangesResponse) bool { return int(r.Index) < len(parts) }
		responses, err := read(ctx, tx.client, methodCheckRanges, request, nil, isComplete)
		if err != nil {
			return err
		}

		if responses[0].Changed {
			scanned := tx.read.subjectOf(condition{Key: parts[responses[0].Index].Range.Start})
			lost := conflict(&scanned).(*Error)
			lost.isBusyRange = true
			return lost
		}
	}
	return nil
}

// compareWith returns a conflict if the reads differ from those of a moment, or with nil from linearizable ones.
func (tx *Tx) compareWith(ctx context.Context, moment *freshness) error {
	current, err := tx.readAgain(ctx, moment)
	// All shards were idle for so long that the next write has ended the history of that timestamp.
	if errors.Is(err, ErrHistoryLost) {
		return conflict(nil)
	}
	if err != nil {
		return err
	}
	return tx.read.compare(tx.read.namedKeys(), current)
}

// readAgain returns the existing keys among all that was read. It ends early in a range with more keys than before.
func (tx *Tx) readAgain(ctx context.Context, moment *freshness) (map[string]Entry, error) {
	o := &options{given: optionKeysOnly | optionPerShard, freshness: moment}
	current, _, err := tx.client.snapshot(ctx, slices.DeleteFunc(tx.read.namedKeys(), tx.read.isCovered), o)
	if err != nil {
		return nil, err
	}

	for _, keys := range tx.read.ranges {
		o.limit = tx.read.countIn(keys) + 1
		entries, _, err := readOrdered(ctx, tx.client.newScan(keys, o))
		if err != nil {
			return nil, err
		}
		for _, entry := range entries {
			current[entry.Key] = entry
		}
	}
	return current, nil
}
