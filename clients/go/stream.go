// One call of Kv.Requests, which carries many requests in each message.
//
// Calls work without it. So a stream takes requests only after it has worked in both directions, and the sender
// sees no difference between a request in it and a call. One goroutine reads. The stream is also the body of its
// HTTP request, so a goroutine of net/http writes.

package quorate

import (
	"context"
	"io"
	"runtime"
	"sync"
	"time"
)

const (
	// The time until the next stream. The long one is for a node without the call, or a proxy that buffers it.
	streamPauseShort = time.Second
	streamPauseLong  = time.Minute
	// A stream that has been silent for this time during a request is replaced.
	streamSilenceMax = time.Second
	// Shorter than the limit of proxies. The connection can then end too.
	streamIdleMax = 30 * time.Second
	// Reads are calls for this time after a large answer, which delays the small ones behind it.
	largeAnswerPause = time.Second
	// A node starts no request before its whole message has arrived.
	batchBytes = 256 << 10
)

type streamPhase int

const (
	streamOpening streamPhase = iota
	streamOpen
	streamRetired // the client sends nothing more, and reads the remaining answers
)

type stream struct {
	address string
	token   string // of the user when the stream began; the node uses it for all requests
	cancel  context.CancelFunc
	output  []byte // the rest of the message that is being written

	mu         sync.Mutex
	hasWork    sync.Cond
	phase      streamPhase
	lastNumber uint64
	lastSent   uint64                    // requests are sent in the order of their numbers
	waiting    map[uint64]*streamRequest // limited by the permits of the sender
	arrivedAt  time.Time
	readsFrom  time.Time
	replaceAt  time.Time
}

type streamRequest struct {
	method   *method
	body     []byte
	deadline time.Time
	done     chan streamResult
}

type streamResult struct {
	message []byte
	failure *failure
}

// needsCall reports whether the request has had no effect, and must be sent as a call.
func (r streamResult) needsCall() bool {
	return r.message == nil && r.failure == nil
}

func newStream(address, token string, cancel context.CancelFunc) *stream {
	// The answer to an empty batch shows that the stream works.
	s := &stream{address: address, token: token, cancel: cancel, output: framed(nil), waiting: map[uint64]*streamRequest{}}
	s.hasWork.L = &s.mu
	return s
}

// submit makes one attempt. The context has a deadline.
func (s *stream) submit(ctx context.Context, m *method, body []byte) streamResult {
	began := time.Now()
	request := &streamRequest{method: m, body: body, done: make(chan streamResult, 1)}
	request.deadline, _ = ctx.Deadline()

	s.mu.Lock()
	if s.phase != streamOpen || m != methodWrite && began.Before(s.readsFrom) {
		s.mu.Unlock()
		return streamResult{}
	}
	s.lastNumber++
	number := s.lastNumber
	s.waiting[number] = request
	s.mu.Unlock()
	s.hasWork.Signal()

	select {
	case result := <-request.done:
		return result
	case <-ctx.Done():
		s.abandon(number, began)
		return <-request.done
	}
}

func (s *stream) abandon(number uint64, began time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	f := notSent(s.address, "no answer in time")
	f.mayBeApplied = number <= s.lastSent
	s.finish(number, streamResult{failure: f})
	if s.arrivedAt.Before(began) && time.Since(began) >= streamSilenceMax {
		s.retire(streamPauseShort)
	}
}

func (s *stream) needsReplacement() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.phase == streamRetired && time.Now().After(s.replaceAt)
}

// run reads answers until the stream fails.
func (s *stream) run(ctx context.Context, c *conn) *failure {
	defer time.AfterFunc(attemptFirst, s.giveUpOpening).Stop()
	// net/http does not notice the end of the context while it waits in Read.
	defer context.AfterFunc(ctx, func() { s.Close() })()

	response, f := c.start(ctx, methodRequests, s, 0)
	if f != nil {
		return f
	}
	defer response.Body.Close()
	defer context.AfterFunc(ctx, func() { response.Body.Close() })()
	idle := time.AfterFunc(streamIdleMax, func() { s.Close() })
	defer idle.Stop()

	for {
		message, f := response.next()
		if f != nil {
			return f
		}
		var batch answerBatch
		if err := decode(message, &batch); err != nil {
			return noAnswer(s.address, err)
		}
		s.receive(batch)
		idle.Reset(streamIdleMax)
	}
}

func (s *stream) giveUpOpening() {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.phase == streamOpening {
		s.retire(streamPauseLong)
	}
}

func (s *stream) receive(batch answerBatch) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.arrivedAt = time.Now()
	s.phase = max(s.phase, streamOpen)
	for _, answer := range batch.Answers {
		if request := s.waiting[answer.Number]; request != nil {
			s.finish(answer.Number, s.resultOf(answer, request.method))
		}
	}
	if batch.Closing {
		s.retire(streamPauseShort)
	}
}

func (s *stream) resultOf(answer numberedAnswer, m *method) streamResult {
	if status := answer.Failure; status != nil {
		if status.StreamFull {
			return streamResult{}
		}
		f := failureOfStatus(s.address, status.Message, status.Details)
		if f.reason == "UNAUTHENTICATED" {
			s.retire(streamPauseShort)
		}
		return streamResult{failure: f}
	}

	message := *fieldOf(m, &answer.Get, &answer.BatchGet, &answer.Write)
	if message == nil {
		return streamResult{failure: noAnswer(s.address, errDamaged)}
	}
	if len(message) > smallBytesMax {
		s.readsFrom = s.arrivedAt.Add(largeAnswerPause)
	}
	return streamResult{message: message}
}

// end fails the requests as a broken connection would. The status of a stream says nothing about them.
func (s *stream) end(cause *failure) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.retire(streamPauseShort)
	if cause.isUnimplemented {
		s.replaceAt = time.Now().Add(streamPauseLong)
	}
	f := noAnswer("the stream has ended", cause.message)
	f.isConnLost = cause.isConnLost
	for number := range s.waiting {
		s.finish(number, streamResult{failure: f})
	}
}

// Read waits for requests, and returns their message.
func (s *stream) Read(into []byte) (int, error) {
	for len(s.output) == 0 {
		if !s.waitForWork() {
			return 0, io.EOF
		}
		// Goroutines that got their answers together are about to send their next requests.
		runtime.Gosched()
		if batch := s.takeBatch(); len(batch.Requests) > 0 {
			s.output = framed(encode(&batch))
		}
	}

	count := copy(into, s.output)
	s.output = s.output[count:]
	return count, nil
}

// Close ends a Read that waits.
func (s *stream) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.retire(streamPauseShort)
	return nil
}

func (s *stream) waitForWork() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	for s.phase != streamRetired && s.lastSent == s.lastNumber {
		s.hasWork.Wait()
	}
	return s.phase != streamRetired
}

// takeBatch returns requests that may have an effect from now on.
func (s *stream) takeBatch() requestBatch {
	s.mu.Lock()
	defer s.mu.Unlock()

	now := time.Now()
	batch := requestBatch{Requests: make([]numberedRequest, 0, min(s.lastNumber-s.lastSent, smallAttemptsMax))}
	for size := 0; s.lastSent < s.lastNumber && size < batchBytes; {
		s.lastSent++
		if request := s.waiting[s.lastSent]; request != nil {
			next := numberedRequest{Number: s.lastSent, TimeoutMs: timeoutMs(request.deadline.Sub(now))}
			*fieldOf(request.method, &next.Get, &next.BatchGet, &next.Write) = request.body
			batch.Requests = append(batch.Requests, next)
			size += len(request.body)
		}
	}
	return batch
}

// retire turns the unsent requests into calls. The first reason decides on the pause. It needs the mutex.
func (s *stream) retire(pause time.Duration) {
	if s.phase == streamRetired {
		return
	}
	s.phase = streamRetired
	s.replaceAt = time.Now().Add(pause)
	s.hasWork.Signal()

	for number := range s.waiting {
		if number > s.lastSent {
			s.finish(number, streamResult{})
		}
	}
	s.maybeCancel()
}

// finish gives a request its result, unless it has one. It needs the mutex.
func (s *stream) finish(number uint64, result streamResult) {
	if request := s.waiting[number]; request != nil {
		delete(s.waiting, number)
		request.done <- result
		s.maybeCancel()
	}
}

func (s *stream) maybeCancel() {
	if s.phase == streamRetired && len(s.waiting) == 0 {
		s.cancel()
	}
}

// fieldOf selects the field of a method in a numbered request or answer.
func fieldOf(m *method, get, batchGet, write *[]byte) *[]byte {
	switch m {
	case methodGet:
		return get
	case methodBatchGet:
		return batchGet
	default:
		return write
	}
}
