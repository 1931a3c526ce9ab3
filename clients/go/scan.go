// Reads a range in pages. Each page is a request of its own, so a slow reader keeps no call open.

package quorate

import (
	"cmp"
	"context"
	"iter"
)

const pageBytes = 256 << 10

// Scan reads the keys of a range in their order; in a hash keyspace, in no order. An error is the last element.
// It takes [Limit], [Reverse], [KeysOnly], [PerShard] and a read option.
//
// A linearizable scan reads all shards at one moment. If it takes longer than they keep their history, it ends
// with [ErrHistoryLost].
func (c *Client) Scan(ctx context.Context, keys Range, opts ...Option) iter.Seq2[Entry, error] {
	o, err := parseOptions("Scan", "", optionsOfScan, opts)
	return func(yield func(Entry, error) bool) {
		if err := cmp.Or(c.err, keys.check(), err); err != nil {
			yield(Entry{}, err)
			return
		}

		for s := c.newScan(keys.keys, o); !s.isComplete(); {
			entries, err := s.nextPage(ctx)
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, entry := range entries {
				if !yield(entry, nil) {
					return
				}
			}
		}
	}
}

// Count returns the number of keys in a range. It scans them without their values, so its time grows with that
// number. It takes [PerShard] and a read option.
func (c *Client) Count(ctx context.Context, keys Range, opts ...Option) (int, error) {
	if _, err := parseOptions("Count", "", optionsOfRead|optionPerShard, opts); err != nil {
		return 0, err
	}

	count := 0
	for _, err := range c.Scan(ctx, keys, append([]Option{KeysOnly()}, opts...)...) {
		if err != nil {
			return 0, err
		}
		count++
	}
	return count, nil
}

// scan is the unread rest of a range.
type scan struct {
	client      *Client
	rest        scanRequest
	pin         clusterPin
	left        int
	isPerShard  bool
	isUnordered bool
	asOf        uint64 // of the last page
}

func (c *Client) newScan(keys keyRange, o *options) *scan {
	return &scan{client: c, left: o.limit, isPerShard: o.has(optionPerShard), rest: scanRequest{
		Range:      &keys,
		Keyspace:   c.keyspace,
		Reverse:    o.has(optionReverse),
		KeysOnly:   o.has(optionKeysOnly),
		Read:       o.read,
		Freshness:  o.freshness,
		LimitBytes: pageBytes,
		// A range of many empty shards then need not fit into the time of one attempt.
		OneCut: true,
	}}
}

func (s *scan) isComplete() bool {
	return s.left <= 0 || s.isAtEnd()
}

func (s *scan) isAtEnd() bool {
	return s.rest.Range == nil || s.rest.Range.isEmpty()
}

// nextPage can return no keys although the scan is not complete.
func (s *scan) nextPage(ctx context.Context) ([]Entry, error) {
	s.rest.Limit = uint64(min(s.left, keysMax))
	s.rest.Moment = s.moment()
	pages, err := read(ctx, s.client, methodScan, &s.rest, &s.pin, func(r *scanResponse) bool { return r.Answered != nil })
	if err != nil {
		return nil, err
	}

	var entries []Entry
	for _, page := range pages {
		s.client.sender.clock.observe(page.Answered)
		for _, item := range page.Items {
			entries = append(entries, newEntry(item.Key, item.Value, item.Version, item.TTLS))
		}
		s.continueAfter(page)
	}
	return entries, nil
}

func (s *scan) moment() uint32 {
	switch {
	case s.isPerShard:
		return momentPerShard
	case s.left <= keysMax:
		return momentOneUpToLimit
	default:
		return momentOne
	}
}

func (s *scan) continueAfter(page scanResponse) {
	s.left -= len(page.Items)
	s.isUnordered = s.isUnordered || page.Unordered
	s.asOf = page.AsOf

	s.rest.Range = page.Resume
	s.rest.AsOf = page.ResumeAsOf
	s.rest.Border = page.ResumeBorder
	s.rest.ResumeKey = page.ResumeKey
}
