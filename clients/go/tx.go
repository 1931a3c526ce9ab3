// The reads and changes in one run of a transaction.

package quorate

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"time"
)

// A request that begins just before Config.Timeout still gets this time, or its outcome would often be unknown.
const requestTimeMin = time.Second

// Tx reads and changes keys in one run of the function of [Client.Transact]. It belongs to one goroutine, and
// ends with that function. Reads see its own changes, which have the Version 0.
//
// After any error of a method except [ErrNotFound], the transaction changes nothing, and Transact returns an
// error. So the results of Put, Delete and Add need no check.
type Tx struct {
	ctx      context.Context
	deadline time.Time
	client   *Client
	read     readSet
	changes  map[string]change
	added    []string          // the keys whose first change was an addition, in that order
	bounds   map[string]bounds // of the stored numbers; they stay after a put or a delete
	delay    delay
	place    *runPlace

	isRunning     bool
	err           error // the first one
	hasFailedRead bool
	isReadOnly    bool // it has ended without a write
}

type changeKind int

const (
	changeAdd changeKind = iota // the zero change adds nothing
	changePut
	changeDelete
)

type change struct {
	kind   changeKind
	amount int64
	value  []byte
	ttlS   uint32
}

func (c change) op(key string) Op {
	switch c.kind {
	case changeAdd:
		return Op{message: addMessage(key, c.amount, c.ttlS)}
	case changePut:
		return Op{message: putMessage(key, c.value, c.ttlS)}
	default:
		return OpDelete(key)
	}
}

// Get reads a key, and returns [ErrNotFound] if it is absent.
func (tx *Tx) Get(key string) (Entry, error) {
	found, err := tx.GetMany([]string{key})
	if err == nil && len(found) == 0 {
		err = notFound(key)
	}
	return found[key], err
}

// GetMany reads keys with one request, and returns those that exist.
func (tx *Tx) GetMany(keys []string) (map[string]Entry, error) {
	if err := tx.check(checkKeys(keys)); err != nil {
		return nil, err
	}

	isKnown := func(key string) bool { return tx.read.has(key) || tx.changes[key].kind != changeAdd }
	if unread := slices.DeleteFunc(slices.Clone(keys), isKnown); len(unread) > 0 {
		if err := tx.readKeys(unread); err != nil {
			tx.hasFailedRead = true
			return nil, tx.check(err)
		}
	}

	found := map[string]Entry{}
	for _, key := range keys {
		if entry, exists := tx.entry(key); exists {
			found[key] = entry
		}
	}
	return found, tx.err
}

// Scan reads the keys of a range. It takes [Limit] and [Reverse].
//
// If another write adds, changes or deletes a key in the range, the function runs again. A scan with a limit
// depends on the range only up to its last key. A transaction can read up to 1,000 keys and 16 separate ranges,
// and cannot scan a hash keyspace.
func (tx *Tx) Scan(keys Range, opts ...Option) ([]Entry, error) {
	o, err := parseOptions("Tx.Scan", "", optionLimit|optionReverse, opts)
	if err = tx.check(cmp.Or(keys.check(), err)); err != nil {
		return nil, err
	}

	for {
		gap := tx.read.gap(keys.keys, o.has(optionReverse))
		entries := tx.entriesBefore(gap, keys.keys, o)
		if gap == nil || len(entries) == o.limit || tx.err != nil {
			return entries, tx.err
		}

		next := &options{given: o.given, limit: min(o.limit-len(entries), tx.read.roomIn(*gap))}
		if err := tx.readRange(*gap, next); err != nil {
			tx.hasFailedRead = true
			return nil, tx.check(err)
		}
	}
}

// Put stores a value. It takes [TTL], and otherwise removes the time to live of the key.
func (tx *Tx) Put(key string, value []byte, opts ...Option) error {
	o, err := parseOptions("Tx.Put", "", optionTTL, opts)
	return tx.set(key, change{kind: changePut, value: bytes.Clone(value), ttlS: o.ttlS}, cmp.Or(checkValue(value), err))
}

// Delete deletes a key, which may be absent.
func (tx *Tx) Delete(key string) error {
	return tx.set(key, change{kind: changeDelete}, nil)
}

// Add adds to a number, as [Client.Add] does. It does not read the key, and so causes no conflict.
//
// It takes [AtLeast] and [AtMost], which limit the number after this addition. They are checked at the commit,
// so [ErrOutOfBounds] comes from Transact. Only after its own Put or Delete of the key does Add know the result.
//
// It also takes [TTL], which only a new counter gets. So a later addition to the same key does not change it.
func (tx *Tx) Add(key string, amount int64, opts ...Option) error {
	o, err := parseOptions("Tx.Add", "", optionTTL|optionBound, opts)
	if err = tx.check(cmp.Or(err, checkKey(key))); err != nil {
		return err
	}
	if tx.changes[key].kind == changeAdd {
		return tx.check(tx.addToStored(key, amount, o))
	}
	return tx.check(tx.addToOwn(key, amount, o))
}

func (tx *Tx) addToStored(key string, amount int64, o *options) error {
	earlier, isChanged := tx.changes[key]
	total, sumErr := checkedSum(key, earlier.amount, amount)
	stored, boundsErr := o.bounds.beforeAdding(total)
	if err := cmp.Or(sumErr, boundsErr); err != nil {
		return err
	}

	ttlS := earlier.ttlS
	if !isChanged {
		ttlS = o.ttlS
		tx.added = append(tx.added, key)
	}
	tx.changes[key] = change{kind: changeAdd, amount: total, ttlS: ttlS}
	if stored != (bounds{}) {
		tx.bounds[key] = tx.bounds[key].tightened(stored)
	}
	return nil
}

// addToOwn adds to a key that the function has put or deleted.
func (tx *Tx) addToOwn(key string, amount int64, o *options) error {
	own := tx.changes[key]
	exists := own.kind == changePut
	before, boundsErr := o.bounds.beforeAdding(amount)
	value, sumErr := sum(key, own.value, exists, amount)
	if err := cmp.Or(boundsErr, before.check(key, own.value, exists), sumErr); err != nil {
		return err
	}

	ttlS := own.ttlS
	if !exists {
		ttlS = o.ttlS
	}
	tx.changes[key] = change{kind: changePut, value: value, ttlS: ttlS}
	return nil
}

func (tx *Tx) set(key string, next change, err error) error {
	if err = tx.check(cmp.Or(checkKey(key), err)); err == nil {
		tx.changes[key] = next
	}
	return err
}

func (tx *Tx) call(function func(*Tx) error) error {
	tx.isRunning = true
	defer func() { tx.isRunning = false }()
	return function(tx)
}

// check records an error, and returns the first one.
func (tx *Tx) check(err error) error {
	if !tx.isRunning {
		return invalid("transaction", "its function has already returned")
	}
	tx.err = cmp.Or(tx.err, err)
	return tx.err
}

func (tx *Tx) requestContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(tx.ctx, max(time.Until(tx.deadline), requestTimeMin))
}

func (tx *Tx) readKeys(keys []string) error {
	ctx, cancel := tx.requestContext()
	defer cancel()

	found, asOf, err := tx.client.snapshot(ctx, keys, &options{})
	if err != nil {
		return err
	}
	tx.read.addKeys(keys, found, asOf)
	return nil
}

func (tx *Tx) readRange(keys keyRange, o *options) error {
	ctx, cancel := tx.requestContext()
	defer cancel()

	// The commit checks the range, so the shards need no common moment.
	s := tx.client.newScan(keys, o)
	s.isPerShard = true
	entries, parts, err := readOrdered(ctx, s)
	if err != nil {
		return err
	}

	// At its limit, the scan has covered the range only up to its last key.
	covered := keys
	if len(entries) >= o.limit {
		if last := entries[len(entries)-1].Key; o.has(optionReverse) {
			covered.Start = last
		} else {
			covered.End = after(last)
		}
	}
	tx.read.addParts(keys, covered, parts)
	return tx.read.addRange(covered, entries)
}

// readOrdered also returns what each page has covered.
func readOrdered(ctx context.Context, s *scan) (entries []Entry, parts []readRange, err error) {
	for !s.isComplete() {
		passed := []keyRange{*s.rest.Range}
		page, err := s.nextPage(ctx)
		if err != nil {
			return nil, nil, err
		}
		if s.isUnordered {
			return nil, nil, invalid("range", "a transaction cannot scan a hash keyspace; read single keys")
		}
		entries = append(entries, page...)

		if !s.isAtEnd() {
			passed = passed[0].without(*s.rest.Range)
		}
		for _, keys := range passed {
			parts = append(parts, readRange{&keys, s.asOf})
		}
	}
	return entries, parts, nil
}

// entriesBefore returns the first keys that a scan passes before it reaches a gap, which may be nil.
func (tx *Tx) entriesBefore(gap *keyRange, within keyRange, o *options) []Entry {
	keys := slices.AppendSeq(tx.read.namedKeys(), maps.Keys(tx.changes))
	slices.Sort(keys)
	isReached := func(key string) bool { return gap == nil || key < gap.Start }
	if o.has(optionReverse) {
		slices.Reverse(keys)
		isReached = func(key string) bool { return gap == nil || gap.End != "" && key >= gap.End }
	}

	var entries []Entry
	for _, key := range slices.Compact(keys) {
		if len(entries) == o.limit || !within.contains(key) || !isReached(key) {
			continue
		}
		if entry, exists := tx.entry(key); exists {
			entries = append(entries, entry)
		}
	}
	return entries
}

// entry returns a key that needs no further read, as the function sees it.
func (tx *Tx) entry(key string) (entry Entry, exists bool) {
	stored := tx.read.entries[key]
	change, isChanged := tx.changes[key]
	switch {
	case !isChanged:
		stored.Value = bytes.Clone(stored.Value)
		return stored, stored.Version != 0
	case change.kind == changeAdd:
		value, err := sum(key, stored.Value, stored.Version != 0, change.amount)
		if stored.Version == 0 {
			return newEntry(key, value, 0, change.ttlS), tx.check(err) == nil
		}
		return Entry{Key: key, Value: value, TTL: stored.TTL}, tx.check(err) == nil
	default:
		return newEntry(key, bytes.Clone(change.value), 0, change.ttlS), change.kind == changePut
	}
}

// sum adds as a node does.
func sum(key string, value []byte, exists bool, amount int64) ([]byte, error) {
	number, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil && exists {
		return nil, noSum(key, "its value is not a whole number of 64 bits")
	}
	number, err = checkedSum(key, number, amount)
	return strconv.AppendInt(nil, number, 10), err
}

func checkedSum(key string, number, amount int64) (int64, error) {
	if (number+amount > number) != (amount > 0) {
		return 0, noSum(key, "the sum would not fit into 64 bits")
	}
	return number + amount, nil
}

func noSum(key, reason string) error {
	return newError(ErrInvalid, "NO_SUM", "nothing can be added to key %q: %s; nothing was changed", key, reason)
}
