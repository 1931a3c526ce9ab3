// Follows the changes of keys across calls and nodes. The reader of a watch does its work.

package quorate

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

const watchProgressMs = 5000

// Watch delivers each version of its keys once, and those of one key in their order. It outlasts failures of
// nodes. One goroutine at a time may read it.
type Watch struct {
	client   *Client
	keys     keyRange
	ctx      context.Context
	cancel   context.CancelCauseFunc
	position position
	pin      clusterPin
	call     *watchCall // nil between calls
	err      error      // what has ended the watch
}

// watchCall is a call to one node.
type watchCall struct {
	address string
	receive func() ([]byte, *failure)
	cancel  context.CancelFunc

	isAbandoned atomic.Bool // canceled because the client has moved to another cluster
}

var errWatchClosed = errors.New("the watch is closed")

// Watch follows the changes of keys until the context ends or the watch is closed. It returns when no later
// change can be missed, or with an error after Config.Timeout. It takes [Current], [After] and [InCluster].
func (c *Client) Watch(ctx context.Context, keys Range, opts ...Option) (*Watch, error) {
	o, err := parseOptions("Watch", "", optionCurrent|optionAfter|optionCluster, opts)
	if err = cmp.Or(c.err, keys.check(), err); err != nil {
		return nil, err
	}
	// A node ends such a call at once, which would look like a failure of the node.
	if keys.keys.isEmpty() {
		return nil, invalid("range", "its end must be after its start")
	}

	start := position{wantsCurrent: o.has(optionCurrent), newest: map[string]uint64{}, hasReceived: o.has(optionAfter)}
	if o.has(optionAfter) {
		// In the protocol, 0 means "from now on".
		if start.resolved = *o.freshness.After; start.resolved == 0 {
			return nil, invalid("After", "must be greater than zero; for all keys, use Current")
		}
	}

	w := &Watch{client: c, keys: keys.keys, position: start, pin: clusterPin{o.cluster}}
	w.ctx, w.cancel = context.WithCancelCause(ctx)
	if f := w.connect(); f != nil {
		w.Close()
		return nil, f.toError()
	}
	return w, nil
}

// Events returns the events. After a break, a later loop continues with the next one.
//
// After Close, the loop just ends. Otherwise its last element is an error, such as that of the context. It is
// [ErrHistoryLost] if a watch without [Current] has fallen more than ten minutes behind, or if another cluster
// has taken over the endpoints.
func (w *Watch) Events() iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			event, err := w.next()
			if err == errWatchClosed || !yield(event, err) || err != nil {
				return
			}
		}
	}
}

// Close ends the watch. Any goroutine may call it. It always returns nil.
func (w *Watch) Close() error {
	w.cancel(errWatchClosed)
	return nil
}

func (w *Watch) next() (Event, error) {
	for w.err == nil {
		switch {
		case w.ctx.Err() != nil:
			w.err = w.endOfContext()
		case len(w.position.events) > 0:
			event := w.position.events[0]
			w.position.events = w.position.events[1:]
			return event, nil
		case w.call == nil:
			w.recoverFrom(w.reconnect())
		default:
			w.recoverFrom(w.receive())
		}
	}

	w.Close()
	return Event{}, w.err
}

func (w *Watch) endOfContext() error {
	if context.Cause(w.ctx) == errWatchClosed {
		return errWatchClosed
	}
	end := ended(w.ctx, nil)
	// Its deadline is no sign of an outage.
	end.canRetry = false
	return end.toError()
}

func (w *Watch) receive() *failure {
	response, f := w.call.next()
	if f == nil {
		w.position.accept(response)
		return nil
	}

	if f.reason == "WRONG_CLUSTER" {
		f = otherClusterAt(w.call.address)
	}
	if w.call.isAbandoned.Load() {
		f = noAnswer(w.call.address, "the client has moved to another cluster")
	} else if f.canRetry && !f.staysAtNode && w.ctx.Err() == nil {
		w.client.sender.searcher.noteFailure(w.call.address, f, time.Now(), false)
		w.client.sender.routes.leave(w.call.address, nil)
	}
	w.call.cancel()
	w.call = nil

	// The call has the token with which it began. Only the refusal of a new call is final.
	if f.reason == "UNAUTHENTICATED" {
		return &failure{reason: f.reason, message: f.message, canRetry: true}
	}
	return f
}

func (w *Watch) recoverFrom(f *failure) {
	if f == nil || w.ctx.Err() != nil {
		return
	}
	if !f.canRetry && !w.position.maybeStartOver(f) {
		w.err = f.toError()
		return
	}

	// The watches of a failed node must not all return at the same moment.
	if w.client.sender.sleep(w.ctx, rand.N(backoffMax)) {
		w.client.sender.log.Warn("watch interrupted; reconnecting", "reason", f.reason, "message", f.message)
	}
}

// reconnect reports an outage that outlasts Config.Timeout. Each interruption has that time anew.
func (w *Watch) reconnect() *failure {
	s := w.client.sender
	f := w.connect()
	if f == nil {
		s.outageLog.end()
	} else if f.canRetry && w.ctx.Err() == nil {
		s.outageLog.report(s.log, f)
	}
	return f
}

func (w *Watch) connect() *failure {
	s := w.client.sender
	ctx, cancel := context.WithTimeout(w.ctx, s.timeout)
	defer cancel()

	return s.repeat(ctx, s.watches.newPermit(1), attemptFirst, false, func(attempt context.Context, address string) *failure {
		open := func(cluster []byte) *failure { return w.open(attempt, address, cluster) }
		f := w.pin.try(attempt, s, address, open)
		if f != nil && w.position.maybeStartOver(f) {
			f = w.pin.try(attempt, s, address, open)
		}
		return f
	}, nil)
}

// open begins a call, which outlives the attempt if it succeeds.
func (w *Watch) open(attempt context.Context, address string, cluster []byte) *failure {
	ctx, cancel := context.WithCancel(w.ctx)
	defer context.AfterFunc(attempt, cancel)()

	receive, f := w.client.sender.transport.watch(ctx, address, withCluster(w.request(), methodWatch, cluster))
	call := &watchCall{address: address, receive: receive, cancel: cancel}
	var first []watchResponse
	for f == nil && (len(first) == 0 || !w.position.isOpenedBy(first[len(first)-1])) {
		var response watchResponse
		response, f = call.next()
		first = append(first, response)
	}
	if f != nil {
		cancel()
		if attempt.Err() != nil && !f.isFromNode {
			return noAnswer(address, "the watch did not begin in time")
		}
		return f
	}

	go call.abandonAfterMove(ctx, w.client.sender, cluster)
	w.call = call
	w.position.beginCall(cluster)
	for _, response := range first {
		w.position.accept(response)
	}
	return nil
}

func (w *Watch) request() []byte {
	return encode(&watchRequest{
		Ranges:     []keyRange{w.keys},
		Keyspace:   w.client.keyspace,
		Current:    w.position.wantsCurrent && w.position.resolved == 0,
		After:      w.position.resolved,
		ProgressMs: watchProgressMs,
	})
}

func (c *watchCall) next() (response watchResponse, f *failure) {
	message, f := c.receive()
	if f == nil && decode(message, &response) != nil {
		f = noAnswer(c.address, errDamaged)
	}
	return response, f
}

// abandonAfterMove ends the call when the client has moved to another cluster. The former source of a promoted
// standby would keep it open, without any changes.
func (c *watchCall) abandonAfterMove(ctx context.Context, s *sender, cluster []byte) {
	for s.sleep(ctx, routeCheckInterval) {
		if s.routes.hasLeft(cluster) {
			c.isAbandoned.Store(true)
			c.cancel()
		}
	}
}
