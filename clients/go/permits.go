// Limits the attempts that a client has in progress. Further ones wait here, where nothing has been sent.
//
// Small and large requests have separate permits, so a small one never waits for a large one.

package quorate

import (
	"container/list"
	"sync"
	"time"
)

const (
	// The cost of a write is its bytes, and this for each operation and condition. Nodes measure it alike.
	keyCost = 256
	// From this cost on, a write is large.
	largeCost = 8 << 10

	smallAttemptsMax = 1024
	// The cost of all large attempts in progress. It allows 40 MB/s at a round trip of 100 ms.
	largeCostMax     = 4 << 20
	watchOpeningsMax = 64

	// With more large attempts in progress, further ones leave the stream and the connection of small requests.
	sharingAttemptsMax = 2

	// A patient request may take this many times as long as the last one of its size. A node lets a write
	// wait for at least half of that.
	patienceFactor = 3
)

// permits grants attempts up to a total weight. Full: they wait in the order in which their requests began.
type permits struct {
	capacity int

	mu         sync.Mutex
	used       int
	attempts   int
	lastNumber uint64
	lastTook   time.Duration // of a successful patient request; zero once no attempt is in progress or waits
	waiting    list.List     // of *permit, by number
}

// permit is the right of a request to make one attempt at a time. The nil value has no limit.
type permit struct {
	permits   *permits
	weight    int
	isWrite   bool
	isPatient bool          // a write, or a read of several keys: under overload it needs several rounds, which a retry begins again
	queued    time.Duration // in the attempts that a node has refused for overload

	// The mutex of the permits guards these while the request waits.
	number  uint64 // retries keep it
	others  int    // the attempts that were in progress at the grant
	place   *list.Element
	granted chan struct{}
}

// newPermit limits the weight, so that one request never takes all permits.
func (p *permits) newPermit(weight int) *permit {
	return &permit{permits: p, weight: max(min(weight, p.capacity/2), 1)}
}

// ask returns nil if the permit is granted at once, or else a channel that is closed at the grant. In both
// cases, the caller must release the permit.
func (p *permit) ask() <-chan struct{} {
	if p == nil {
		return nil
	}
	all := p.permits
	all.mu.Lock()
	defer all.mu.Unlock()

	var later *list.Element
	if p.number == 0 {
		all.lastNumber++
		p.number = all.lastNumber
	} else {
		later = all.waiting.Front()
		for later != nil && later.Value.(*permit).number < p.number {
			later = later.Next()
		}
	}
	if later == all.waiting.Front() && all.maybeGrant(p) {
		return nil
	}

	p.granted = make(chan struct{})
	if later == nil {
		p.place = all.waiting.PushBack(p)
	} else {
		p.place = all.waiting.InsertBefore(p, later)
	}
	return p.granted
}

// release ends the attempt, or the wait for it.
func (p *permit) release() {
	if p == nil {
		return
	}
	all := p.permits
	all.mu.Lock()
	defer all.mu.Unlock()

	if p.place != nil {
		all.remove(p)
	} else {
		all.used -= p.weight
		all.attempts--
	}
	if all.attempts == 0 && all.waiting.Len() == 0 {
		all.lastTook = 0
	}

	for all.waiting.Len() > 0 {
		first := all.waiting.Front().Value.(*permit)
		if !all.maybeGrant(first) {
			return
		}
		all.remove(first)
		close(first.granted)
	}
}

// record takes the outcome of an attempt that still has its permit. A node serves the retry of a refused write
// before newer writes, so the time of the last attempt alone would hide the queue.
func (p *permit) record(took time.Duration, f *failure) {
	if p == nil || !p.isPatient {
		return
	}
	if f == nil {
		p.permits.mu.Lock()
		defer p.permits.mu.Unlock()
		p.permits.lastTook = p.queued + took
	} else if f.reason == "OVERLOADED" {
		p.queued += took
	}
}

// patience is the least time for an attempt. Behind requests that are slow but succeed, a shorter one would only be
// sent again.
func (p *permit) patience() time.Duration {
	if p == nil || !p.isPatient {
		return 0
	}
	p.permits.mu.Lock()
	defer p.permits.mu.Unlock()
	return patienceFactor * p.permits.lastTook
}

// maybeGrant needs the mutex.
func (p *permits) maybeGrant(to *permit) bool {
	if p.used+to.weight > p.capacity {
		return false
	}
	to.others = p.attempts
	p.used += to.weight
	p.attempts++
	return true
}

// remove needs the mutex.
func (p *permits) remove(waiter *permit) {
	p.waiting.Remove(waiter.place)
	waiter.place = nil
}
