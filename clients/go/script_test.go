// Scripted nodes, for tests in simulated time.

package quorate

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// script gives its answers in their order, and then stays silent. An answer is a message, a failure, or nil for
// silence.
type script struct {
	mu        sync.Mutex
	answers   []any
	requests  [][]byte
	addresses string
	gaps      []time.Duration // between each request and the end of the one before
	endedAt   time.Time
	statuses  map[string]*statusResponse // of the nodes that report one

	statusRefusal *failure // of the other nodes; nil for a broken connection
}

// scripted runs a test with a client of the nodes a, b and c.
func scripted(t *testing.T, answers []any, test func(*testing.T, *Client, *script)) {
	scriptedAt(t, []string{"a"}, answers, test)
}

func scriptedAt(t *testing.T, endpoints []string, answers []any, test func(*testing.T, *Client, *script)) {
	synctest.Test(t, func(t *testing.T) {
		s := &script{answers: answers, statuses: map[string]*statusResponse{}}
		routes := newRoutes(endpoints, nil)
		routes.noteSuccess()
		routes.learn("a", &statusResponse{ClusterID: []byte("cluster"), Ready: true, Members: []member{{ClientAddress: "b"}, {ClientAddress: "c"}}})
		db := &Client{sender: newSender(s, routes, 10*time.Second, slog.New(slog.DiscardHandler))}
		defer db.Close()
		test(t, db, s)
	})
}

func (s *script) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	if m == methodStatus {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.statuses[address] == nil {
			return nil, cmp.Or(s.statusRefusal, broken)
		}
		return [][]byte{encode(s.statuses[address])}, nil
	}
	next, _ := s.watch(ctx, address, request)
	message, f := next()
	return [][]byte{message}, f
}

func (s *script) watch(ctx context.Context, address string, request []byte) (func() ([]byte, *failure), *failure) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.requests = append(s.requests, request)
	s.addresses += address
	s.gaps = append(s.gaps, time.Since(s.endedAt))

	return func() ([]byte, *failure) {
		defer s.noteEnd()
		switch answer := s.take().(type) {
		case nil:
			<-ctx.Done()
			return nil, noAnswer(address, ctx.Err())
		case *failure:
			return nil, answer
		default:
			return encode(answer), nil
		}
	}, nil
}

func (s *script) noteEnd() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endedAt = time.Now()
}

func (s *script) take() (answer any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.answers) > 0 {
		answer, s.answers = s.answers[0], s.answers[1:]
	}
	return answer
}

func (s *script) probe(ctx context.Context, address string, _ bool) probeResult {
	messages, f := s.call(ctx, address, methodStatus, nil)
	return statusResult(address, messages, f)
}

func (s *script) quietTime(string) time.Duration { return time.Hour }

func (s *script) maybeRereadToken() bool { return false }

func (s *script) close() {}

func (s *script) setReady(address, cluster string, members ...member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.statuses[address] = &statusResponse{ClusterID: []byte(cluster), Ready: true, Members: members}
}

// sent decodes a request.
func sent[M any](s *script, index int) (message M) {
	decode(s.requests[index], &message)
	return message
}

// writeIDs has the fields that the sender appends to a write.
type writeIDs struct {
	Request string `pb:"3"`
	Cluster string `pb:"4"`
}

// named returns the answer with a name of outcomes.txt, without a pause.
func named(name string) any {
	return namedWithPause(name, 0)
}

func namedWithPause(name string, pause time.Duration) any {
	const hourMs, effectUnknown = 3_600_000, 2
	name, retry, _ := strings.Cut(name, ":")
	detail := errorDetail{Effect: effectNone}
	switch name {
	case "done":
		return done
	case "silence":
		return nil
	case "broken":
		return broken
	case "unavailable", "not_leader", "overloaded", "timeout":
		detail.RetryAfterMs = new(uint64(0))
	case "unknown":
		detail = errorDetail{Effect: effectUnknown, RetryAfterMs: new(uint64(50))}
	case "internal", "too_late_to_know":
		detail.Effect = effectUnknown
	case "clock_ahead":
		detail.RetryAfterMs = new(uint64(hourMs))
	case "clock_behind":
		name, detail = "too_late_to_know", errorDetail{Effect: effectUnknown}
		detail.TooLateToKnow.BehindMs = new(uint64(hourMs))
	case "reused_id":
		name, detail.Invalid.Field = "invalid", "request_id"
	case "wrong_cluster":
		detail.WrongCluster.Actual = []byte("other")
	case "full_port":
		name, detail.RetryAfterMs = "overloaded", new(uint64(0))
		detail.Overloaded.Queue = "the node's limit of 8 client connections"
	case "history_lost":
		name, detail.Invalid.Field = "invalid", "after"
	}

	detail.Retry = map[string]uint32{"here": retryHere, "elsewhere": retryElsewhere, "never": retryNever}[retry]
	hasPause := retry == "here" || retry == "elsewhere" || name == "unavailable" || name == "overloaded"
	if retry == "never" {
		detail.RetryAfterMs = nil
	} else if hasPause && name != "clock_ahead" {
		detail.RetryAfterMs = new(uint64(pause.Milliseconds()))
	}

	return failureOfStatus("a", "the node says "+name, encode(&googleStatus{[]googleAny{
		{"type.googleapis.com/google.rpc.ErrorInfo", encode(&googleErrorInfo{strings.ToUpper(name)})},
		{"type.googleapis.com/quorate.v1.ErrorDetail", encode(&detail)},
	}}))
}

var (
	broken  = failureOfStatus("a", "connection reset", nil)
	done    = &writeResponse{Done: &writeResponseDone{Version: 7}}
	refused = &writeResponse{ConditionFailed: &writeResponseConditionFailed{Actual: 9}}
)

// versions is the answer to a read of keys.
func versions(numbers ...uint64) *batchGetResponse {
	response := &batchGetResponse{}
	for _, version := range numbers {
		response.Items = append(response.Items, batchGetItem{&versioned{Version: version}})
	}
	return response
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}

func equal[T any](t *testing.T, actual, expected T) {
	t.Helper()
	if !reflect.DeepEqual(actual, expected) {
		t.Fatalf("got %v, expected %v", actual, expected)
	}
}

func is(t *testing.T, err, expected error) *Error {
	t.Helper()
	if !errors.Is(err, expected) {
		t.Fatalf("got the error %v, expected %v", err, expected)
	}
	typed, _ := errors.AsType[*Error](err)
	return typed
}

func says(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got the error %v, expected one with %q", err, text)
	}
}
