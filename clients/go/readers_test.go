// Transactions that only read, with scripted nodes.

package quorate

import (
	"slices"
	"testing"
)

// pageUpTo is an empty page that leaves the keys from a start on, or none.
func pageUpTo(rest string, asOf uint64) *scanResponse {
	page := &scanResponse{AsOf: asOf, Answered: &answered{}}
	if rest != "" {
		page.Resume = &keyRange{Start: rest}
	}
	return page
}

var (
	unchanged = &checkRangesResponse{}
	lostRun   = []any{pageUpTo("m", 9), pageUpTo("", 5), &checkRangesResponse{Changed: true}}
)

func scanAll(tx *Tx) error {
	return errorOf(tx.Scan(From("b")))
}

func TestEachPageIsCheckedAtItsOwnTimestampAfterTheKeys(t *testing.T) {
	answers := []any{pageUpTo("m", 9), pageUpTo("", 5), versions(1), versions(1), unchanged}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			scanAll(tx)
			return errorOf(tx.Get("a"))
		}), nil)
		equal(t, sent[checkRangesRequest](s, 4).Ranges, []readRange{{&keyRange{"b", "m"}, 9}, {&keyRange{"m", ""}, 5}})
	})
}

func TestLastPageNeedsNoCheckUnlessAKeyWasAbsent(t *testing.T) {
	absent := &batchGetResponse{Items: []batchGetItem{{}}}
	for read, expected := range map[*batchGetResponse]int{versions(1): 1, absent: 2} {
		answers := []any{read, pageUpTo("m", 9), pageUpTo("", 5), read, unchanged}
		scripted(t, answers, func(t *testing.T, db *Client, s *script) {
			is(t, db.Transact(t.Context(), func(tx *Tx) error {
				tx.Get("a")
				return scanAll(tx)
			}), nil)
			equal(t, len(sent[checkRangesRequest](s, 4).Ranges), expected)
		})
	}
}

func TestThirdRunOfAReaderDelaysItsRangesUntilItCommits(t *testing.T) {
	answers := slices.Concat(lostRun, lostRun, []any{unchanged, pageUpTo("", 9), unchanged, done})
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		runs := 0
		is(t, db.Transact(t.Context(), func(tx *Tx) error {
			if runs++; runs == 3 {
				tx.Put("c", nil)
			}
			return scanAll(tx)
		}), nil)
		begin, end := sent[checkRangesRequest](s, 6), sent[checkRangesRequest](s, 8)
		equal(t, begin.Ranges, []readRange{{Range: &keyRange{Start: "b"}}})
		equal(t, end, checkRangesRequest{Ranges: begin.Ranges, EndDelay: begin.BeginDelay})
	})
}

func TestReaderWithoutTheRightToDelayFailsAfterFiveRuns(t *testing.T) {
	denied := slices.Concat([]any{named("permission_denied")}, lostRun)
	scripted(t, slices.Concat(lostRun, lostRun, denied, denied, denied), func(t *testing.T, db *Client, _ *script) {
		err := is(t, db.Transact(t.Context(), scanAll), ErrConflict)
		says(t, err, "5 runs")
		says(t, err, "read at one timestamp")
	})
}

func TestOldNodesAreReadAgainAtTheHighestTimestamp(t *testing.T) {
	unimplemented := &failure{reason: "UNAVAILABLE", canRetry: true, isUnimplemented: true}
	answers := []any{pageUpTo("m", 9), pageUpTo("", 5), unimplemented, pageUpTo("", 9)}
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), scanAll), nil)
		equal(t, *sent[scanRequest](s, 3).Freshness.At, 9)
	})
}

func TestFailedReadEndsTheDelayOfItsRun(t *testing.T) {
	answers := slices.Concat(lostRun, lostRun, []any{unchanged, named("permission_denied"), unchanged})
	scripted(t, answers, func(t *testing.T, db *Client, s *script) {
		is(t, db.Transact(t.Context(), scanAll), ErrDenied)
		equal(t, len(s.requests), 9)
		equal(t, sent[checkRangesRequest](s, 8).EndDelay, sent[checkRangesRequest](s, 6).BeginDelay)
	})
}
