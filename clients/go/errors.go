// The errors that callers see.

package quorate

import (
	"context"
	"errors"
	"fmt"
)

// Values for [errors.Is]. Only ErrUnknownOutcome means that a write may have been applied.
var (
	// ErrNotFound means that the key of a Get is absent.
	ErrNotFound = errors.New("quorate: key not found")
	// ErrConditionFailed means that a key is not as a condition of the write requires.
	ErrConditionFailed = errors.New("quorate: condition failed")
	// ErrOutOfBounds means that the sum of an addition would not keep [AtLeast] or [AtMost], or that the value is
	// not a number. Such an error also matches ErrConditionFailed.
	ErrOutOfBounds = errors.New("quorate: out of bounds")
	// ErrConflict means that other writes changed what a transaction had read, in each of its runs.
	ErrConflict = errors.New("quorate: conflict")
	// ErrInvalid means that the request cannot succeed as it is.
	ErrInvalid = errors.New("quorate: invalid request")
	// ErrClosed means that the client is closed.
	ErrClosed = errors.New("quorate: client closed")
	// ErrDenied means that the certificate or token has no user, or that its user lacks a right.
	ErrDenied = errors.New("quorate: denied")
	// ErrFull means that the keyspace or the disks are full. Reads and deletes still work.
	ErrFull = errors.New("quorate: full")
	// ErrUnavailable means that no node could serve the request before its deadline. Retry later.
	ErrUnavailable = errors.New("quorate: unavailable")
	// ErrHistoryLost means that the cluster no longer has the versions that a watch or a read needs.
	ErrHistoryLost = errors.New("quorate: history lost")
	// ErrLockTimeout means that a lock could not be taken in time.
	ErrLockTimeout = errors.New("quorate: lock timeout")
	// ErrLockLost means that a lock has ended, and that another client may hold it.
	ErrLockLost = errors.New("quorate: lock lost")
	// ErrUnknownOutcome means that the write may have been applied, or may still be. Call [Error.Resolve]
	// instead of repeating the write.
	ErrUnknownOutcome = errors.New("quorate: unknown outcome")
)

// Error is the type of all errors of this package. If a context or Config.Timeout has ended the request, it
// also matches [context.Canceled] or [context.DeadlineExceeded]. So test for [ErrUnknownOutcome] first.
type Error struct {
	// Reason names the cause in capitals, such as KEYSPACE_FULL.
	Reason string
	// Key is the key of a failed condition or bound, or of a conflict. It is empty for a range.
	Key string
	// Version is the actual version of that key, or 0 if it is absent. It is 0 for a conflict.
	Version uint64

	message string
	field   string // the invalid field of the request
	matches []error
	resolve func(context.Context) (Written, error)
	changed *condition // the key or range of a conflict, if it is known

	isBusyRange bool // the check of a range has failed, which a delay of that range can prevent
}

func (e *Error) Error() string {
	return "quorate: " + e.message
}

// Unwrap returns the values that [errors.Is] finds.
func (e *Error) Unwrap() []error {
	return e.matches
}

// Resolve sends a write with an unknown outcome again, and returns its result. The write is applied at most
// once, however often Resolve is called. A transaction whose keys have changed returns [ErrConflict].
//
// The outcome can be unknown again. Nodes keep results for five minutes; after that the Reason is
// TOO_LATE_TO_KNOW, and only the keys can tell. For any other kind of error, Resolve returns that error.
func (e *Error) Resolve(ctx context.Context) (Written, error) {
	if e.resolve == nil {
		return Written{}, e
	}
	return e.resolve(ctx)
}

func newError(class error, reason, format string, arguments ...any) *Error {
	return (&Error{Reason: reason, message: fmt.Sprintf(format, arguments...)}).matching(class)
}

// matching adds a value for errors.Is, unless it is nil.
func (e *Error) matching(other error) *Error {
	if other != nil {
		e.matches = append(e.matches, other)
	}
	return e
}

func invalid(name, format string, arguments ...any) error {
	reason := fmt.Sprintf(format, arguments...)
	return newError(ErrInvalid, "INVALID", "invalid %s: %s; nothing was changed", name, reason)
}

func notFound(key string) error {
	return newError(ErrNotFound, "NOT_FOUND", "key %q not found", key)
}
