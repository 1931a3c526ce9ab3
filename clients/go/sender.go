// Sends a request to one node after another, until it has a result or its context has ended.

package quorate

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	// A node that is paused or partitioned delays a small request by this time.
	attemptFirst = 2 * time.Second
	doublingsMax = 5
	// With less time, a retry would probably only make the outcome of a write unknown.
	attemptMin = 100 * time.Millisecond
	// The same after a wait in the client, and for a write at an overloaded node, which may begin it late.
	reserveMax = 2 * time.Second

	// A longer message never shares a stream or a connection with small requests.
	smallBytesMax = 64 << 10
	// The first attempt of such a message has time for a link of 2 Mbit/s.
	timePerByte = 4 * time.Microsecond

	backoffFirst = 10 * time.Millisecond
	// A new leader is usually elected within a second. A longer wait would prolong the outage for the client.
	backoffMax = 250 * time.Millisecond

	routeCheckInterval = 2 * time.Second
	// The least time between two returns to an address. A node can be ready and still fail each request.
	returnPause = 10 * time.Second
)

// transport carries single attempts. Tests replace it with scripted nodes.
type transport interface {
	// call returns the messages of the response, at least one.
	call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure)
	// watch returns a function that waits for the next message. The call lasts as long as the context.
	watch(ctx context.Context, address string, request []byte) (func() ([]byte, *failure), *failure)
	// probe asks for the status. A connection that it opens is its own, unless isShared.
	probe(ctx context.Context, address string, isShared bool) probeResult
	// quietTime returns the time since any bytes arrived from an address.
	quietTime(address string) time.Duration
	// maybeRereadToken reads the token file at once, and reports whether there is one.
	maybeRereadToken() bool
	close()
}

// sender is shared by all goroutines and keyspaces of a client.
type sender struct {
	transport transport
	routes    *routes
	timeout   time.Duration
	log       *slog.Logger
	clock     clusterClock
	chooser   *chooser
	searcher  *searcher
	outageLog outageLog
	lines     *lines
	places    *runPlaces
	lockLines lockLines
	direct    *director

	small, large, watches permits

	life  context.Context // ends with close
	stop  context.CancelFunc
	tasks sync.WaitGroup
}

func newSender(t transport, r *routes, timeout time.Duration, log *slog.Logger) *sender {
	s := &sender{transport: t, routes: r, timeout: timeout, log: log, lines: newLines(), places: newRunPlaces()}
	s.small.capacity = smallAttemptsMax
	s.large.capacity = largeCostMax
	s.watches.capacity = watchOpeningsMax
	s.life, s.stop = context.WithCancel(context.Background())
	s.chooser = &chooser{transport: t, routes: r, life: s.life}
	s.searcher = newSearcher(s.life, t, r)
	s.tasks.Go(s.maintainRoutes)
	return s
}

func (s *sender) close() {
	s.stop()
	s.transport.close()
	s.chooser.close()
	s.searcher.close()
	s.direct.close()
	s.tasks.Wait()
}

// request is one read or write.
type request struct {
	method *method
	body   []byte
	keys   int           // that a write changes or checks; 0 for a read
	write  *pendingWrite // nil for a read
	pin    *clusterPin   // nil unless the request is one of several pages
	target target        // zero unless the first attempt may go to the leader
	link   *link         // nil except in that attempt

	isFollowerRead bool
}

// send returns the messages of the response, at least one. One that is not complete counts as a lost answer.
func send[R any](ctx context.Context, s *sender, r request, isComplete func(*R) bool) ([]R, *failure) {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, s.timeout)
		defer cancel()
	}

	permit, limit := s.permitFor(r), attemptFirst
	if len(r.body) > smallBytesMax {
		limit += time.Duration(len(r.body)) * timePerByte
	}

	var responses []R
	try := func(ctx context.Context, address string) (f *failure) {
		sent := r
		if s.isLarge(permit) && permit.others >= sharingAttemptsMax {
			sent.method = r.method.apart(useLarge)
		}
		for {
			began := time.Now()
			responses, f = sendOnce(ctx, s, address, sent, isComplete)
			permit.record(time.Since(began), f)
			if f == nil || r.write == nil || !r.write.record(f, &s.clock) {
				return f
			}
		}
	}
	began := time.Now()
	f := s.repeat(ctx, permit, limit, !r.isFollowerRead, try, func(least time.Duration) (bool, *failure) {
		return s.tryLeader(ctx, &r, max(attemptFirst, least), try)
	})
	if f == nil && permit != nil && len(r.body) <= smallBytesMax {
		s.direct.recordTime(time.Since(began))
	}
	return responses, f
}

func (s *sender) permitFor(r request) *permit {
	if r.method.use != useSmall {
		return nil
	}
	p := s.small.newPermit(1)
	if cost := len(r.body) + r.keys*keyCost; r.write != nil && cost >= largeCost || len(r.body) > smallBytesMax {
		p = s.large.newPermit(cost)
	}
	p.isWrite = r.write != nil
	p.isPatient = p.isWrite || r.method == methodBatchGet
	return p
}

func (s *sender) isLarge(p *permit) bool {
	return p != nil && p.permits == &s.large
}

func sendOnce[R any](
	ctx context.Context, s *sender, address string, r request, isComplete func(*R) bool,
) ([]R, *failure) {
	var messages [][]byte
	call := func(cluster []byte) (f *failure) {
		body := withCluster(r.body, r.method, cluster)
		if r.write != nil {
			body = appendBytes(body, r.method.idField, r.write.id[:])
		}
		if r.link == nil {
			messages, f = s.transport.call(ctx, address, r.method, body)
		} else {
			messages, f = r.link.call(ctx, r.method, body)
		}
		if f != nil && f.isUnimplemented && r.method.newCall != "" {
			return unsupported(address, r.method.newCall)
		}
		return f
	}

	var cluster []byte
	var f *failure
	switch {
	case r.link != nil:
		cluster, f = r.link.cluster, call(r.link.cluster)
	case r.pin != nil:
		f = r.pin.try(ctx, s, address, call)
	case r.write != nil && len(r.write.cluster) > 0:
		cluster, f = s.attemptIn(ctx, address, r.write.cluster, true, call)
	default:
		cluster, f = s.attemptIn(ctx, address, s.routes.identity().id, false, call)
	}

	var responses []R
	if f == nil {
		responses, f = decodeAll(address, messages, isComplete)
	}
	if f != nil && f.mayBeApplied && r.write != nil {
		// The first request of a client names no cluster, but its connection has asked for the status.
		if r.write.cluster = cluster; len(cluster) == 0 {
			r.write.cluster = s.routes.identity().id
		}
	}
	return responses, f
}

func decodeAll[R any](address string, messages [][]byte, isComplete func(*R) bool) ([]R, *failure) {
	responses := make([]R, len(messages))
	for i, message := range messages {
		if decode(message, &responses[i]) != nil || isComplete != nil && !isComplete(&responses[i]) {
			return nil, noAnswer(address, errDamaged)
		}
	}
	return responses, nil
}

// attempt tries a request at one node.
type attempt func(ctx context.Context, address string) *failure

// shortcut makes a first attempt at the leader that has at least the given time, or returns false.
type shortcut func(least time.Duration) (isSent bool, f *failure)

// retries is what one request knows of its earlier attempts.
type retries struct {
	limit         time.Duration // of the first attempt
	least         time.Duration // of the next attempt, from the times of other requests
	overloadedMin time.Duration // replaces a shorter attemptMin after a refusal for overload
	tried         []string      // since the last pause
	timeouts      int
	hasMetSilence bool
}

// nextLimit doubles the time after each timeout, since a slow link may be the cause. It is not the cause if one
// node was silent and another one is ready.
func (r *retries) nextLimit(isSilenceExplained bool) time.Duration {
	doublings := r.timeouts
	if isSilenceExplained {
		doublings--
	}
	return max(r.limit<<min(doublings, doublingsMax), r.least)
}

// quietMax is how long a node may send nothing during a long attempt, or zero if the time limit is enough. A
// node that receives a long message may send nothing but the answers to pings.
func (r *retries) quietMax() time.Duration {
	switch {
	case r.limit > attemptFirst:
		return pingInterval + silenceMin
	case r.least > attemptFirst:
		return attemptFirst
	}
	return 0
}

// repeat makes attempts until one succeeds, and otherwise returns the failure to report. The context has a
// deadline, and limit is the time of the first attempt. A standby answers it unless it needsSource. tryFirst may be nil.
func (s *sender) repeat(
	ctx context.Context, permit *permit, limit time.Duration, needsSource bool, try attempt, tryFirst shortcut,
) *failure {
	var reported *failure
	r := retries{limit: limit}
	total := timeLeft(ctx)
	if permit != nil && permit.isWrite {
		r.overloadedMin = reserveOf(total)
	}
	for attempts := 1; ctx.Err() == nil && s.life.Err() == nil; attempts++ {
		if f := s.chooser.maybeChoose(ctx, needsSource, total/2); f != nil {
			if !f.canRetry {
				return f
			}
			// An earlier poll says more than the end of the time.
			if reported == nil || ctx.Err() == nil {
				reported = moreUseful(reported, f)
			}
			s.pause(ctx, &r, f, attempts)
			continue
		}

		if !s.acquire(ctx, permit) {
			reported = cmp.Or(reported, failureNoPermit)
			s.waitForEnd(ctx)
			break
		}

		r.least = permit.patience()

		// Only with the permit, since a route can expire during the wait for it.
		if attempts == 1 && tryFirst != nil {
			began := time.Now()
			if isSent, f := tryFirst(r.least); isSent {
				permit.release()
				if f == nil || f.isFinalAtLeader() {
					return f
				}
				reported = s.leaveLeader(ctx, &r, f, began)
				continue
			}
		}

		address, f := s.tryNext(ctx, &r, try)
		permit.release()
		if f == nil {
			s.routes.noteSuccess()
			return nil
		}

		if !f.canRetry {
			return f
		}
		s.log.Debug("attempt failed", "address", address, "reason", f.reason, "message", f.message)
		reported = moreUseful(reported, f)
		if ctx.Err() == context.Canceled {
			break
		}

		if !f.staysAtNode {
			r.tried = append(r.tried, address)
			s.routes.leave(address, r.tried)
		}
		if f.staysAtNode || slices.Contains(r.tried, s.routes.next(r.tried)) {
			s.pause(ctx, &r, f, attempts)
			r.tried = nil
		} else if timeLeft(ctx) < min(attemptMin, total/2) {
			s.waitForEnd(ctx)
		}
	}

	if s.life.Err() != nil {
		return failureClosed
	}
	return ended(ctx, s.searcher.explain(reported))
}

// tryLeader is the shortcut of a request.
func (s *sender) tryLeader(ctx context.Context, r *request, limit time.Duration, try attempt) (bool, *failure) {
	if r.link = s.direct.linkFor(ctx, r.target); r.link == nil {
		return false, nil
	}
	defer func() { r.link = nil }()
	attemptCtx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	to, address := r.target, r.link.address
	watchdog := time.AfterFunc(linkSilenceMax/2, func() { s.direct.abandonIfReplaced(attemptCtx, to, address, cancel) })
	defer watchdog.Stop()

	f := try(attemptCtx, address)
	if f == nil {
		return true, nil
	}
	s.log.Debug("direct attempt failed", "address", address, "reason", f.reason, "message", f.message)
	if f.canRetry && !f.staysAtNode && ctx.Err() == nil && !s.direct.isReplaced(to, address) {
		s.direct.forgetLeader(to)
	}
	return true, f
}

// leaveLeader prepares the retry after a direct attempt. It returns the failure to report if no later one says
// more; a refusal counts only if the own node repeats it.
func (s *sender) leaveLeader(ctx context.Context, r *retries, f *failure, began time.Time) *failure {
	if hasTimedOut(began, r.limit) {
		r.timeouts++
	}
	if f.staysAtNode {
		s.pause(ctx, r, f, 1)
	} else if timeLeft(ctx) < attemptMin {
		s.waitForEnd(ctx)
	}

	if !f.canRetry {
		return nil
	}
	return f
}

// tryNext selects a node, makes one attempt there, and returns its address.
func (s *sender) tryNext(ctx context.Context, r *retries, try attempt) (string, *failure) {
	proposed := s.routes.next(r.tried)
	address, f := s.searcher.confirm(ctx, proposed)
	if f != nil {
		return address, f
	}
	if address != proposed {
		r.tried = append(r.tried, proposed)
	}

	began := time.Now()
	limit := r.nextLimit(r.hasMetSilence && s.searcher.hasFoundReady(address))
	f = s.tryWithin(ctx, limit, address, try, r.quietMax())
	if f == nil || f.isFromNode {
		s.searcher.noteAnswer()
	}
	if f == nil || ctx.Err() == context.Canceled {
		return address, f
	}

	isTimeout := hasTimedOut(began, limit)
	isSilent := s.searcher.noteFailure(address, f, began, isTimeout || ctx.Err() != nil)
	if isTimeout {
		r.timeouts++
		r.hasMetSilence = r.hasMetSilence || isSilent
	}
	return address, f
}

// hasTimedOut allows for a node or a proxy that reports the end of the time slightly early.
func hasTimedOut(began time.Time, limit time.Duration) bool {
	return time.Since(began) >= limit/10*9
}

func (s *sender) tryWithin(ctx context.Context, limit time.Duration, address string, try attempt, quietMax time.Duration) *failure {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if quietMax > 0 {
		go s.searcher.abandonIfSilent(ctx, address, quietMax, cancel)
	}

	f := try(ctx, address)
	if f != nil && f.reason == "UNAUTHENTICATED" && s.transport.maybeRereadToken() {
		f = try(ctx, address)
	}
	return f
}

// acquire returns false if the permit is not granted in time, or the context or the client has ended.
func (s *sender) acquire(ctx context.Context, permit *permit) bool {
	granted := permit.ask()
	if granted == nil {
		return true
	}

	// A write that is sent just before its deadline would have an unknown outcome.
	left := timeLeft(ctx)
	select {
	case <-granted:
		return true
	case <-time.After(left - reserveOf(left)):
	case <-ctx.Done():
	case <-s.life.Done():
	}
	permit.release()
	return false
}

// reserveOf returns the last part of a time, in which a request no longer waits in a queue.
func reserveOf(total time.Duration) time.Duration {
	return min(reserveMax, total/2)
}

// pause waits before a retry. Without time for one it waits for the deadline, or a program that floods a node
// would send its next request at once.
func (s *sender) pause(ctx context.Context, r *retries, f *failure, attempts int) {
	wait := f.retryAfter + doubled(backoffFirst, backoffMax, attempts, rand.Float64())
	needed := attemptMin
	if f.reason == "OVERLOADED" {
		needed = max(needed, r.overloadedMin)
	}

	if wait+needed > timeLeft(ctx) {
		s.waitForEnd(ctx)
	} else {
		s.sleep(ctx, wait)
	}
}

func (s *sender) waitForEnd(ctx context.Context) {
	select {
	case <-ctx.Done():
	case <-s.life.Done():
	}
}

// sleep returns false if the context or the client has ended.
func (s *sender) sleep(ctx context.Context, wait time.Duration) bool {
	select {
	case <-time.After(wait):
	case <-ctx.Done():
	case <-s.life.Done():
	}
	return ctx.Err() == nil && s.life.Err() == nil
}

// maintainRoutes learns of new nodes, and returns to preferred ones: the others may be far away.
func (s *sender) maintainRoutes() {
	checkedAt := map[string]time.Time{}
	lessons := 0
	for round := 0; s.sleep(s.life, routeCheckInterval); round++ {
		if s.routes.isOutdated() {
			s.learnMembers()
			s.chooser.maybeLookForSource()
			s.lookForSuccessor(lessons)
			lessons++
		}

		current := s.routes.next(nil)
		if preferred := s.routes.preferredTo(current); len(preferred) > 0 {
			given := preferred[round%len(preferred)]
			if time.Since(checkedAt[given]) >= returnPause && s.maybeReturn(given, current) {
				checkedAt[given] = time.Now()
			}
		}
	}
}

// maybeReturn uses a given address if the client may use its cluster. It reports whether a node is ready there.
func (s *sender) maybeReturn(given, current string) bool {
	there := s.status(given)
	if there == nil || !there.Ready {
		return false
	}
	if s.maybeFollow(s.life, given, there.ClusterID) {
		s.routes.returnTo(given, current)
		s.routes.learn(given, there)
	}
	return true
}

// learnMembers asks one node after another. Without requests, a client does not leave a node that has stopped.
func (s *sender) learnMembers() {
	var tried []string
	for address := s.routes.next(nil); !slices.Contains(tried, address); address = s.routes.next(tried) {
		began := time.Now()
		status, f := s.askStatus(address)
		s.routes.learn(address, status)
		// The search learns the members from the node that it finds.
		if f != nil && s.searcher.noteFailure(address, f, began, false) {
			if run := s.searcher.check(address); run != nil {
				run.wait(s.life)
			}
			return
		}
		if status != nil && s.maybeFollow(s.life, address, status.ClusterID) {
			s.searcher.noteAnswer()
			return
		}
		tried = append(tried, address)
	}
}

// status returns nil after any failure.
func (s *sender) status(address string) *statusResponse {
	status, _ := s.askStatus(address)
	return status
}

func (s *sender) askStatus(address string) (*statusResponse, *failure) {
	ctx, cancel := context.WithTimeout(s.life, attemptFirst)
	defer cancel()
	return s.statusIn(ctx, address, s.routes.clusterAt(address))
}

// statusIn takes the expected cluster, or nil.
func (s *sender) statusIn(ctx context.Context, address string, cluster []byte) (*statusResponse, *failure) {
	messages, f := s.transport.call(ctx, address, methodStatus, withCluster(nil, methodStatus, cluster))
	result := statusResult(address, messages, f)
	return result.status, result.failure
}

// doubled returns the pause after so many failures. The jitter takes up to half of it, so that clients spread.
func doubled(first, most time.Duration, count int, jitter float64) time.Duration {
	return scaled(min(first<<min(count-1, 10), most), 1-jitter/2)
}

func scaled(duration time.Duration, factor float64) time.Duration {
	return time.Duration(float64(duration) * factor)
}

// timeLeft takes a context with a deadline.
func timeLeft(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	return time.Until(deadline)
}
