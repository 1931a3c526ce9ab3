// Limits the transactions that a client runs at once, while nodes report that commits wait.
//
// The reads of a run become outdated while its commit waits in a node. So a run waits here instead, before its first
// read. A function can begin another transaction, so places expire. The waiters check that.

package quorate

import (
	"context"
	"slices"
	"sort"
	"sync"
	"time"
)

const (
	placesMax = 1024
	placesMin = 4
	// A commit that has waited for longer lowers the limit by placesDecrease.
	commitWaitGoal = 100 * time.Millisecond
	placesDecrease = 0.5
	// Any other one adds this for each transaction per place. So clients get places in proportion to their demand.
	placesIncrease = 0.05

	// A run is starving if it asks for a place this long after the first run of its transaction has ended.
	starvingAfter     = 500 * time.Millisecond
	starvingFactor    = 0.8
	starvingPlacesMin = 8

	// How long a function and a commit keep their place.
	functionHoldMax = time.Second
	commitHoldMax   = 4 * time.Second
	idAgeMax        = 10 * time.Second
)

// nodeLoad is what a commit has shown.
type nodeLoad int

const (
	loadUnknown nodeLoad = iota
	loadLow
	loadHigh
)

// runPlaces grants places to runs. Full: they wait in the order in which their transactions began.
type runPlaces struct {
	mu         sync.Mutex
	limit      float64
	holders    map[*runPlace]struct{}
	waiting    []*runPlace
	nextExpiry time.Time // no place expires earlier
}

// runPlace belongs to one run.
type runPlace struct {
	began      time.Time     // of the transaction
	granted    chan struct{} // nil if the place was free at once
	load       nodeLoad
	isStarving bool

	// The mutex of the places guards these.
	until        time.Time
	isCommitting bool
}

func newRunPlaces() *runPlaces {
	return &runPlaces{limit: placesMax, holders: map[*runPlace]struct{}{}}
}

// join takes a place or begins to wait. The caller must leave in both cases. firstEnded is zero for a first run.
func (all *runPlaces) join(began, firstEnded time.Time) *runPlace {
	p := &runPlace{began: began, isStarving: !firstEnded.IsZero() && time.Since(firstEnded) > starvingAfter}
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.hasRoom() {
		all.hold(p)
		return p
	}

	p.granted = make(chan struct{})
	index := sort.Search(len(all.waiting), func(i int) bool { return all.waiting[i].began.After(began) })
	all.waiting = slices.Insert(all.waiting, index, p)
	return p
}

// wait fails if the place is not granted in time, or the context or the life of the client has ended.
func (all *runPlaces) wait(ctx, life context.Context, p *runPlace, deadline time.Time) *failure {
	if p.granted == nil {
		return nil
	}
	end := deadline.Add(-reserveOf(time.Until(deadline)))
	for time.Now().Before(end) {
		select {
		case <-p.granted:
			return nil
		case <-time.After(min(time.Until(all.expire()), time.Until(end))):
		case <-ctx.Done():
			return ended(ctx, failureNoPermit)
		case <-life.Done():
			return failureClosed
		}
	}
	return failureNoPermit
}

// beginCommit returns the age for the request id. Nodes serve older ids first, so the wait here counts there.
func (all *runPlaces) beginCommit(p *runPlace) time.Duration {
	all.mu.Lock()
	defer all.mu.Unlock()
	p.until, p.isCommitting = time.Now().Add(commitHoldMax), true
	if p.granted == nil {
		return 0
	}
	return min(time.Since(p.began), idAgeMax)
}

// leave ends the run or its wait.
func (all *runPlaces) leave(p *runPlace) {
	all.mu.Lock()
	defer all.mu.Unlock()
	all.adapt(p.load)
	if p.isStarving {
		all.maybeShrink()
	}
	if p.until.IsZero() {
		all.waiting = slices.DeleteFunc(all.waiting, func(other *runPlace) bool { return other == p })
	}
	delete(all.holders, p)
	all.grant()
	if len(all.holders) == 0 {
		all.limit = placesMax
	}
}

// expire passes on the places that have expired, and returns when to call it again.
func (all *runPlaces) expire() time.Time {
	all.mu.Lock()
	defer all.mu.Unlock()
	now := time.Now()
	if now.Before(all.nextExpiry) {
		return all.nextExpiry
	}

	all.nextExpiry = now.Add(functionHoldMax)
	for p := range all.holders {
		if !p.until.After(now) {
			if !p.isCommitting {
				all.adapt(loadLow)
			}
			delete(all.holders, p)
		} else if p.until.Before(all.nextExpiry) {
			all.nextExpiry = p.until
		}
	}
	all.grant()
	return all.nextExpiry
}

// The remaining methods need the mutex.

func (all *runPlaces) hasRoom() bool {
	return float64(len(all.holders)) < all.limit
}

func (all *runPlaces) hold(p *runPlace) {
	p.until = time.Now().Add(functionHoldMax)
	all.holders[p] = struct{}{}
}

func (all *runPlaces) grant() {
	for len(all.waiting) > 0 && all.hasRoom() {
		all.hold(all.waiting[0])
		close(all.waiting[0].granted)
		all.waiting = all.waiting[1:]
	}
}

func (all *runPlaces) adapt(load nodeLoad) {
	used := float64(len(all.holders))
	switch load {
	case loadHigh:
		all.limit = max(min(all.limit, used)-placesDecrease, placesMin)
	case loadLow:
		all.limit = min(all.limit+placesIncrease*(used+float64(len(all.waiting)))/all.limit, placesMax)
	}
}

// maybeShrink helps a hot key. It serves one run at a time, so it keeps up only while runs are short. That needs
// fewer runs than the queue of a node admits. At the maximum, no node has reported waits.
func (all *runPlaces) maybeShrink() {
	if all.limit < placesMax {
		used := min(all.limit, float64(len(all.holders)))
		all.limit = max(starvingFactor*used, min(all.limit, starvingPlacesMin))
	}
}
