// Reads the failure of one attempt, and selects the error for the caller.
//
// Only the details of a status come from a node. Its code and text may come from a proxy, and do not say what
// the node did.

package quorate

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"time"
)

const retrySoon = 50 * time.Millisecond

var classes = map[string]error{
	"INVALID":           ErrInvalid,
	"SPANNING":          ErrInvalid,
	"NO_SUM":            ErrInvalid,
	"NO_KEYSPACE":       ErrInvalid,
	"WRONG_CLUSTER":     ErrInvalid,
	"CLOSED":            ErrClosed,
	"UNAUTHENTICATED":   ErrDenied,
	"PERMISSION_DENIED": ErrDenied,
	"NO_SPACE":          ErrFull,
	"KEYSPACE_FULL":     ErrFull,
}

// failure says how an attempt has failed. Requests share failures, so one is never changed after its creation.
type failure struct {
	reason  string
	message string
	field   string // the invalid field of the request

	actualCluster []byte // that of a node that has answered WRONG_CLUSTER

	canRetry        bool
	staysAtNode     bool // the node says that no other one helps
	retryAfter      time.Duration
	mayBeApplied    bool
	isFromNode      bool
	isUnimplemented bool
	isConnRefused   bool // nothing listens at the address
	isConnLost      bool // a ping got no answer

	isClusterReplaced bool // the request belongs to a cluster that the client has left

	// clockErrorMs must be added to the time in the request id. It is nil unless the node has refused that time.
	clockErrorMs *int64

	// If a context has ended the request: its error and its cause.
	contextError, contextCause error
}

var failureClosed = &failure{reason: "CLOSED", message: "the client is closed"}

var failureNoPermit = &failure{
	reason:  "OVERLOADED",
	message: "this client has too many requests in progress; start fewer at once, or allow more time",
}

// notSent is the failure of an attempt that no node can have received.
func notSent(address string, cause any) *failure {
	message := fmt.Sprintf("%s: %v", address, cause)
	f := &failure{reason: "UNAVAILABLE", message: message, canRetry: true, retryAfter: retrySoon}
	err, _ := cause.(error)
	f.isConnRefused = errors.Is(err, syscall.ECONNREFUSED)
	return f
}

func noAnswer(address string, cause any) *failure {
	f := notSent(address, cause)
	f.mayBeApplied = true
	return f
}

func unsupported(address, call string) *failure {
	message := fmt.Sprintf("%s does not support %s; upgrade all nodes", address, call)
	return &failure{reason: "INVALID", message: message, field: call, isFromNode: true}
}

// failureOfStatus takes the text of a gRPC status, and its encoded google.rpc.Status.
func failureOfStatus(address, text string, encoded []byte) *failure {
	var status googleStatus
	var detail errorDetail
	var info googleErrorInfo
	if decode(encoded, &status) != nil ||
		!status.find("/quorate.v1.ErrorDetail", &detail) ||
		!status.find("/google.rpc.ErrorInfo", &info) {
		return noAnswer(address, text)
	}

	f := &failure{reason: info.Reason, message: text, field: detail.Invalid.Field, isFromNode: true}
	f.actualCluster = detail.WrongCluster.Actual
	f.mayBeApplied = detail.Effect != effectNone || f.reason == "TIMEOUT"
	retry := detail.Retry
	if retry < retryHere || retry > retryNever {
		retry = retryOfOldNode(f.reason, detail)
	}
	f.canRetry, f.staysAtNode = retry != retryNever, retry == retryHere
	if ms := detail.RetryAfterMs; ms != nil {
		f.retryAfter = time.Duration(min(*ms, 1<<32)) * time.Millisecond
		if f.reason == "CLOCK_AHEAD" {
			f.clockErrorMs = new(-int64(*ms))
		}
	}
	if ms := detail.TooLateToKnow.BehindMs; ms != nil {
		f.clockErrorMs = new(int64(*ms))
		// The effect refers to earlier attempts.
		f.mayBeApplied = false
	}
	return f
}

// retryOfOldNode stands in for errorDetail.Retry, which nodes of 0.11.0 and before do not send. They mark their limit
// of connections only by its name.
func retryOfOldNode(reason string, detail errorDetail) uint32 {
	switch {
	case detail.RetryAfterMs == nil:
		return retryNever
	case reason == "CLOCK_AHEAD",
		reason == "OVERLOADED" && !strings.Contains(detail.Overloaded.Queue, "client connections"):
		return retryHere
	}
	return retryElsewhere
}

func (status googleStatus) find(name string, message any) bool {
	for _, detail := range status.Details {
		if strings.HasSuffix(detail.TypeURL, name) {
			return decode(detail.Value, message) == nil
		}
	}
	return false
}

// ended is the failure of a request whose context has ended. last is that of an attempt, if there was one.
func ended(ctx context.Context, last *failure) *failure {
	f := &failure{reason: "TIMEOUT", contextError: ctx.Err(), contextCause: context.Cause(ctx)}
	f.message = strings.TrimPrefix(f.contextCause.Error(), "quorate: ")
	if last != nil {
		f.reason = last.reason
		f.message = last.message + "; " + f.message
	}

	f.canRetry = errors.Is(f.contextError, context.DeadlineExceeded)
	if !f.canRetry {
		f.reason = "CANCELED"
	}
	return f
}

// moreUseful selects the failure to report. The explanation of a node says more than a later timeout.
func moreUseful(earlier, later *failure) *failure {
	if earlier != nil && earlier.isFromNode && (!later.isFromNode || later.reason == "TIMEOUT") {
		return earlier
	}
	return later
}

// breaksLink reports whether other requests to the same address would fail too.
func (f *failure) breaksLink() bool {
	return !f.isFromNode || f.reason == "WRONG_CLUSTER" || f.reason == "UNAUTHENTICATED"
}

// isFinalAtLeader reports whether the own node could only pass on the same refusal. Others, such as that of a
// right or a keyspace, depend on what a node knows.
func (f *failure) isFinalAtLeader() bool {
	return !f.canRetry && (f.coversEarlierAttempts() || classes[f.reason] == ErrFull)
}

func (f *failure) isHistoryLost() bool {
	return f.reason == "INVALID" && (f.field == "after" || f.field == "as_of")
}

// coversEarlierAttempts reports whether the shard has looked up the id before it refused the write.
func (f *failure) coversEarlierAttempts() bool {
	return f.reason == "NO_SUM" || f.reason == "SPANNING" || f.reason == "INVALID" && f.field == "request_id"
}

// toError returns the error of a request that has had no effect.
func (f *failure) toError() *Error {
	if f.isHistoryLost() {
		return newError(ErrHistoryLost, "HISTORY_LOST", "%s", f.message)
	}

	class := classes[f.reason]
	if class == nil && f.canRetry {
		class = ErrUnavailable
	}
	err := newError(class, f.reason, "%s", f.message).matching(f.contextError)
	err.field = f.field
	// Any other cause may be the error of another request, as in a group of goroutines.
	if errors.Is(f.contextCause, ErrLockLost) {
		err.matching(ErrLockLost)
	}
	return err
}
