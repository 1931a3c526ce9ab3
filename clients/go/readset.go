// What a transaction has read, and the conditions under which that is still current.
//
// A transaction reads each key once. A key that a scan has covered and not found stays absent for all later
// reads. Otherwise a later read would name it in a condition, and the check of the range would accept it.

package quorate

import (
	"maps"
	"slices"
	"strings"
)

// The most conditions on ranges in one write.
const rangesMax = 16

// snapshots describes the consistent snapshots that were read.
type snapshots struct {
	count  int
	newest uint64
}

func (s *snapshots) add(asOf uint64) {
	s.count++
	s.newest = max(s.newest, asOf)
}

type readSet struct {
	entries   map[string]Entry // what gets have asked for and scans have found; version 0 if absent
	ranges    []keyRange       // what scans have covered, in order; no two touch
	requested []keyRange       // the same without the limits of the scans
	asked     []string         // the keys whose results come from gets
	parts     []readRange      // what each page has covered
	snapshots snapshots

	endsWithPage bool // the last read was a page
}

// has reports whether a key needs no further read.
func (r *readSet) has(key string) bool {
	_, isNamed := r.entries[key]
	return isNamed || r.isCovered(key)
}

func (r *readSet) isCovered(key string) bool {
	return slices.ContainsFunc(r.ranges, func(covered keyRange) bool { return covered.contains(key) })
}

func (r *readSet) namedKeys() []string {
	return slices.Sorted(maps.Keys(r.entries))
}

func (r *readSet) countIn(keys keyRange) int {
	count := 0
	for key := range r.entries {
		if keys.contains(key) {
			count++
		}
	}
	return count
}

// roomIn returns the most keys that a scan of a range must read to notice that they are too many.
func (r *readSet) roomIn(keys keyRange) int {
	return max(keysMax-len(r.entries)+r.countIn(keys), 0) + 1
}

// gap returns the first part of a range that no scan has covered, in the direction of a scan; nil if none.
func (r *readSet) gap(keys keyRange, isReverse bool) *keyRange {
	gaps := []keyRange{keys}
	for _, covered := range r.ranges {
		var rest []keyRange
		for _, gap := range gaps {
			rest = append(rest, gap.without(covered)...)
		}
		gaps = rest
	}

	if len(gaps) == 0 || keys.isEmpty() {
		return nil
	}
	if isReverse {
		return &gaps[len(gaps)-1]
	}
	return &gaps[0]
}

// addKeys takes the results of a get.
func (r *readSet) addKeys(keys []string, found map[string]Entry, asOf uint64) {
	for _, key := range keys {
		if !r.has(key) {
			r.entries[key] = found[key]
			r.asked = append(r.asked, key)
		}
	}
	r.snapshots.add(asOf)
	r.endsWithPage = false
}

// addParts takes the pages of a scan that has covered some of the requested keys.
func (r *readSet) addParts(requested, covered keyRange, parts []readRange) {
	for _, part := range parts {
		r.snapshots.add(part.AsOf)
		if keys := part.Range.within(covered); !keys.isEmpty() {
			r.parts = append(r.parts, readRange{&keys, part.AsOf})
			r.endsWithPage = true
		}
	}
	r.requested = merged(append(r.requested, requested))
}

// partsToCheck returns what must be unchanged after a second read of the asked keys has found the same versions.
//
// If the last read was a page, all else must have been current at its moment, and it needs no check. But an absent
// key can have existed at that moment without a trace in a second read.
func (r *readSet) partsToCheck() []readRange {
	isAbsent := func(key string) bool { return r.entries[key].Version == 0 }
	if r.endsWithPage && !slices.ContainsFunc(r.asked, isAbsent) {
		return r.parts[:len(r.parts)-1]
	}
	return r.parts
}

// addRange takes all keys of a range. It fails if no write could check them.
func (r *readSet) addRange(keys keyRange, entries []Entry) error {
	for _, entry := range entries {
		if !r.has(entry.Key) {
			r.entries[entry.Key] = entry
		}
	}
	r.ranges = merged(append(r.ranges, keys))

	if len(r.entries) > keysMax {
		return invalid("range", "a transaction can read at most %d keys; give the scan a Limit", keysMax)
	}
	if len(r.ranges) > rangesMax {
		return invalid("range", "a transaction can scan at most %d separate ranges", rangesMax)
	}
	return nil
}

// conditions has versions, which detect changes and deletions, and ranges, which detect additions.
func (r *readSet) conditions() []Condition {
	var conditions []Condition
	for _, key := range r.namedKeys() {
		conditions = append(conditions, HasVersion(key, r.entries[key].Version))
	}
	for _, keys := range r.ranges {
		conditions = append(conditions, Condition{message: condition{NoOtherKeys: &keys}})
	}
	return conditions
}

// subjectOf returns the scanned range that contains a changed key, or else the changed key or range itself.
func (r *readSet) subjectOf(changed condition) condition {
	index := slices.IndexFunc(r.ranges, func(covered keyRange) bool { return covered.contains(changed.Key) })
	if changed.NoOtherKeys != nil || index < 0 {
		return changed
	}
	return condition{NoOtherKeys: &r.ranges[index]}
}

// compare returns a conflict unless a second read has found the same versions of these keys, and no others.
func (r *readSet) compare(keys []string, current map[string]Entry) error {
	for _, key := range slices.AppendSeq(keys, maps.Keys(current)) {
		if r.entries[key].Version != current[key].Version {
			return conflict(&condition{Key: key})
		}
	}
	return nil
}

// merged returns the same keys in as few ranges as possible, in order.
func merged(ranges []keyRange) []keyRange {
	slices.SortFunc(ranges, func(a, b keyRange) int { return strings.Compare(a.Start, b.Start) })

	result := []keyRange{ranges[0]}
	for _, next := range ranges[1:] {
		last := &result[len(result)-1]
		if last.End != "" && last.End < next.Start {
			result = append(result, next)
		} else if last.End != "" && next.contains(last.End) {
			last.End = next.End
		}
	}
	return result
}
