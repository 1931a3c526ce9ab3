// Writes keys.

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
	writeBytesMax = 4 << 20
	// More than the encoding of 1,000 conditions and 1,000 operations adds.
	framingBytesMax = 64 << 10
	// The keys in one write of a range deletion. More would delay the other requests of the shard.
	deletionStepKeys = 1000
)

// Written is the result of a write.
type Written struct {
	// Version is that of all changes, or 0 if nothing was changed.
	Version uint64
	// Deleted counts the existing keys that were deleted.
	Deleted int
	// Numbers are the results of all additions, in their order.
	Numbers []int64
}

// Put stores a value and returns its version. It takes [TTL] and conditions.
func (c *Client) Put(ctx context.Context, key string, value []byte, opts ...Option) (uint64, error) {
	o, err := parseOptions("Put", key, optionsOfWrite|optionsOfKey|optionTTL, opts)
	err = cmp.Or(checkKey(key), checkValue(value), err)
	written, err := c.write(ctx, o, Op{message: putMessage(key, value, o.ttlS), err: err})
	return written.Version, err
}

// Delete deletes a key and reports whether it existed. It takes conditions.
func (c *Client) Delete(ctx context.Context, key string, opts ...Option) (bool, error) {
	o, err := parseOptions("Delete", key, optionsOfWrite|optionsOfKey, opts)
	if err != nil {
		return false, err
	}
	written, err := c.write(ctx, o, OpDelete(key))
	return written.Deleted > 0, err
}

// Add adds to a number in decimal text, and returns the sum. An absent key counts as 0. It takes [TTL],
// [AtLeast], [AtMost] and conditions.
func (c *Client) Add(ctx context.Context, key string, amount int64, opts ...Option) (int64, error) {
	o, err := parseOptions("Add", key, optionsOfWrite|optionsOfKey|optionTTL|optionBound, opts)
	written, err := c.write(ctx, o, addition(key, amount, o, err))
	if err != nil {
		return 0, err
	}
	return written.Numbers[0], nil
}

// Renew begins the time to live of a key again, and reports whether the key exists. It keeps the value, and never
// creates a key. It takes [TTL]; the default is the stored one, and a key without one then stays as it is.
// With [IfValue], such as the name of an owner, a key with another value counts as absent.
//
// It is a transaction, which gives the key a new version, and has the errors of [Client.Transact].
// It reads, sends and stores the whole value again, so keep that small.
func (c *Client) Renew(ctx context.Context, key string, opts ...Option) (bool, error) {
	o, err := parseOptions("Renew", key, optionTTL|optionIfValue, opts)
	for _, required := range o.conditions {
		err = cmp.Or(err, required.check())
	}
	if err != nil {
		return false, err
	}

	err = c.Transact(ctx, func(tx *Tx) error {
		entry, err := tx.Get(key)
		if err != nil {
			return err
		}
		for _, required := range o.conditions {
			if !bytes.Equal(entry.Value, required.message.Value) {
				return ErrNotFound
			}
		}
		if entry.TTL == 0 && o.ttlS == 0 {
			return nil
		}
		return tx.Put(key, entry.Value, TTL(cmp.Or(time.Duration(o.ttlS)*time.Second, entry.TTL)))
	})
	if errors.Is(err, ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// Write applies 1 to 1,000 operations together, at most one for each key and with up to 4 MiB in all.
// It takes [If] and [Holding]. If many writes change one key, put its operation first.
func (c *Client) Write(ctx context.Context, ops []Op, opts ...Option) (Written, error) {
	o, err := parseOptions("Write", "", optionsOfWrite, opts)
	if err != nil {
		return Written{}, err
	}
	return c.write(ctx, o, ops...)
}

func (c *Client) write(ctx context.Context, o *options, ops ...Op) (Written, error) {
	w, err := c.prepare(ops, o.conditions, o.lock)
	if err != nil {
		return Written{}, err
	}
	return w.send(ctx, c.sender.clock.newWrite())
}

// preparedWrite can be sent again at any time, since it shares no memory with the caller.
type preparedWrite struct {
	sender     *sender
	method     *method
	body       []byte
	target     target
	operations int
	conditions []condition // that of the lock first, and those of bounds last
	additions  int
	lock       *Lock
	readChecks int // so many of the first conditions say that a transaction has read current values
}

func (c *Client) prepare(ops []Op, conditions []Condition, lock *Lock) (*preparedWrite, error) {
	w := &preparedWrite{sender: c.sender, method: c.method(methodWrite), operations: len(ops), lock: lock}
	err := c.err
	if lock != nil {
		err = cmp.Or(err, lock.checkFor(c))
		w.conditions = append(w.conditions, lock.condition().message)
	}
	for _, condition := range conditions {
		err = cmp.Or(err, condition.check())
		w.conditions = append(w.conditions, condition.message)
	}

	message := &writeRequest{Keyspace: c.keyspace}
	for _, op := range ops {
		err = cmp.Or(err, op.check())
		message.Operations = append(message.Operations, op.message)
		if key, isAddition := op.addedKey(); isAddition {
			w.additions++
			w.conditions = append(w.conditions, op.bounds.conditions(key)...)
		}
	}
	message.Conditions = w.conditions
	if len(ops) == 0 || len(ops) > keysMax {
		err = invalid("write", "must change 1 to %d keys, not %d", keysMax, len(ops))
	}
	if err != nil {
		return nil, err
	}

	// A node does not read a message that is far too large, so its refusal would have no details.
	if w.body = encode(message); len(w.body) > writeBytesMax+framingBytesMax {
		return nil, invalid("write", "its keys and values must have at most %d bytes", writeBytesMax)
	}
	// The leader of the first key coordinates a write to several shards.
	w.target = target{keyspace: c.keyspace, key: ops[0].key()}
	return w, nil
}

func (w *preparedWrite) send(ctx context.Context, pending pendingWrite) (Written, error) {
	write := request{method: w.method, body: w.body, keys: w.operations + len(w.conditions), write: &pending}
	// Locks and urgent runs have connections of their own. The link of a large write would seem silent.
	if w.method == methodWrite && len(w.body) <= smallBytesMax-idsBytes && !pending.isUncertain {
		write.target = w.target
	}
	responses, f := send(ctx, w.sender, write, w.isAnswer)
	if f != nil {
		pending.load = nil
		resolve := func(ctx context.Context) (Written, error) { return w.send(ctx, pending) }
		return Written{}, pending.toError(f, resolve)
	}

	response := responses[0]
	w.sender.clock.observe(&response.Answered)
	w.sender.direct.observe(write.target, &response.Answered)
	if response.Done == nil {
		return Written{}, w.refusal(response.ConditionFailed)
	}
	pending.noteLoad(response.WaitedUs > uint64(commitWaitGoal.Microseconds()))
	return Written{response.Done.Version, int(response.Done.Deleted), response.Done.Numbers}, nil
}

func (w *preparedWrite) isAnswer(response *writeResponse) bool {
	if response.Done != nil {
		return len(response.Done.Numbers) == w.additions
	}
	return response.ConditionFailed != nil && response.ConditionFailed.Condition < uint32(len(w.conditions))
}

func (w *preparedWrite) refusal(failed *writeResponseConditionFailed) error {
	condition := w.conditions[failed.Condition]
	if w.lock != nil && failed.Condition == 0 {
		return w.lock.lose()
	}
	if int(failed.Condition) < w.readChecks {
		return conflict(&condition)
	}
	if condition.isBound() {
		return outOfBounds(condition.Key, failed.Actual)
	}

	err := newError(ErrConditionFailed, "CONDITION_FAILED", "%s is not as expected; nothing was changed", condition.subject())
	err.Key = condition.Key
	err.Version = failed.Actual
	return err
}

// DeleteRange deletes keys in writes of up to 1,000, and returns their number. Only [All] deletes every key; an
// empty prefix is refused. If it fails after some deletions, the error is [ErrUnknownOutcome], and Resolve
// continues. It takes no option yet.
func (c *Client) DeleteRange(ctx context.Context, keys Range, opts ...Option) (int, error) {
	_, err := parseOptions("DeleteRange", "", 0, opts)
	if err = cmp.Or(c.err, keys.check(), err); err != nil {
		return 0, err
	}
	if keys.keys == (keyRange{}) && !keys.isExplicit {
		return 0, invalid("range", "it contains every key; to delete them all, use All")
	}

	first := deleteRangeRequest{Range: &keys.keys, Limit: deletionStepKeys, Keyspace: c.keyspace}
	deletion := rangeDeletion{sender: c.sender, rest: first}
	written, err := deletion.finish(ctx)
	return written.Deleted, err
}

// rangeDeletion is shared by all calls of Resolve, so that no part of the range is deleted twice.
type rangeDeletion struct {
	mu      sync.Mutex
	sender  *sender
	rest    deleteRangeRequest
	step    pendingWrite
	deleted int
	isDone  bool
}

func (d *rangeDeletion) finish(ctx context.Context) (Written, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	isComplete := func(r *deleteRangeResponse) bool { return r.Answered != nil }
	for !d.isDone {
		if !d.step.isUncertain {
			d.step = d.sender.clock.newWrite()
		}
		step := request{method: methodDeleteRange, body: encode(&d.rest), keys: deletionStepKeys, write: &d.step}
		responses, f := send(ctx, d.sender, step, isComplete)
		if f != nil {
			return Written{Deleted: d.deleted}, d.toError(f)
		}

		d.sender.clock.observe(responses[0].Answered)
		d.step = pendingWrite{}
		d.deleted += int(responses[0].Deleted)
		d.rest.ResumeKey = responses[0].ResumeKey
		d.isDone = d.rest.ResumeKey == ""
	}
	return Written{Deleted: d.deleted}, nil
}

func (d *rangeDeletion) toError(last *failure) error {
	if err := d.step.toError(last, d.finish); d.deleted == 0 || errors.Is(err, ErrUnknownOutcome) {
		return err
	}

	// Any other error would promise that nothing was changed.
	const format = "only %d keys of the range were deleted; call Resolve to continue (%s)"
	err := newError(ErrUnknownOutcome, "UNKNOWN_OUTCOME", format, d.deleted, last.message)
	err.resolve = d.finish
	return err.matching(last.contextError)
}
