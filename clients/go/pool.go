// The connections and streams of a client. They belong to no caller, so no caller's context ends them.

package quorate

import (
	"bytes"
	"context"
	"math"
	"slices"
	"sync"
	"time"
)

const (
	// A full connection would block further calls silently. Proxies allow little more than this.
	callsPerConnMax = 100
	openingTimeMax  = 10 * time.Second
	// A connection whose caller is refused is replaced at this age, since it may need renewed certificates.
	refusedConnAge = 5 * time.Second
)

// use is what a connection carries. Watches would fill that of small requests, and large ones would delay it.
type use int

const (
	useSmall use = iota
	useLarge
	useWatches
	useLocks
	useUrgent // the runs of transactions that delay other writes
)

type pool struct {
	dialer     *dialer
	routes     *routes
	token      *tokenSource
	hasStreams bool

	life  context.Context
	stop  context.CancelFunc
	tasks sync.WaitGroup

	mu      sync.Mutex
	slots   []*slot
	streams map[string]*stream
}

// slot has a connection that is open or being opened.
type slot struct {
	address string
	use     use
	created time.Time

	// The pool's mutex guards these. The opening counts as a call.
	calls     int
	isRetired bool

	// Exactly one of conn and failure is set before ready is closed.
	ready   chan struct{}
	conn    *conn
	failure *failure
}

func newPool(c Config, d *dialer, r *routes, token *tokenSource) *pool {
	p := &pool{dialer: d, routes: r, token: token, hasStreams: !c.DisableStream, streams: map[string]*stream{}}
	p.life, p.stop = context.WithCancel(context.Background())
	return p
}

func (p *pool) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	messages, f := p.carry(ctx, address, m, request)
	p.noteRefusal(address, f)
	return messages, f
}

func (p *pool) noteRefusal(address string, f *failure) {
	if f != nil && f.reason == "UNAUTHENTICATED" {
		p.retire(func(s *slot) bool { return s.address == address && time.Since(s.created) > refusedConnAge })
	}
}

func (p *pool) carry(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	use := m.use
	if len(request) > smallBytesMax {
		use = useLarge
		if f := p.checkHealth(ctx, address); f != nil {
			return nil, f
		}
	} else if m.fitsStream && p.hasStreams {
		if result := p.stream(address).submit(ctx, m, request); !result.needsCall() {
			return [][]byte{result.message}, result.failure
		}
	}

	s, f := p.acquire(ctx, address, use)
	if f != nil {
		return nil, f
	}
	defer p.release(s)

	messages, f := s.conn.call(ctx, m, request)
	p.noteBreak(ctx, s, f)
	return messages, f
}

// checkHealth makes sure that a node answers. A paused one would take all the time of a large request.
func (p *pool) checkHealth(ctx context.Context, address string) *failure {
	ctx, cancel := context.WithTimeout(ctx, max(attemptFirst, timeLeft(ctx)/4))
	defer cancel()

	_, f := p.carry(ctx, address, methodHealth, nil)
	if f == nil || ctx.Err() == nil && !f.isConnLost {
		return nil
	}
	silence := notSent(address, "no answer in time")
	silence.isConnLost = f.isConnLost
	return silence
}

// noteBreak lets the next request check the node again. A proxy keeps its connection when its nodes have failed.
func (p *pool) noteBreak(ctx context.Context, s *slot, f *failure) {
	if f != nil && f.mayBeApplied && !f.isFromNode && !f.isUnimplemented && ctx.Err() == nil {
		p.retire(func(other *slot) bool { return other == s })
	}
}

func (p *pool) watch(ctx context.Context, address string, request []byte) (func() ([]byte, *failure), *failure) {
	s, f := p.acquire(ctx, address, useWatches)
	if f != nil {
		return nil, f
	}
	response, f := s.conn.start(ctx, methodWatch, bytes.NewReader(framed(request)), 0)
	if f != nil {
		p.release(s)
		return nil, f
	}

	context.AfterFunc(ctx, func() {
		response.Body.Close()
		p.release(s)
	})
	return func() ([]byte, *failure) {
		message, f := response.next()
		p.noteRefusal(address, f)
		return message, f
	}, nil
}

func (p *pool) maybeRereadToken() bool {
	return p.token.maybeReread()
}

func (p *pool) close() {
	// Under the mutex, so that no task starts afterward.
	p.mu.Lock()
	p.stop()
	slots := slices.Clone(p.slots)
	p.mu.Unlock()

	for _, s := range slots {
		<-s.ready
		s.close()
	}
	p.tasks.Wait()
}

// stream returns the stream to a node, which may not be open.
func (p *pool) stream(address string) *stream {
	token := p.token.current()
	p.mu.Lock()
	defer p.mu.Unlock()

	if known := p.streams[address]; known != nil && !known.needsReplacement() {
		if known.token != token {
			known.Close()
		}
		return known
	}
	ctx, cancel := context.WithCancel(p.life)
	created := newStream(address, token, cancel)
	p.streams[address] = created
	if ctx.Err() == nil {
		p.tasks.Go(func() { created.end(p.runStream(ctx, created)) })
	}
	return created
}

func (p *pool) runStream(ctx context.Context, stream *stream) *failure {
	s, f := p.acquire(ctx, stream.address, useSmall)
	if f != nil {
		return f
	}
	defer p.release(s)
	return stream.run(ctx, s.conn)
}

// acquire returns an open connection with room for one call, which the caller must make and release.
func (p *pool) acquire(ctx context.Context, address string, use use) (*slot, *failure) {
	// The connections that a node has ended are found only here.
	for began := time.Now(); ; {
		s := p.reserve(address, use)
		if s == nil {
			return nil, failureClosed
		}
		f := s.wait(ctx)
		if f == nil && s.conn.http.Reserve() == nil {
			return s, nil
		}

		p.release(s)
		if f != nil {
			return nil, f
		}
		p.retire(func(other *slot) bool { return other == s })
		if !s.created.Before(began) {
			return nil, notSent(address, "the server takes no further call on a new connection")
		}
	}
}

// reserve returns nil after close.
func (p *pool) reserve(address string, use use) *slot {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.life.Err() != nil {
		return nil
	}
	for _, s := range p.slots {
		if s.address == address && s.use == use && !s.isRetired && s.calls < callsPerConnMax {
			s.calls++
			return s
		}
	}

	s := &slot{address: address, use: use, created: time.Now(), calls: 2, ready: make(chan struct{})}
	p.slots = append(p.slots, s)
	p.tasks.Go(func() {
		s.conn, s.failure = p.open(address, use)
		// This also forgets the connections to nodes that have left.
		p.retire(func(other *slot) bool {
			return other == s && s.failure != nil || other.calls == 0 && other.conn.http.Err() != nil
		})
		close(s.ready)
		p.release(s)
	})
	return s
}

func (p *pool) open(address string, use use) (*conn, *failure) {
	ctx, cancel := context.WithTimeout(p.life, openingTimeMax)
	defer cancel()

	c, result := p.connect(ctx, address, use)
	if c == nil {
		return nil, result.failure
	}
	p.routes.learn(address, result.status)
	return c, nil
}

// connect returns a connection when a node has answered on it. So a wrong port, or a proxy without a node, makes
// no write uncertain.
func (p *pool) connect(ctx context.Context, address string, use use) (*conn, probeResult) {
	resolved, err := resolve(ctx, address)
	if err != nil {
		return nil, probeResult{address: address, failure: notSent(address, err)}
	}
	c, err := p.openAny(ctx, address, resolved, use)
	if err != nil {
		return nil, probeResult{address: address, failure: notSent(address, err)}
	}

	messages, f := c.call(ctx, methodStatus, p.statusRequest(address))
	if f != nil && !f.isFromNode {
		c.http.Close()
		return nil, probeResult{address: address, failure: notSent("connect", f.message)}
	}
	return c, statusResult(address, messages, f)
}

// openAny returns a connection to the first server that answers at the IP addresses of a name.
func (p *pool) openAny(ctx context.Context, address string, resolved []string, use use) (*conn, error) {
	timeout := pingTimeout
	if use == useLarge {
		timeout = pingTimeoutLarge
	}

	return openFirst(ctx, resolved, func(ctx context.Context, resolved string) (*conn, error) {
		socket, err := p.dialer.dial(ctx, address, resolved)
		if err != nil {
			return nil, err
		}
		return newConn(ctx, socket, address, p.token, timeout)
	})
}

func (p *pool) statusRequest(address string) []byte {
	return withCluster(nil, methodStatus, p.routes.clusterAt(address))
}

func statusResult(address string, messages [][]byte, f *failure) probeResult {
	status := new(statusResponse)
	if f == nil && decode(messages[0], status) != nil {
		f = noAnswer(address, errDamaged)
	}
	if f != nil {
		return probeResult{address: address, failure: f}
	}
	return probeResult{address: address, status: status}
}

func (p *pool) probe(ctx context.Context, address string, isShared bool) probeResult {
	if isShared || p.hasSmallConn(address) {
		messages, f := p.carry(ctx, address, methodStatus, p.statusRequest(address))
		return statusResult(address, messages, f)
	}

	c, result := p.connect(ctx, address, useSmall)
	if c != nil {
		result.settle = func(isKept bool) {
			if !isKept || !p.adopt(c) {
				c.http.Close()
			}
		}
	}
	return result
}

func (p *pool) hasSmallConn(address string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return slices.ContainsFunc(p.slots, func(s *slot) bool {
		return s.address == address && s.use == useSmall && !s.isRetired && s.isOpen() && s.conn.http.Err() == nil
	})
}

// adopt returns false after close.
func (p *pool) adopt(c *conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.life.Err() != nil {
		return false
	}
	s := &slot{address: c.address, use: useSmall, created: time.Now(), ready: make(chan struct{}), conn: c}
	close(s.ready)
	// In front, since an earlier opening may still wait for this node.
	p.slots = slices.Insert(p.slots, 0, s)
	return true
}

func (p *pool) quietTime(address string) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()

	quiet := time.Duration(math.MaxInt64)
	for _, s := range p.slots {
		if s.address == address && s.isOpen() {
			quiet = min(quiet, s.conn.socket.quietTime())
		}
	}
	return quiet
}

func (p *pool) release(s *slot) {
	p.mu.Lock()
	defer p.mu.Unlock()

	s.calls--
	if s.isRetired {
		p.removeRetired()
	}
}

// retire lets the selected connections end with their last call.
func (p *pool) retire(isSelected func(*slot) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, s := range p.slots {
		s.isRetired = s.isRetired || isSelected(s)
	}
	p.removeRetired()
}

func (p *pool) removeRetired() {
	p.slots = slices.DeleteFunc(p.slots, func(s *slot) bool {
		isUnused := s.isRetired && s.calls == 0
		if isUnused {
			s.close()
		}
		return isUnused
	})
}

func (s *slot) wait(ctx context.Context) *failure {
	select {
	case <-s.ready:
	case <-ctx.Done():
	}
	if ctx.Err() != nil {
		return notSent(s.address, "no connection in time")
	}
	return s.failure
}

func (s *slot) isOpen() bool {
	select {
	case <-s.ready:
		return s.conn != nil
	default:
		return false
	}
}

func (s *slot) close() {
	if s.conn != nil {
		s.conn.http.Close()
	}
}
