// Package quorate is the client of Quorate, a sharded and strongly consistent key-value store. It has keys,
// scans, transactions, watches and locks over all shards, and no dependencies.
//
// Create one [Client] with [New], and share it among all goroutines. It repeats each request at other nodes
// until the deadline of the context, or else for Config.Timeout. A write is applied at most once.
//
// Reads are linearizable, unless they get one of the read options: [MaxStaleness], [After], [At] or [Follower].
// The conditions of a write are [IfVersion], [IfValue], [IfAbsent], [IfPresent], [If] and [Holding].
// An addition can also have the bounds [AtLeast] and [AtMost].
//
// Test errors with [errors.Is]. Only [ErrUnknownOutcome] means that a write may have been applied.
package quorate

import (
	"cmp"
	"context"
	"math"
	"os"
	"regexp"
	"time"
)

// Client reads and writes keys. It is safe for concurrent use. It keeps no slice that it is given, and the
// slices that it returns belong to the caller.
type Client struct {
	sender   *sender
	keyspace string
	err      error // for an invalid keyspace
	isUrgent bool  // only within a run of a transaction that delays other writes
}

// Entry is a key with its value.
type Entry struct {
	// Key has 1 to 2,048 bytes, which need not be text.
	Key string
	// Value has up to 1 MiB.
	Value []byte
	// Version is the timestamp of the write. It rises with each change of the key.
	Version uint64
	// TTL is the time to live with which the value was stored, or 0.
	TTL time.Duration
}

func newEntry(key string, value []byte, version uint64, ttlS uint32) Entry {
	// In most messages, an empty value is left out.
	if value == nil {
		value = []byte{}
	}
	return Entry{Key: key, Value: value, Version: version, TTL: time.Duration(ttlS) * time.Second}
}

// TimedEntry is the result of [Client.GetTimed]. The time is not in [Entry], so that two reads of an unchanged
// key give equal entries.
type TimedEntry struct {
	Entry
	// TTLLeft is the rest of TTL when the node answered, or 0 without a TTL. It is an estimate: a key can still
	// exist at 0, for example after a change of the leader.
	TTLLeft time.Duration
}

func newTimedEntry(key string, found *versioned) TimedEntry {
	entry := newEntry(key, found.Value, found.Version, found.TTLS)
	return TimedEntry{Entry: entry, TTLLeft: time.Duration(found.TTLLeftMs) * time.Millisecond}
}

// New checks the configuration and creates a client, which connects at its first request.
func New(config Config) (*Client, error) {
	return newClient(config.withDefaults(os.Getenv))
}

// NewWithoutEnvironment is like [New], but ignores variables such as QUORATE_TLS_DIR. Use it for a second cluster.
func NewWithoutEnvironment(config Config) (*Client, error) {
	return newClient(config.withDefaults(func(string) string { return "" }))
}

func newClient(config Config) (*Client, error) {
	routes, routesErr := config.routes()
	dialer, dialerErr := newDialer(config)
	token, tokenErr := newTokenSource(config)
	if err := cmp.Or(config.check(), routesErr, dialerErr, tokenErr); err != nil {
		return nil, err
	}

	s := newSender(newPool(config, dialer, routes, token), routes, config.Timeout, config.Logger)
	s.goDirect(config.Direct, func(address string, cluster []byte) linkTransport {
		return newPool(config, dialer, newRoutes([]string{address}, cluster), token)
	})
	return &Client{sender: s}, nil
}

// Close ends all connections, requests and watches, also those of its keyspaces. Locks that are still held end
// with their time to live. For a client from [Client.Keyspace], it does nothing. It always returns nil.
func (c *Client) Close() error {
	if c.keyspace == "" && c.err == nil {
		c.sender.close()
	}
	return nil
}

var keyspacePattern = regexp.MustCompile(`^[a-z0-9._-]{1,64}$`)

// Keyspace returns a client for the keys of a keyspace from `quorate keyspace create`. It shares the connections.
func (c *Client) Keyspace(name string) *Client {
	within := &Client{sender: c.sender, keyspace: name}
	// In the protocol, an empty name would mean all keys of the cluster.
	if !keyspacePattern.MatchString(name) {
		within.err = invalid("keyspace", "its name must have 1 to 64 of a-z, 0-9, dot, underscore and dash")
	}
	return within
}

// Get reads a key, and returns [ErrNotFound] if it is absent. It takes a read option.
func (c *Client) Get(ctx context.Context, key string, opts ...Option) (Entry, error) {
	found, err := c.get(ctx, "Get", key, opts)
	return found.Entry, err
}

// GetTimed is like [Client.Get], and also returns what is left of the time to live.
func (c *Client) GetTimed(ctx context.Context, key string, opts ...Option) (TimedEntry, error) {
	return c.get(ctx, "GetTimed", key, opts)
}

func (c *Client) get(ctx context.Context, call, key string, opts []Option) (TimedEntry, error) {
	o, err := parseOptions(call, "", optionsOfRead, opts)
	if err = cmp.Or(c.err, checkKey(key), err); err != nil {
		return TimedEntry{}, err
	}

	message := &getRequest{Key: key, Read: o.read, Keyspace: c.keyspace, Freshness: o.freshness}
	get := request{method: c.method(methodGet), body: encode(message), isFollowerRead: isFollowerRead(message)}
	if !o.has(optionsOfRead) && !c.isUrgent {
		get.target = target{keyspace: c.keyspace, key: key, isRead: true}
	}
	responses, f := send(ctx, c.sender, get, func(r *getResponse) bool { return r.Answered != nil })
	if f != nil {
		return TimedEntry{}, f.toError()
	}

	response := responses[0]
	c.sender.direct.observe(get.target, response.Answered)
	c.sender.clock.observe(response.Answered)
	if response.Found == nil {
		return TimedEntry{}, notFound(key)
	}
	return newTimedEntry(key, response.Found), nil
}

// GetMany reads up to 1,000 keys at one moment, and returns those that exist. It takes a read option; with
// another one than [At], each shard is read at its own moment.
func (c *Client) GetMany(ctx context.Context, keys []string, opts ...Option) (map[string]Entry, error) {
	o, err := parseOptions("GetMany", "", optionsOfRead, opts)
	if err = cmp.Or(c.err, err); err != nil {
		return nil, err
	}
	found, _, err := c.snapshot(ctx, keys, o)
	return found, err
}

// GetManyTimed is like [Client.GetMany], and also returns what is left of each time to live.
func (c *Client) GetManyTimed(ctx context.Context, keys []string, opts ...Option) (map[string]TimedEntry, error) {
	o, err := parseOptions("GetManyTimed", "", optionsOfRead, opts)
	if err = cmp.Or(c.err, err); err != nil {
		return nil, err
	}
	found, _, err := readSnapshot(ctx, c, keys, o, newTimedEntry)
	return found, err
}

// snapshot also returns the highest timestamp of the shards of the keys.
func (c *Client) snapshot(ctx context.Context, keys []string, o *options) (map[string]Entry, uint64, error) {
	return readSnapshot(ctx, c, keys, o, func(key string, found *versioned) Entry { return newTimedEntry(key, found).Entry })
}

func readSnapshot[E any](
	ctx context.Context, c *Client, keys []string, o *options, entryOf func(string, *versioned) E,
) (map[string]E, uint64, error) {
	found := map[string]E{}
	if err := checkKeys(keys); err != nil || len(keys) == 0 {
		return found, 0, err
	}

	message := &batchGetRequest{Keys: keys, Read: o.read, Keyspace: c.keyspace, Freshness: o.freshness}
	isComplete := func(r *batchGetResponse) bool { return len(r.Items) == len(keys) }
	responses, err := read(ctx, c, methodBatchGet, message, nil, isComplete)
	if err != nil {
		return nil, 0, err
	}

	var asOf uint64
	for _, answer := range responses[0].Answered {
		c.sender.clock.observe(&answer)
		asOf = max(asOf, answer.AsOf)
	}
	for i, item := range responses[0].Items {
		if item.Found != nil {
			found[keys[i]] = entryOf(keys[i], item.Found)
		}
	}
	return found, asOf, nil
}

// History has the recent versions of a key.
type History struct {
	// Versions are of the kinds EventPut and EventDelete, the newest first.
	Versions []Event
	// Since is the timestamp from which Versions is complete.
	Since uint64
}

// History reads the versions of a key that the cluster still has, usually those of ten minutes. It takes [Limit].
func (c *Client) History(ctx context.Context, key string, opts ...Option) (History, error) {
	o, err := parseOptions("History", "", optionLimit, opts)
	if o.limit == 0 {
		err = invalid("Limit", "must be greater than zero for History")
	}
	if err = cmp.Or(c.err, checkKey(key), err); err != nil {
		return History{}, err
	}

	var history History
	var pin clusterPin
	message := &keyHistoryRequest{Key: key, Keyspace: c.keyspace}
	for {
		message.Limit = uint32(min(o.limit-len(history.Versions), math.MaxInt32))
		pages, err := read[keyHistoryResponse](ctx, c, methodKeyHistory, message, &pin, nil)
		if err != nil {
			return History{}, err
		}

		for _, version := range pages[0].Versions {
			history.Versions = append(history.Versions, eventOf(version))
		}
		history.Since = pages[0].Since
		message.Below = pages[0].ResumeBelow
		if message.Below == 0 || len(history.Versions) >= o.limit {
			return history, nil
		}
	}
}

func isFollowerRead(message any) bool {
	switch m := message.(type) {
	case *getRequest:
		return m.Read == readFollower
	case *batchGetRequest:
		return m.Read == readFollower
	case *scanRequest:
		return m.Read == readFollower
	}
	return false
}

func read[R any](
	ctx context.Context, c *Client, m *method, message any, pin *clusterPin, isComplete func(*R) bool,
) ([]R, error) {
	r := request{method: c.method(m), body: encode(message), pin: pin, isFollowerRead: isFollowerRead(message)}
	responses, f := send(ctx, c.sender, r, isComplete)
	if f != nil {
		return nil, f.toError()
	}
	return responses, nil
}

func (c *Client) method(m *method) *method {
	if c.isUrgent {
		return m.apart(useUrgent)
	}
	return m
}
