// Sends the probes of one search, and collects their results.

package quorate

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"
)

// prober belongs to the goroutine of its search.
type prober struct {
	searcher *searcher
	ctx      context.Context
	cluster  []byte
	results  chan probeResult

	unprobed   []string
	inFlight   int
	hasWidened bool
	received   []probeResult
	best       probeResult
}

func (p *prober) launch(address string, isFirst bool) {
	p.inFlight++
	go func() {
		s := p.searcher
		began := time.Now()
		// The opening of the first connection outlasts the search, so that even a very slow link gets one.
		result := s.transport.probe(p.ctx, address, isFirst)
		if result.failure == nil || !s.isSilence(address, result.failure, began) {
			result.rank = rankOf(result, p.cluster)
		}
		p.results <- result
	}()
}

func (p *prober) launchNext(count int) {
	for ; count > 0 && len(p.unprobed) > 0; count-- {
		p.launch(p.unprobed[0], false)
		p.unprobed = p.unprobed[1:]
	}
}

// endsWithin reports whether the only probe so far gets an answer or a refusal in time.
func (p *prober) endsWithin(limit time.Duration) bool {
	if limit == 0 {
		return false
	}
	select {
	case result := <-p.results:
		p.receive(result)
		return result.rank > rankSilent
	case <-time.After(limit):
		return false
	}
}

// probeOthers returns when the best result is good enough.
func (p *prober) probeOthers(first string) {
	others := slices.DeleteFunc(p.searcher.routes.all(), func(address string) bool { return address == first })
	p.unprobed = probeOrder(others, rand.Shuffle)
	p.hasWidened = true
	p.launchNext(probesAtOnce)

	ticker := time.NewTicker(probeInterval)
	defer ticker.Stop()
	var end <-chan time.Time
	for p.inFlight > 0 {
		select {
		case result := <-p.results:
			if p.receive(result); result.rank == rankReady {
				return
			}
			p.launchNext(1)
		case <-ticker.C:
			p.launchNext(probesAtOnce)
		case <-end:
			return
		case <-p.ctx.Done():
			return
		}

		// While no probe has ended, the link may be slow or down, and a new search would not help.
		if len(p.unprobed) == 0 && end == nil && len(p.received) > 0 {
			end = time.After(fallbackWait)
		}
	}
}

func (p *prober) receive(result probeResult) {
	p.inFlight--
	p.received = append(p.received, result)
	if result.rank > p.best.rank {
		p.best = result
	}
}

// settle waits for the canceled probes, and keeps only the best connection.
func (p *prober) settle() {
	all := slices.Clone(p.received)
	for ; p.inFlight > 0; p.inFlight-- {
		all = append(all, <-p.results)
	}
	for _, result := range all {
		result.keepConn(result.address == p.best.address && p.best.rank > rankRefused)
	}
}
