// The job queue of README.md, and its tests.

package quorate_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"testing"
	"time"

	"quorate.example/quorate"
)

type Queue struct {
	DB        *quorate.Client
	Prefix    string        // such as "queue/mail/"
	LeaseTime time.Duration // how long the job of a dead worker stays claimed
}

type Job struct {
	Name    string // the time at which the job is due, and a random id
	Payload []byte
	owner   []byte // the value of the lease; different for each claim
}

// A Handler does the work of a job, and returns its result.
type Handler func(ctx context.Context, job *Job) ([]byte, error)

func (q Queue) key(kind, name string) string { return q.Prefix + kind + "/" + name }

// A fixed width makes the keys sort by time.
func sortable(moment time.Time) string { return fmt.Sprintf("%015d", moment.UnixMilli()) }

// Enqueue adds a job that is due after the delay, and returns its name.
func (q Queue) Enqueue(ctx context.Context, payload []byte, delay time.Duration) (string, error) {
	name := sortable(time.Now().Add(delay)) + "-" + rand.Text()
	_, err := q.DB.Put(ctx, q.key("job", name), payload)
	return name, err
}

// Claim takes the lease of the oldest job that is due and has none. It returns nil if there is no such job.
func (q Queue) Claim(ctx context.Context) (*Job, error) {
	jobs := q.key("job", "")
	due := quorate.Between(jobs, jobs+sortable(time.Now().Add(time.Millisecond)))
	for entry, err := range q.DB.Scan(ctx, due) {
		if err != nil {
			return nil, err
		}

		job := &Job{Name: strings.TrimPrefix(entry.Key, jobs), Payload: entry.Value, owner: []byte(rand.Text())}
		lease := q.key("lease", job.Name)
		_, err = q.DB.Put(ctx, lease, job.owner, quorate.TTL(q.LeaseTime),
			quorate.If(quorate.Absent(lease), quorate.Present(entry.Key)))
		if err == nil {
			return job, nil
		}
		// A failed condition means that another worker has claimed or finished this job.
		if !errors.Is(err, quorate.ErrConditionFailed) {
			return nil, err
		}
	}
	return nil, nil
}

// Finish replaces the job by its result. If the lease is lost, it changes nothing and returns ErrConditionFailed.
func (q Queue) Finish(ctx context.Context, job *Job, result []byte) error {
	lease := q.key("lease", job.Name)
	_, err := q.DB.Write(ctx, []quorate.Op{
		quorate.OpDelete(q.key("job", job.Name)),
		quorate.OpDelete(lease),
		quorate.OpPut(q.key("result", job.Name), result, quorate.TTL(24*time.Hour)),
	}, quorate.If(quorate.HasValue(lease, job.owner)))
	return err
}

// Run handles a claimed job, and renews its lease meanwhile. It cancels the handler if a renewal fails.
func (q Queue) Run(ctx context.Context, job *Job, handle Handler) error {
	leased, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		for sleep(leased, q.LeaseTime/3) {
			isOwner, err := q.DB.Renew(leased, q.key("lease", job.Name), quorate.IfValue(job.owner))
			if err != nil || !isOwner {
				return
			}
		}
	}()

	result, err := handle(leased, job)
	if err != nil {
		return err // The job runs again when its lease has expired.
	}
	return q.Finish(ctx, job, result)
}

// Work runs one job after the other until the context ends.
func (q Queue) Work(ctx context.Context, handle Handler) {
	for ctx.Err() == nil {
		job, err := q.Claim(ctx)
		if job != nil {
			err = q.Run(ctx, job, handle)
		}
		if err != nil && ctx.Err() == nil {
			log.Printf("%s: %v", q.Prefix, err)
		}
		if job == nil {
			sleep(ctx, 250*time.Millisecond)
		}
	}
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}

func Example_queue() {
	db := connect()
	defer db.Close()

	queue := Queue{DB: db, Prefix: "queue/mail/", LeaseTime: 30 * time.Second}
	reminder, err := queue.Enqueue(ctx, []byte("reminder"), 2*time.Second)
	check(err)
	welcome, err := queue.Enqueue(ctx, []byte("welcome"), 0)
	check(err)

	working, stop := context.WithCancel(ctx)
	defer stop()
	for range 3 {
		go queue.Work(working, func(ctx context.Context, job *Job) ([]byte, error) {
			return fmt.Appendf(nil, "sent the %s", job.Payload), nil
		})
	}

	fmt.Println(awaitResult(queue, welcome))
	fmt.Println(awaitResult(queue, reminder))
	// Output:
	// sent the welcome
	// sent the reminder
}

// Only a failing test waits this long.
const queuePatience = 2 * time.Minute

func awaitResult(queue Queue, name string) string {
	ctx, cancel := context.WithTimeout(ctx, queuePatience)
	defer cancel()
	for {
		entry, err := queue.DB.Get(ctx, queue.key("result", name))
		if !errors.Is(err, quorate.ErrNotFound) {
			check(err)
			return string(entry.Value)
		}
		sleep(ctx, 50*time.Millisecond)
	}
}

func newQueue(t *testing.T, leaseTime time.Duration) Queue {
	db := connect()
	t.Cleanup(func() { db.Close() })
	return Queue{DB: db, Prefix: "queue/" + rand.Text() + "/", LeaseTime: leaseTime}
}

func enqueue(queue Queue, payload string, delay time.Duration) string {
	name, err := queue.Enqueue(ctx, []byte(payload), delay)
	check(err)
	return name
}

func awaitClaim(queue Queue) *Job {
	ctx, cancel := context.WithTimeout(ctx, queuePatience)
	defer cancel()
	for {
		job, err := queue.Claim(ctx)
		check(err)
		if job != nil {
			return job
		}
		sleep(ctx, 50*time.Millisecond)
	}
}

func TestQueueRunsEachDueJobOnceAndKeepsADelayedOne(t *testing.T) {
	queue := newQueue(t, 10*time.Minute)
	delayed := enqueue(queue, "later", time.Hour)
	var names []string
	for number := range 20 {
		names = append(names, enqueue(queue, fmt.Sprint(number), 0))
	}

	var runs sync.Map
	var workers sync.WaitGroup
	working, stop := context.WithCancel(ctx)
	for range 4 {
		workers.Go(func() {
			queue.Work(working, func(_ context.Context, job *Job) ([]byte, error) {
				if _, hasRun := runs.Swap(job.Name, true); hasRun {
					t.Errorf("job %s ran twice", job.Payload)
				}
				return job.Payload, nil
			})
		})
	}
	for number, name := range names {
		if result := awaitResult(queue, name); result != fmt.Sprint(number) {
			t.Errorf("job %d has the result %q", number, result)
		}
	}
	stop()
	workers.Wait()

	if job, err := queue.Claim(ctx); job != nil || err != nil {
		t.Errorf("a further claim returned %v, %v", job, err)
	}
	var left []string
	for entry, err := range queue.DB.Scan(ctx, quorate.Between(queue.Prefix, queue.key("result", ""))) {
		check(err)
		left = append(left, entry.Key)
	}
	if len(left) != 1 || left[0] != queue.key("job", delayed) {
		t.Errorf("the jobs and leases that are left are %q", left)
	}
}

func TestQueueGivesTheJobOfASilentWorkerToAnother(t *testing.T) {
	queue := newQueue(t, time.Second)
	name := enqueue(queue, "mail", 0)
	first := awaitClaim(queue)

	queue.LeaseTime = 10 * time.Minute
	second := awaitClaim(queue)
	if err := queue.Finish(ctx, first, []byte("first")); !errors.Is(err, quorate.ErrConditionFailed) {
		t.Errorf("the worker without the lease got %v", err)
	}
	check(queue.Finish(ctx, second, []byte("second")))
	if result := awaitResult(queue, name); result != "second" {
		t.Errorf("the result is %q", result)
	}
}

func TestQueueRenewsALeaseAndCancelsTheHandlerThatLosesIt(t *testing.T) {
	queue := newQueue(t, 10*time.Minute)
	lease := queue.key("lease", enqueue(queue, "mail", 0))
	job := awaitClaim(queue)
	claimed, err := queue.DB.Get(ctx, lease)
	check(err)

	// Renewals keep the stored time to live, so they become frequent, and still a slow machine cannot lose the lease.
	queue.LeaseTime = time.Second
	limited, cancel := context.WithTimeout(ctx, queuePatience)
	defer cancel()
	err = queue.Run(limited, job, func(leased context.Context, _ *Job) ([]byte, error) {
		for current := claimed; current.Version == claimed.Version; sleep(leased, 50*time.Millisecond) {
			var err error
			current, err = queue.DB.Get(leased, lease)
			check(err)
		}

		_, err := queue.DB.Put(ctx, lease, []byte("another owner"))
		check(err)
		<-leased.Done()
		return nil, leased.Err()
	})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("the handler ended with %v", err)
	}
}
