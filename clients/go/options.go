// The options of calls.

package quorate

import (
	"cmp"
	"math"
	"time"
)

// Option changes one call. Each call names the options that it takes, and returns [ErrInvalid] for others.
type Option struct {
	name  string
	kind  optionKind
	apply func(*options)
	err   error
}

// optionKind is a set of options.
type optionKind uint

const (
	optionTTL optionKind = 1 << iota
	optionIfKey
	optionIfValue
	optionIf
	optionHolding
	optionWeakRead
	optionAfter
	optionLimit
	optionReverse
	optionKeysOnly
	optionCurrent
	optionWait
	optionBound
	optionCursor
	optionCluster
	optionPerShard

	optionsOfRead  = optionWeakRead | optionAfter
	optionsOfKey   = optionIfKey | optionIfValue
	optionsOfWrite = optionIf | optionHolding
	optionsOfScan  = optionsOfRead | optionLimit | optionReverse | optionKeysOnly | optionPerShard
)

type options struct {
	given      optionKind
	key        string // for conditions on the key of the call
	ttlS       uint32
	conditions []Condition
	lock       *Lock
	read       uint32
	freshness  *freshness
	limit      int
	wait       time.Duration
	bounds     bounds
	cursor     string
	cluster    []byte
}

func parseOptions(call, key string, allowed optionKind, list []Option) (*options, error) {
	o := &options{key: key, limit: math.MaxInt}
	for _, option := range list {
		switch {
		case option.kind&allowed == 0:
			return o, invalid("option", "%s does not take %s", call, cmp.Or(option.name, "the zero Option"))
		case option.err != nil:
			return o, option.err
		case option.kind&optionsOfRead != 0 && o.has(optionsOfRead):
			return o, invalid("option", "give only one of MaxStaleness, After, At and Follower")
		case option.kind == optionHolding && o.has(optionHolding):
			return o, invalid("option", "give Holding only once")
		}

		o.given |= option.kind
		if option.apply != nil {
			option.apply(o)
		}
	}
	return o, nil
}

func (o *options) has(kind optionKind) bool {
	return o.given&kind != 0
}

func newOption(name string, kind optionKind, apply func(*options)) Option {
	return Option{name: name, kind: kind, apply: apply}
}

// require makes the call fail unless the argument of the option is valid.
func (o Option) require(isValid bool, reason string) Option {
	if !isValid {
		o.err = invalid(o.name, "%s", reason)
	}
	return o
}

// TTL deletes the key after this time, rounded up to seconds. With Add, only a new counter gets it.
func TTL(ttl time.Duration) Option {
	seconds := (ttl-1)/time.Second + 1
	option := newOption("TTL", optionTTL, func(o *options) { o.ttlS = uint32(seconds) })
	return option.require(ttl > 0 && seconds <= math.MaxUint32, "must be greater than zero, and at most 136 years")
}

// AtLeast requires that the sum of an addition is at least this. Otherwise nothing is changed, and the error is
// [ErrOutOfBounds].
func AtLeast(sum int64) Option {
	return bound("AtLeast", bounds{atLeast: &sum})
}

// AtMost requires that the sum of an addition is at most this. Otherwise nothing is changed, and the error is
// [ErrOutOfBounds].
func AtMost(sum int64) Option {
	return bound("AtMost", bounds{atMost: &sum})
}

func bound(name string, limit bounds) Option {
	return newOption(name, optionBound, func(o *options) { o.bounds = o.bounds.tightened(limit) })
}

// IfVersion requires that the key of the call has this version. 0 means that it is absent.
func IfVersion(version uint64) Option {
	return ifKey("IfVersion", func(key string) Condition { return HasVersion(key, version) })
}

// IfValue requires that the key of the call exists and has this value.
func IfValue(value []byte) Option {
	option := ifKey("IfValue", func(key string) Condition { return HasValue(key, value) })
	// Renew takes no other condition.
	option.kind = optionIfValue
	return option
}

// IfAbsent requires that the key of the call does not exist.
func IfAbsent() Option {
	return ifKey("IfAbsent", Absent)
}

// IfPresent requires that the key of the call exists.
func IfPresent() Option {
	return ifKey("IfPresent", Present)
}

func ifKey(name string, conditionOn func(key string) Condition) Option {
	return newOption(name, optionIfKey, func(o *options) { o.conditions = append(o.conditions, conditionOn(o.key)) })
}

// If requires conditions on any keys.
func If(conditions ...Condition) Option {
	return newOption("If", optionIf, func(o *options) { o.conditions = append(o.conditions, conditions...) })
}

// Holding applies a write or a transaction only while the cluster still has the lock. Otherwise the call
// returns [ErrLockLost]. The lock must be in the same keyspace.
func Holding(lock *Lock) Option {
	option := newOption("Holding", optionHolding, func(o *options) { o.lock = lock })
	return option.require(lock != nil && lock.client != nil, "needs a lock from WithLock")
}

// MaxStaleness lets a replica answer that has every write that was acknowledged this long before.
func MaxStaleness(age time.Duration) Option {
	bound := &freshness{MaxStalenessMs: new(uint32(min(age.Milliseconds(), math.MaxUint32)))}
	option := newOption("MaxStaleness", optionWeakRead, func(o *options) { o.freshness = bound })
	return option.require(age >= 0, "must not be negative")
}

// After lets a replica answer a read that has every write up to this version. For a watch, it continues after
// the Version of an [EventResolved].
func After(version uint64) Option {
	return newOption("After", optionAfter, func(o *options) { o.freshness = &freshness{After: &version} })
}

// InCluster names the Cluster of the [EventResolved] after which a watch continues. If the client uses another
// cluster, as after a restore, the history is lost.
func InCluster(id string) Option {
	cluster, isValid := parseCluster(id)
	option := newOption("InCluster", optionCluster, func(o *options) { o.cluster = cluster })
	return option.require(isValid, "must have 32 hex digits")
}

// At reads all shards as they were at a version of the last ten minutes.
func At(version uint64) Option {
	return newOption("At", optionWeakRead, func(o *options) { o.freshness = &freshness{At: &version} })
}

// Follower lets any replica answer with what it has, of any age.
func Follower() Option {
	return newOption("Follower", optionWeakRead, func(o *options) { o.read = readFollower })
}

// Limit returns at most this many keys or versions. With 0, a scan returns none.
func Limit(count int) Option {
	option := newOption("Limit", optionLimit, func(o *options) { o.limit = count })
	return option.require(count >= 0, "must not be negative")
}

// Cursor continues with the Next of an earlier [Page] of the same range and direction; "" is the first page.
// The text may come from an untrusted user: it selects no key outside of the range.
func Cursor(next string) Option {
	return newOption("Cursor", optionCursor, func(o *options) { o.cursor = next })
}

// Reverse scans a range from its end to its start.
func Reverse() Option {
	return newOption("Reverse", optionReverse, nil)
}

// KeysOnly scans without values.
func KeysOnly() Option {
	return newOption("KeysOnly", optionKeysOnly, nil)
}

// PerShard lets a scan read each shard at its own moment. The scan can then see a part of a write to several
// shards, but only each single shard must be read within the history.
func PerShard() Option {
	return newOption("PerShard", optionPerShard, nil)
}

// Current begins a watch with the existing keys. Together with [After], it does so only if the history since
// then is lost.
func Current() Option {
	return newOption("Current", optionCurrent, nil)
}

// Wait limits the wait for a lock, but not the work under it. Below a second, there is at least one
// try, which can take Config.Timeout in an outage.
func Wait(limit time.Duration) Option {
	option := newOption("Wait", optionWait, func(o *options) { o.wait = limit })
	return option.require(limit >= 0, "must not be negative")
}
