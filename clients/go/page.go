// Reads one page of a range. Its cursor has the format of the HTTP API and the other libraries.

package quorate

import (
	"cmp"
	"context"
	"encoding/base64"
)

const pageKeysDefault = 100

// Page is a part of a range.
type Page struct {
	Entries []Entry
	// Next is the [Cursor] of the next page, which can turn out to be empty. It is "" at the end of the range.
	// It is safe in a URL and never expires, but it is not encrypted, and contains keys.
	Next string
}

// Page reads the first keys of a range, or those from a [Cursor]. Unless the range ends, it returns as many as
// [Limit] says, by default 100. It also takes [Reverse], [KeysOnly], [PerShard] and a read option.
//
// A page is from one moment, but not from that of the page before. A key that exists all the time is on exactly
// one page.
func (c *Client) Page(ctx context.Context, keys Range, opts ...Option) (Page, error) {
	o, err := parseOptions("Page", "", optionsOfScan|optionCursor, opts)
	if !o.has(optionLimit) {
		o.limit = pageKeysDefault
	} else if o.limit == 0 {
		err = invalid("Limit", "must be greater than zero for Page")
	}
	if err = cmp.Or(c.err, keys.check(), err); err != nil {
		return Page{}, err
	}

	s := c.newScan(keys.keys, o)
	if o.cursor != "" {
		if err := s.moveTo(o.cursor); err != nil {
			return Page{}, err
		}
	}

	var page Page
	for !s.isComplete() {
		entries, err := s.nextPage(ctx)
		if err != nil {
			return Page{}, err
		}
		page.Entries = append(page.Entries, entries...)
	}
	page.Next = s.cursor()
	return page, nil
}

// cursor leaves out the snapshot, which would expire. The HTTP API numbers parts of a range in the first byte.
func (s *scan) cursor() string {
	if s.isAtEnd() {
		return ""
	}
	position := encode(&scanResponse{Resume: s.rest.Range, Unordered: s.isUnordered, ResumeKey: s.rest.ResumeKey})
	return base64.RawURLEncoding.EncodeToString(append([]byte{0}, position...))
}

// moveTo takes a cursor that anyone may have made, so it must not lead out of the range.
func (s *scan) moveTo(cursor string) error {
	var position scanResponse
	data, err := base64.RawURLEncoding.Strict().DecodeString(cursor)
	isDecoded := err == nil && len(data) > 0 && data[0] == 0 && decode(data[1:], &position) == nil
	if !isDecoded || position.Resume == nil || !s.rest.Range.encloses(*position.Resume) {
		return invalid("Cursor", "must be Next of a page of the same range")
	}

	s.rest.Range = position.Resume
	s.rest.ResumeKey = position.ResumeKey
	return nil
}
