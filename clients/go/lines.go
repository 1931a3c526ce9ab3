// The transactions of a client that conflict on the same key or range run again one at a time, the oldest first.
// Otherwise the runs that fail would take all the time of the nodes. No result depends on a line.

package quorate

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A function that blocks, or starts another transaction, delays its line by this time.
const turnMax = time.Second

// lineName has a key outside of scanned ranges, or the start of a range.
type lineName struct {
	keyspace string
	key      string
	isRange  bool
}

func lineFor(keyspace string, subject condition) lineName {
	if subject.NoOtherKeys != nil {
		return lineName{keyspace, subject.NoOtherKeys.Start, true}
	}
	return lineName{keyspace, subject.Key, false}
}

// lines is shared by all goroutines and keyspaces of a client.
type lines struct {
	lastTicket atomic.Uint64

	mu      sync.Mutex
	byName  map[lineName]*line
	commits map[lineName]int // those in progress without a turn, by the subjects that they contest
}

// line exists only while a transaction has its turn.
type line struct {
	name    lineName
	head    *place   // has the turn
	waiting []*place // by ticket; each is a call of Transact that has a deadline
	turnEnd *time.Timer
}

// place belongs to one transaction, which is in at most one line.
type place struct {
	ticket uint64
	// The mutex of the lines guards these.
	line *line
	turn chan struct{} // closed when the wait ends with the turn
}

func newLines() *lines {
	return &lines{byName: map[lineName]*line{}, commits: map[lineName]int{}}
}

func (ls *lines) newPlace() *place {
	return &place{ticket: ls.lastTicket.Add(1)}
}

// beginCommit takes the subjects that a run without a turn contests. If one has a line, it returns the index of
// that one, and the run must not commit: new runs would always beat the head. Otherwise endCommit must follow.
func (ls *lines) beginCommit(p *place, names []lineName) (index int, hasLine bool) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	if index := slices.IndexFunc(names, func(name lineName) bool { return ls.byName[name] != nil }); index >= 0 {
		return index, true
	}
	// The second commit opens the line. Otherwise a whole crowd would commit before its first conflict is known,
	// and the head would wait at the nodes until all those commits have failed.
	if index := slices.IndexFunc(names, func(name lineName) bool { return ls.commits[name] > 0 }); index >= 0 {
		ls.joinLocked(p, names[index])
	}
	for _, name := range names {
		ls.commits[name]++
	}
	return 0, false
}

func (ls *lines) endCommit(names []lineName) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	for _, name := range names {
		if ls.commits[name]--; ls.commits[name] == 0 {
			delete(ls.commits, name)
		}
	}
}

// join leaves any other line. It returns nil if a new turn of the transaction has begun, and otherwise a channel
// that is closed when one does.
func (ls *lines) join(p *place, name lineName) <-chan struct{} {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.joinLocked(p, name)
}

func (ls *lines) joinLocked(p *place, name lineName) <-chan struct{} {
	if p.line != nil && p.line.name != name {
		ls.leaveLocked(p)
	}
	if ls.byName[name] == nil {
		ls.byName[name] = &line{name: name, head: p}
	}
	l := ls.byName[name]
	p.line = l
	if l.head == p {
		ls.beginTurn(l)
		return nil
	}

	p.turn = make(chan struct{})
	l.waiting = slices.Insert(l.waiting, l.indexOf(p), p)
	return p.turn
}

// leave ends the wait or the turn of a transaction, if it has one.
func (ls *lines) leave(p *place) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	ls.leaveLocked(p)
}

func (ls *lines) leaveLocked(p *place) {
	l := p.line
	p.line = nil
	switch {
	case l == nil:
	case l.head != p:
		index := l.indexOf(p)
		l.waiting = slices.Delete(l.waiting, index, index+1)
	case len(l.waiting) == 0:
		l.stopTimer()
		delete(ls.byName, l.name)
	default:
		l.head, l.waiting = l.waiting[0], l.waiting[1:]
		ls.beginTurn(l)
		close(l.head.turn)
	}
}

func (ls *lines) beginTurn(l *line) {
	l.stopTimer()
	var timer *time.Timer
	timer = time.AfterFunc(turnMax, func() {
		ls.mu.Lock()
		defer ls.mu.Unlock()
		// The turn may have ended while this function waited for the mutex.
		if l.turnEnd == timer {
			ls.leaveLocked(l.head)
		}
	})
	l.turnEnd = timer
}

func (l *line) stopTimer() {
	if l.turnEnd != nil {
		l.turnEnd.Stop()
		l.turnEnd = nil
	}
}

func (l *line) indexOf(p *place) int {
	index, _ := slices.BinarySearchFunc(l.waiting, p, func(a, b *place) int { return cmp.Compare(a.ticket, b.ticket) })
	return index
}
