// The connections to leaders. They are apart from those of the sender, so their failures start no search.

package quorate

import (
	"bytes"
	"context"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Links that are open or being opened. Requests for further leaders go to the own node.
	linksMax = 32
	// A link without requests is closed after one to two of these.
	linkIdleTime = 15 * time.Second
	// A link that has received nothing for this time during a request is closed. A leader that answers other
	// requests or a health check gets the whole time of an attempt.
	linkSilenceMax = 500 * time.Millisecond
	// The last requests that determine their usual time.
	usualTimeRequests = 64

	// The pause before an address is tried again. It doubles with each failure in a row.
	linkPauseFirst = 4 * time.Second
	linkPauseMax   = 2 * time.Minute
)

// linkTransport carries the attempts of one link. Tests replace it with scripted nodes.
type linkTransport interface {
	transport
	// hasSmallConn reports whether a call needs no new connection.
	hasSmallConn(address string) bool
}

// linkFactory returns a transport for one address, at which it accepts only this cluster.
type linkFactory func(address string, cluster []byte) linkTransport

type links struct {
	life         context.Context
	newTransport linkFactory
	log          *slog.Logger
	tasks        sync.WaitGroup
	usualTime    usualTime

	mu       sync.Mutex
	active   map[string]*link
	failures map[string]linkFailures
}

// usualTime is the moving average of the time that successful requests take, on any way.
type usualTime struct{ nanoseconds atomic.Int64 }

func (u *usualTime) record(took time.Duration) {
	u.nanoseconds.Add((int64(took) - u.nanoseconds.Load()) / usualTimeRequests)
}

// silenceMax grows under overload, when answers come late and in bursts. Leaving the leaders would then add to their load.
func (u *usualTime) silenceMax() time.Duration {
	return max(linkSilenceMax, 2*time.Duration(u.nanoseconds.Load()))
}

// linkFailures are those of an address since its last link that has worked for some time.
type linkFailures struct {
	count   int
	retryAt time.Time
}

// link leads to one node. After it has ended, it is never used again.
type link struct {
	address   string
	cluster   []byte
	transport linkTransport
	usualTime *usualTime
	end       context.CancelFunc
	life      context.Context

	isReady    atomic.Bool // a ready node of the cluster has answered
	wasUsed    atomic.Bool // since the last check for idleness
	isChecking atomic.Bool // a health check is in progress
}

func newLinks(life context.Context, newTransport linkFactory, log *slog.Logger) *links {
	return &links{life: life, newTransport: newTransport, log: log, active: map[string]*link{}, failures: map[string]linkFailures{}}
}

// close waits for all links. The life of the client has ended.
func (ls *links) close() {
	// A link that is being added has started its task when the mutex is free, and no later one starts.
	ls.mu.Lock()
	ls.mu.Unlock()
	ls.tasks.Wait()
}

// get returns a link that can carry a request now. Otherwise it returns nil, and may open one in the background.
func (ls *links) get(address string, cluster []byte) *link {
	l := ls.getOrStart(address, cluster)
	if l == nil || !l.isReady.Load() || l.life.Err() != nil {
		return nil
	}
	if !bytes.Equal(l.cluster, cluster) || !l.transport.hasSmallConn(address) {
		l.end()
		return nil
	}
	l.wasUsed.Store(true)
	return l
}

func (ls *links) getOrStart(address string, cluster []byte) *link {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	if l := ls.active[address]; l != nil {
		return l
	}
	if len(ls.active) >= linksMax || time.Now().Before(ls.failures[address].retryAt) || ls.life.Err() != nil {
		return nil
	}

	l := &link{address: address, cluster: cluster, transport: ls.newTransport(address, cluster), usualTime: &ls.usualTime}
	l.life, l.end = context.WithCancel(ls.life)
	ls.active[address] = l
	ls.tasks.Go(func() { ls.run(l) })
	return l
}

func (ls *links) run(l *link) {
	hasWorked := false
	if f := l.open(); f != nil {
		ls.log.Debug("leader is not used directly", "address", l.address, "reason", f.reason, "message", f.message)
	} else {
		began := time.Now()
		l.waitUntilIdle()
		hasWorked = time.Since(began) >= linkIdleTime
	}
	l.end()
	l.transport.close()
	ls.remove(l.address, hasWorked)
}

func (ls *links) remove(address string, hasWorked bool) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	delete(ls.active, address)
	count := ls.failures[address].count + 1
	if hasWorked {
		count = 1
	}
	ls.failures[address] = linkFailures{count, time.Now().Add(doubled(linkPauseFirst, linkPauseMax, count, rand.Float64()))}

	// This also forgets the nodes that have left.
	for other, failures := range ls.failures {
		if time.Since(failures.retryAt) > linkPauseMax {
			delete(ls.failures, other)
		}
	}
}

func (l *link) open() *failure {
	ctx, cancel := context.WithTimeout(l.life, attemptFirst)
	defer cancel()

	result := l.transport.probe(ctx, l.address, false)
	if result.settle != nil {
		result.settle(true)
	}
	if result.failure != nil {
		return result.failure
	}
	if !result.status.Ready || !bytes.Equal(result.status.ClusterID, l.cluster) {
		return notSent(l.address, "no ready node of the cluster responds there")
	}

	// A node with too many connections still reports its status. Others refuse an empty key without work.
	get := withCluster(encode(&getRequest{Read: readFollower}), methodGet, l.cluster)
	if _, f := l.transport.call(ctx, l.address, methodGet, get); f != nil && f.canRetry {
		return f
	}
	l.isReady.Store(true)
	return nil
}

// waitUntilIdle also returns when the link has ended.
func (l *link) waitUntilIdle() {
	for {
		select {
		case <-time.After(linkIdleTime):
			if !l.wasUsed.Swap(false) {
				return
			}
		case <-l.life.Done():
			return
		}
	}
}

// call makes one attempt. The end of the link fails all its attempts, so that their retries begin at once.
func (l *link) call(ctx context.Context, m *method, request []byte) ([][]byte, *failure) {
	var isDone atomic.Bool
	began := time.Now()
	watchdog := time.AfterFunc(linkSilenceMax/2, func() { l.endIfSilent(began, &isDone) })
	defer watchdog.Stop()
	defer isDone.Store(true)

	messages, f := l.transport.call(ctx, l.address, m, request)
	if f != nil && f.breaksLink() && ctx.Err() == nil {
		l.end()
	}
	return messages, f
}

// endIfSilent runs beside a slow attempt.
func (l *link) endIfSilent(began time.Time, isDone *atomic.Bool) {
	for !isDone.Load() {
		quiet := min(l.transport.quietTime(l.address), time.Since(began))
		limit := l.usualTime.silenceMax()
		if quiet >= limit {
			l.end()
			return
		}

		wait := limit/2 - quiet
		if wait <= 0 {
			l.maybeCheckHealth()
			wait = limit - quiet
		}
		select {
		case <-time.After(min(wait, linkSilenceMax)):
		case <-l.life.Done():
			return
		}
	}
}

// maybeCheckHealth makes a leader send something. Its requests may all wait there, as for the limit of a user.
// Ending the link would then turn their refusals into unknown outcomes.
func (l *link) maybeCheckHealth() {
	if l.isChecking.Swap(true) {
		return
	}
	go func() {
		defer l.isChecking.Store(false)
		ctx, cancel := context.WithTimeout(l.life, attemptFirst)
		defer cancel()
		l.transport.call(ctx, l.address, methodHealth, nil)
	}()
}
