// Finds a node that answers after one has gone silent. Silent nodes come in groups, as after the loss of a zone,
// and an attempt at each of them would use up the time of a request or a lock.

package quorate

import (
	"context"
	"strings"
	"sync"
	"time"
)

const (
	// A node that has sent nothing for this time during an attempt is silent.
	silenceMin = time.Second
	// For this time after a timeout, a node must answer a probe before it gets requests.
	doubtTime = 10 * time.Second
)

// searcher runs one search at a time for all requests, watches and locks of a client.
//
// It keeps no list of silent nodes, which would be wrong when they return or when more of them fail. It knows
// which nodes have answered since.
type searcher struct {
	transport transport
	routes    *routes
	life      context.Context

	mu         sync.Mutex
	running    *search
	timedOutAt time.Time
	silentAt   time.Time
	answers    map[string]probeAnswer // since silentAt
	// The most useful failure of a probe since the last answer of a node.
	refusal *failure
}

type probeAnswer struct {
	at   time.Time
	rank rank
}

// search is one run of probes.
type search struct {
	first string
	// The time in which only the first address is probed, and any answer from there ends the search.
	headStart time.Duration

	done chan struct{}
	best probeResult // set before done is closed
}

func newSearcher(life context.Context, t transport, r *routes) *searcher {
	return &searcher{transport: t, routes: r, life: life, answers: map[string]probeAnswer{}}
}

// close waits for the last search. The life of the client has ended.
func (s *searcher) close() {
	s.mu.Lock()
	run := s.running
	s.mu.Unlock()

	if run != nil {
		<-run.done
	}
}

// noteFailure takes the failure of an attempt, and reports whether its node is silent. That starts a search.
func (s *searcher) noteFailure(address string, f *failure, began time.Time, hasTimedOut bool) bool {
	isSilent := s.isSilence(address, f, began)
	if !isSilent && !hasTimedOut {
		return false
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	s.timedOutAt = time.Now()
	// The other attempts at a silent node fail later, and need no further search.
	if isSilent && !began.Before(s.silentAt) {
		s.silentAt = s.timedOutAt
		clear(s.answers)
		if address == s.routes.next(nil) {
			s.maybeStart(address, 0)
		}
	}
	return isSilent
}

// noteAnswer forgets what earlier probes have seen.
func (s *searcher) noteAnswer() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refusal = nil
}

// explain adds what the probes have seen, such as a wrong certificate, to a failure that no node has explained.
func (s *searcher) explain(f *failure) *failure {
	s.mu.Lock()
	defer s.mu.Unlock()

	if f == nil || f.isFromNode || s.refusal == nil {
		return f
	}
	if _, cause, _ := strings.Cut(s.refusal.message, ": "); strings.Contains(f.message, cause) {
		return f
	}
	explained := *f
	explained.message += "; " + s.refusal.message
	return &explained
}

// isSilence is false for a slow link, on which parts of an answer arrive.
func (s *searcher) isSilence(address string, f *failure, began time.Time) bool {
	if f.isFromNode {
		return false
	}
	return f.isConnLost || time.Since(began) >= silenceMin && s.transport.quietTime(address) >= silenceMin
}

// confirm returns the address for an attempt: the proposed one, or the result of a search if that one is in doubt.
// The context has a deadline.
func (s *searcher) confirm(ctx context.Context, address string) (string, *failure) {
	run := s.check(address)
	if run == nil {
		return address, nil
	}

	// A write that is sent just before its deadline would have an unknown outcome.
	needed := min(attemptMin, timeLeft(ctx)/2)
	if !run.wait(ctx) || timeLeft(ctx) < needed {
		return address, notSent(address, "no answer in time")
	}
	if run.best.rank > rankRefused {
		return run.best.address, nil
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isInDoubt(address) {
		return address, notSent(address, "no answer in time")
	}
	return address, nil
}

// hasFoundReady reports whether a node was ready after the last silence.
func (s *searcher) hasFoundReady(address string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.answers[address].rank == rankReady
}

// check returns the search to wait for, or nil if the address is not in doubt.
func (s *searcher) check(address string) *search {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.isInDoubt(address) {
		return nil
	}
	// A timeout alone may come from overload, which further connections would increase.
	headStart := attemptFirst
	if time.Since(s.silentAt) < doubtTime {
		headStart = probeInterval
	}
	s.maybeStart(address, headStart)
	return s.running
}

// isInDoubt needs the mutex.
func (s *searcher) isInDoubt(address string) bool {
	isRecent := func(at time.Time) bool { return !at.IsZero() && time.Since(at) < doubtTime }
	return (s.running != nil || isRecent(s.timedOutAt)) && !isRecent(s.answers[address].at)
}

// maybeStart needs the mutex.
func (s *searcher) maybeStart(first string, headStart time.Duration) {
	if s.running != nil || s.life.Err() != nil {
		return
	}
	run := &search{first: first, headStart: headStart, done: make(chan struct{})}
	s.running = run
	go s.run(run)
}

func (s *searcher) run(run *search) {
	ctx, cancel := context.WithTimeout(s.life, searchTimeMax(len(s.routes.all())))
	p := &prober{searcher: s, ctx: ctx, cluster: s.routes.likelyCluster(), results: make(chan probeResult)}

	p.launch(run.first, true)
	if !p.endsWithin(run.headStart) {
		p.probeOthers(run.first)
	}
	cancel()
	s.noteRefusals(p)
	p.settle()

	// At a node of another cluster, the next attempt decides whether the client follows it.
	if run.best = p.best; run.best.rank > rankOtherCluster {
		s.moveTo(run.best)
	}
	s.finish(run, p)
}

// noteRefusals keeps the most useful failure of a search that has found no node of the cluster.
func (s *searcher) noteRefusals(p *prober) {
	if p.best.rank > rankOtherCluster {
		s.noteAnswer()
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, result := range p.received {
		if result.rank == rankRefused {
			s.refusal = moreUsefulRefusal(s.refusal, result.failure)
		}
	}
}

// searchTimeMax gives the last probe the time of any other opening.
func searchTimeMax(addresses int) time.Duration {
	return openingTimeMax + probeInterval*time.Duration(addresses/probesAtOnce)
}

func (s *searcher) moveTo(found probeResult) {
	s.routes.moveTo(found.address)
	s.routes.learn(found.address, found.status)
}

func (s *searcher) finish(run *search, p *prober) {
	s.mu.Lock()
	defer s.mu.Unlock()

	now := time.Now()
	if p.hasWidened {
		s.timedOutAt = now
		s.silentAt = now
	}
	for _, result := range p.received {
		if result.rank > rankSilent {
			s.answers[result.address] = probeAnswer{now, result.rank}
		}
	}
	s.running = nil
	close(run.done)
}

// wait returns false if the context has ended first.
func (run *search) wait(ctx context.Context) bool {
	select {
	case <-run.done:
		return true
	case <-ctx.Done():
		return false
	}
}

// abandonIfSilent ends a long attempt when its node is silent and another one is ready. The pings of its
// connection can wait behind a large request, and would take longer than its deadline.
func (s *searcher) abandonIfSilent(ctx context.Context, address string, quietMax time.Duration, abandon context.CancelFunc) {
	began := time.Now()
	isQuiet := func() bool { return min(time.Since(began), s.transport.quietTime(address)) >= quietMax }
	for !isQuiet() {
		select {
		case <-time.After(probeInterval):
		case <-ctx.Done():
			return
		}
	}

	s.noteFailure(address, &failure{isConnLost: true}, began, true)
	// If the search is slow too, the request itself has filled the link.
	ctx, cancel := context.WithTimeout(ctx, silenceMin)
	defer cancel()
	if run := s.check(address); run != nil && run.wait(ctx) && run.best.rank == rankReady && isQuiet() {
		abandon()
	}
}
