// Asks all endpoints of a new client, for the rules of choice.go. A client with one endpoint asks none.

package quorate

import (
	"context"
	"sync"
	"time"
)

// The time for an answer doubles after each poll in which all endpoints were silent, at most so often.
const pollDoublingsMax = 2

// chooser runs one poll at a time for all requests, watches and locks of a client.
type chooser struct {
	transport transport
	routes    *routes
	life      context.Context
	tasks     sync.WaitGroup

	mu          sync.Mutex
	running     *pollRun
	silentPolls int
}

type pollRun struct {
	done    chan struct{}
	refusal *failure // set before done is closed
}

// close waits for the last poll. The life of the client has ended.
func (c *chooser) close() {
	// No poll starts after the mutex was free once.
	c.mu.Lock()
	run := c.running
	c.mu.Unlock()

	if run != nil {
		<-run.done
	}
	c.tasks.Wait()
}

// maybeChoose returns nil if a request may be sent. A standby answers it unless it needsSource. A poll waits at most
// waitMax after its first answer.
func (c *chooser) maybeChoose(ctx context.Context, needsSource bool, waitMax time.Duration) *failure {
	if c.routes.serves(needsSource) {
		return nil
	}
	run := c.current(waitMax)
	if run == nil {
		return failureClosed
	}

	select {
	case <-run.done:
	case <-ctx.Done():
		return notSent(c.routes.next(nil), "no answer in time")
	}
	if c.routes.serves(needsSource) {
		return nil
	}
	return run.refusal
}

// maybeLookForSource moves a client that has begun at a standby to its source, if that answers.
func (c *chooser) maybeLookForSource() {
	if c.routes.serves(false) {
		c.maybeChoose(c.life, true, pollWait)
	}
}

// current returns the poll that runs, or else a new one; nil after close.
func (c *chooser) current(waitMax time.Duration) *pollRun {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.running == nil && c.life.Err() == nil {
		run, limit := &pollRun{done: make(chan struct{})}, attemptFirst<<min(c.silentPolls, pollDoublingsMax)
		c.running = run
		go func() { c.finish(run, c.ask(limit, waitMax)) }()
	}
	return c.running
}

// ask probes all endpoints at once. The first one, which probably gets the requests, uses the connection for those.
func (c *chooser) ask(limit, waitMax time.Duration) poll {
	type reply struct {
		index  int
		result probeResult
	}
	ctx, cancel := context.WithTimeout(c.life, limit)
	defer cancel()

	p, replies := make(poll, len(c.routes.given)), make(chan reply)
	for index, address := range c.routes.given {
		p[index].address = address
		c.tasks.Go(func() {
			result := c.transport.probe(ctx, address, index == 0)
			if ctx.Err() == nil {
				select {
				case replies <- reply{index, result}:
					return
				case <-ctx.Done():
				}
			}
			result.keepConn(false)
		})
	}

	var firstAnswer time.Time
	var end <-chan time.Time
	for range p {
		select {
		case r := <-replies:
			p[r.index] = r.result
			if firstAnswer.IsZero() && r.result.status != nil {
				firstAnswer = time.Now()
			}
		case <-end:
			return p
		case <-ctx.Done():
			return p
		}
		if !firstAnswer.IsZero() {
			end = time.After(min(p.patience(c.routes.requiredCluster), waitMax) - time.Since(firstAnswer))
		}
	}
	return p
}

func (c *chooser) finish(run *pollRun, p poll) {
	chosen := p.choose(c.routes.requiredCluster)
	entry := p.entry(chosen.cluster)
	for _, r := range p {
		r.keepConn(r.address == entry.address)
	}

	run.refusal = chosen.refusal
	if chosen.certainty != choiceOpen {
		c.routes.choose(chosen.certainty, entry, p.answerOf(chosen.cluster))
	} else if run.refusal == nil {
		run.refusal = p.failure()
	}
	// A client at a standby must not try its luck.
	if run.refusal == nil && c.routes.serves(false) {
		run.refusal = notSent(p[0].address, "no endpoint reports its status")
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.silentPolls++; !p.isSilent() {
		c.silentPolls = 0
	}
	c.running = nil
	close(run.done)
}
