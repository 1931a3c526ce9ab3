// The bounds of additions. A caller limits the sum, but a node checks the stored number before it adds.

package quorate

import (
	"math"
	"strconv"
)

// bounds limits a number. The zero value has no limits.
type bounds struct {
	atLeast, atMost *int64
}

// tightened returns the bounds that a number keeps only if it keeps both.
func (b bounds) tightened(other bounds) bounds {
	if b.atLeast == nil || other.atLeast != nil && *other.atLeast > *b.atLeast {
		b.atLeast = other.atLeast
	}
	if b.atMost == nil || other.atMost != nil && *other.atMost < *b.atMost {
		b.atMost = other.atMost
	}
	return b
}

// beforeAdding converts the bounds of a sum into those of the stored number.
func (b bounds) beforeAdding(amount int64) (bounds, error) {
	if b.atLeast != nil && b.atMost != nil && *b.atLeast > *b.atMost {
		return bounds{}, invalid("AtLeast", "must not be greater than AtMost")
	}

	var stored bounds
	if b.atLeast != nil {
		least, isClamped := clampedDifference(*b.atLeast, amount)
		if isClamped && least == math.MaxInt64 {
			return bounds{}, invalid("AtLeast", "no number of 64 bits is at least %d after adding %d", *b.atLeast, amount)
		}
		stored.atLeast = &least
	}
	if b.atMost != nil {
		most, isClamped := clampedDifference(*b.atMost, amount)
		if isClamped && most == math.MinInt64 {
			return bounds{}, invalid("AtMost", "no number of 64 bits is at most %d after adding %d", *b.atMost, amount)
		}
		stored.atMost = &most
	}
	return stored, nil
}

// conditions takes the bounds of a stored number.
func (b bounds) conditions(key string) []condition {
	var conditions []condition
	if b.atLeast != nil {
		conditions = append(conditions, condition{Key: key, AtLeast: b.atLeast})
	}
	if b.atMost != nil {
		conditions = append(conditions, condition{Key: key, AtMost: b.atMost})
	}
	return conditions
}

// check tests a stored value as a node does.
func (b bounds) check(key string, value []byte, exists bool) error {
	if b == (bounds{}) {
		return nil
	}
	number, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil && exists || b.atLeast != nil && number < *b.atLeast || b.atMost != nil && number > *b.atMost {
		return outOfBounds(key, 0)
	}
	return nil
}

func (c condition) isBound() bool {
	return c.AtLeast != nil || c.AtMost != nil
}

func clampedDifference(number, amount int64) (difference int64, isClamped bool) {
	switch {
	case amount > 0 && number < math.MinInt64+amount:
		return math.MinInt64, true
	case amount < 0 && number > math.MaxInt64+amount:
		return math.MaxInt64, true
	default:
		return number - amount, false
	}
}

func outOfBounds(key string, version uint64) error {
	const format = "the sum for key %q would be outside its bounds, or its value is not a number; nothing was changed"
	err := newError(ErrOutOfBounds, "OUT_OF_BOUNDS", format, key).matching(ErrConditionFailed)
	err.Key = key
	err.Version = version
	return err
}
