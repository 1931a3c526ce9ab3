// The events of a watch, and its position among them.

package quorate

import (
	"encoding/hex"
	"fmt"
	"maps"
)

// EventKind says what an [Event] reports.
type EventKind int

const (
	// EventPut means that the key has this value.
	EventPut EventKind = iota + 1
	// EventDelete means that the key was deleted or has expired.
	EventDelete
	// EventResolved means that all changes up to its Version were delivered; it has no key. A later watch can
	// continue there with After and InCluster. With Current, the first one follows the existing keys.
	EventResolved
	// EventReset occurs only with Current, and has no key. Forget all keys: the existing ones follow.
	EventReset
)

func (kind EventKind) String() string {
	if kind < EventPut || kind > EventReset {
		return fmt.Sprintf("EventKind(%d)", int(kind))
	}
	return [...]string{"put", "delete", "resolved", "reset"}[kind-EventPut]
}

// Event is an element of a watch or a history.
type Event struct {
	Kind EventKind
	Entry
	// Cluster is set for [EventResolved]. Save it with the Version, and pass it to [InCluster].
	Cluster string
}

func eventOf(change keyVersion) Event {
	if change.Value == nil {
		return Event{Kind: EventDelete, Entry: Entry{Key: change.Key, Version: change.Version}}
	}
	return Event{Kind: EventPut, Entry: newEntry(change.Key, change.Value, change.Version, change.TTLS)}
}

// position is what a watch has received.
//
// A new call continues after the highest resolved timestamp, never after the version of a change: shards are
// not in order, and the keys of one write share a version.
type position struct {
	wantsCurrent bool
	resolved     uint64
	cluster      string            // of the last call
	newest       map[string]uint64 // the versions above resolved, which a new call sends again
	hasReceived  bool
	events       []Event // not delivered yet
}

// isOpenedBy reports whether another call could continue after a response. A watch from now needs its start.
func (p *position) isOpenedBy(response watchResponse) bool {
	return p.wantsCurrent || p.resolved != 0 || response.Resolved != 0
}

// beginCall comes before the responses of a new call. The current keys do not show what was deleted.
func (p *position) beginCall(cluster []byte) {
	p.cluster = hex.EncodeToString(cluster)
	if p.resolved == 0 && p.hasReceived {
		clear(p.newest)
		p.events = append(p.events, Event{Kind: EventReset})
	}
}

// maybeStartOver reports whether the watch can overcome the loss of history by reading the current keys.
func (p *position) maybeStartOver(f *failure) bool {
	if !f.isHistoryLost() || !p.wantsCurrent {
		return false
	}
	p.resolved = 0
	return true
}

func (p *position) accept(response watchResponse) {
	p.hasReceived = true
	for _, change := range response.Changes {
		if change.Version > p.newest[change.Key] {
			p.newest[change.Key] = change.Version
			p.events = append(p.events, eventOf(change))
		}
	}

	if response.Resolved > p.resolved {
		p.resolved = response.Resolved
		maps.DeleteFunc(p.newest, func(_ string, version uint64) bool { return version <= p.resolved })
		// A map never shrinks, and this one may have had all current keys.
		p.newest = maps.Collect(maps.All(p.newest))
		p.events = append(p.events, Event{EventResolved, Entry{Version: p.resolved}, p.cluster})
	}
}
