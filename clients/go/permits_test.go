// Requests that wait in the client, with scripted nodes.

package quorate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// slowNode holds each write of more than 1,000 bytes for a time, and then gives the next answer of its script.
type slowNode struct {
	*script
	delay time.Duration
	uses  []use // of those writes
}

func slowDown(db *Client, s *script, delay time.Duration) *slowNode {
	// The client's own goroutines now sleep.
	synctest.Wait()
	node := &slowNode{script: s, delay: delay}
	db.sender.transport = node
	return node
}

func (n *slowNode) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	if len(request) > 1000 {
		n.mu.Lock()
		n.uses = append(n.uses, m.use)
		delay := n.delay
		n.mu.Unlock()

		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return nil, noAnswer(address, ctx.Err())
		}
	}
	return n.script.call(ctx, address, m, request)
}

func puts(keys, valueBytes int) (ops []Op) {
	for key := range keys {
		ops = append(ops, OpPut(fmt.Sprintf("%03d", key), make([]byte, valueBytes)))
	}
	return ops
}

func TestLargeWritesWaitInTheClientAndDelayNoSmallOne(t *testing.T) {
	for atOnce, ops := range map[int][]Op{69: puts(1, 60_000), 151: puts(100, 10)} {
		scripted(t, slices.Repeat([]any{done}, 1000), func(t *testing.T, db *Client, s *script) {
			node := slowDown(db, s, 1500*time.Millisecond)
			failures := make([]error, 1000)
			var writers sync.WaitGroup
			for i := range failures {
				writers.Go(func() { _, failures[i] = db.Write(t.Context(), ops) })
			}
			synctest.Wait()
			node.mu.Lock()
			uses := slices.Sorted(slices.Values(node.uses))
			node.mu.Unlock()
			equal(t, uses, append([]use{useSmall, useSmall}, slices.Repeat([]use{useLarge}, atOnce-2)...))

			began := time.Now()
			must(db.Put(t.Context(), "small", nil))
			equal(t, time.Since(began), 0)

			writers.Wait()
			failures = slices.DeleteFunc(failures, func(err error) bool { return err == nil })
			equal(t, len(failures), 1000-len(node.uses))
			equal(t, is(t, failures[0], ErrUnavailable).Reason, "OVERLOADED")
			equal(t, errors.Is(errors.Join(failures...), ErrUnknownOutcome), false)
		})
	}
}

func TestRetryKeepsItsPlaceAmongThoseThatWait(t *testing.T) {
	all := &permits{capacity: 4}
	retry, running, second, third := all.newPermit(2), all.newPermit(2), all.newPermit(2), all.newPermit(2)
	for _, p := range []*permit{retry, running, second, third} {
		p.ask()
	}
	retry.release()
	retry.ask()
	running.release()
	equal(t, []bool{retry.place == nil, second.place == nil, third.place == nil}, []bool{true, true, false})

	third.release()
	equal(t, []int{all.used, all.waiting.Len()}, []int{4, 0})
}

func TestWriteIsNotRepeatedAtAnOverloadedNodeInItsLastTwoSeconds(t *testing.T) {
	scripted(t, slices.Repeat([]any{named("overloaded")}, 9), func(t *testing.T, db *Client, s *script) {
		slowDown(db, s, 1700*time.Millisecond)
		equal(t, is(t, errorOf(db.Write(t.Context(), puts(1, 2_000))), ErrUnavailable).Reason, "OVERLOADED")
		equal(t, s.addresses, "aaaaa")
	})
}

func TestWriteBehindSlowOnesHasALongAttempt(t *testing.T) {
	// 69 of the large ones are in progress at once, and 1,024 of the small ones.
	for size, count := range map[int]int{60_000: 100, 2_000: 1_100} {
		scripted(t, slices.Repeat([]any{done}, 2*count), func(t *testing.T, db *Client, s *script) {
			node := slowDown(db, s, 1500*time.Millisecond)
			var writers sync.WaitGroup
			for range count {
				writers.Go(func() { must(db.Write(t.Context(), puts(1, size))) })
			}
			synctest.Wait()
			node.mu.Lock()
			node.delay = 4 * time.Second
			node.mu.Unlock()
			writers.Wait()
			equal(t, len(node.uses), count)

			// Without others, the first attempt has 2 s again.
			node.delay = 3 * time.Second
			must(db.Write(t.Context(), puts(1, size)))
			equal(t, len(node.uses) > count+1, true)
		})
	}
}

func TestPatienceCountsRefusalsForOverloadButNoSilence(t *testing.T) {
	write := (&permits{capacity: 4}).newPermit(1)
	write.isPatient = true
	write.record(2*time.Second, noAnswer("a", context.DeadlineExceeded))
	write.record(time.Second, &failure{reason: "OVERLOADED"})
	write.record(time.Second, nil)
	equal(t, write.patience(), 6*time.Second)
}

func TestReadOfSeveralKeysHasALongAttemptOnlyBehindSlowOnes(t *testing.T) {
	scripted(t, nil, func(t *testing.T, db *Client, _ *script) {
		batch := db.sender.permitFor(request{method: methodBatchGet})
		equal(t, batch.patience(), time.Duration(0))
		batch.record(time.Second, nil)
		equal(t, batch.patience(), 3*time.Second)
		equal(t, db.sender.permitFor(request{method: methodGet}).patience(), time.Duration(0))
	})
}
