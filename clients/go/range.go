// Keys and ranges of keys.

package quorate

import (
	"cmp"
	"fmt"
)

const (
	keyBytesMax   = 2048
	valueBytesMax = 1 << 20
	// The most keys in one read or write.
	keysMax = 1000
)

// Range selects keys, which are ordered by their bytes. The zero value is invalid.
type Range struct {
	keys       keyRange
	isSet      bool
	isExplicit bool // made by All
	err        error
}

// Prefix selects the keys that begin with prefix.
func Prefix(prefix string) Range {
	end := []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) > 0 {
		end[len(end)-1]++
	}
	return Range{keys: keyRange{prefix, string(end)}, isSet: true}
}

// Between selects the keys from start to before end.
func Between(start, end string) Range {
	if end == "" || end < start {
		return Range{err: invalid("range", "its end must not be empty or before its start; see From")}
	}
	return Range{keys: keyRange{start, end}, isSet: true}
}

// From selects start and all following keys.
func From(start string) Range {
	return Range{keys: keyRange{Start: start}, isSet: true}
}

// Key selects one key.
func Key(key string) Range {
	return Range{keys: keyRange{key, after(key)}, isSet: true, err: checkKey(key)}
}

// All selects all keys. Outside of a keyspace, these include internal ones, which begin with a zero byte.
func All() Range {
	return Range{isSet: true, isExplicit: true}
}

func (r Range) check() error {
	if !r.isSet {
		return cmp.Or(r.err, invalid("range", "it is the zero value; use Prefix, Between, From, Key or All"))
	}
	// A bound can be a key followed by a zero. The node knows the exact limit.
	if r.err == nil && max(len(r.keys.Start), len(r.keys.End)) > keyBytesMax+1 {
		return invalid("range", "its bounds must have at most %d bytes", keyBytesMax)
	}
	return r.err
}

// after returns the end of a range whose last key is the given one.
func after(key string) string {
	// No other key begins with one of the greatest length.
	if len(key) >= keyBytesMax {
		return Prefix(key).keys.End
	}
	return key + "\x00"
}

// contains takes an empty end for no end, as the protocol does.
func (r keyRange) contains(key string) bool {
	return r.Start <= key && (r.End == "" || key < r.End)
}

func (r keyRange) isEmpty() bool {
	return !r.contains(r.Start)
}

// encloses is false for a range that ends before its start.
func (r keyRange) encloses(other keyRange) bool {
	if other.End == "" {
		return r.Start <= other.Start && r.End == ""
	}
	return r.Start <= other.Start && other.Start <= other.End && (r.End == "" || other.End <= r.End)
}

// within returns the keys that are also in another range.
func (r keyRange) within(other keyRange) keyRange {
	return keyRange{max(r.Start, other.Start), min(cmp.Or(r.End, other.End), cmp.Or(other.End, r.End))}
}

// without returns the parts before and after another range that are not empty.
func (r keyRange) without(other keyRange) []keyRange {
	var parts []keyRange
	if r.Start < other.Start {
		parts = append(parts, keyRange{r.Start, min(cmp.Or(r.End, other.Start), other.Start)})
	}
	if rest := (keyRange{max(r.Start, other.End), r.End}); other.End != "" && !rest.isEmpty() {
		parts = append(parts, rest)
	}
	return parts
}

func (r keyRange) String() string {
	if r.End == "" {
		return fmt.Sprintf("the range from %q", r.Start)
	}
	return fmt.Sprintf("the range from %q to %q", r.Start, r.End)
}

func checkKey(key string) error {
	if len(key) == 0 || len(key) > keyBytesMax {
		return invalid("key", "must have 1 to %d bytes, not %d", keyBytesMax, len(key))
	}
	return nil
}

func checkKeys(keys []string) error {
	if len(keys) > keysMax {
		return invalid("keys", "must be at most %d, not %d", keysMax, len(keys))
	}
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			return err
		}
	}
	return nil
}

func checkValue(value []byte) error {
	if len(value) > valueBytesMax {
		return invalid("value", "must have at most %d bytes, not %d", valueBytesMax, len(value))
	}
	return nil
}
