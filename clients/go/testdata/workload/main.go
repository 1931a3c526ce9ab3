// Workload transfers, watches and takes a lock beside the Python clients of test_faults.py. It prints a line for
// each result. A line on its input stops the writers, and the end of its input stops the program.
//
//	workload LOCK COUNTER ACCOUNT...
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"quorate.example/quorate"
)

// The nodes need the processors too.
const pause = 50 * time.Millisecond

var ctx = context.Background()

func main() {
	db, err := quorate.New(quorate.Config{Timeout: 2 * time.Minute})
	tolerate(err)
	watch, err := db.Watch(ctx, quorate.All())
	tolerate(err)
	go follow(watch)

	var isStopping atomic.Bool
	var writers sync.WaitGroup
	for _, step := range []func(*quorate.Client){transfer, transfer, hold} {
		writers.Go(func() {
			for ; !isStopping.Load(); time.Sleep(2 * pause) {
				step(db)
			}
		})
	}

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		isStopping.Store(true)
		writers.Wait()
		fmt.Println("stopped")
	}
}

func follow(watch *quorate.Watch) {
	for event, err := range watch.Events() {
		tolerate(err)
		if slices.Contains(os.Args[2:], event.Key) {
			fmt.Println("seen", event.Key, string(event.Value), event.Version)
		}
	}
}

func transfer(db *quorate.Client) {
	counter, accounts := os.Args[2], os.Args[3:]
	order := rand.Perm(len(accounts))
	source, target := accounts[order[0]], accounts[order[1]]
	err := db.Transact(ctx, func(tx *quorate.Tx) error {
		entry, err := tx.Get(source)
		if err != nil {
			return err
		}
		balance, err := strconv.Atoi(string(entry.Value))
		tx.Put(source, []byte(strconv.Itoa(balance-1)))
		tx.Add(target, 1)
		tx.Add(counter, 1)
		return err
	})

	for errors.Is(err, quorate.ErrUnknownOutcome) {
		_, err = err.(*quorate.Error).Resolve(ctx)
	}
	tolerate(err, quorate.ErrUnavailable, quorate.ErrConflict)
	if err == nil {
		fmt.Println("transferred", source, target)
	}
}

func hold(db *quorate.Client) {
	tolerate(db.WithLock(ctx, os.Args[1], func(_ context.Context, lock *quorate.Lock) error {
		began := time.Now()
		time.Sleep(pause)
		if now := time.Now(); lock.Held() {
			fmt.Println("held", lock.Fence(), began.UnixMicro(), now.UnixMicro())
		}
		return nil
	}, quorate.TTL(5*time.Second)), quorate.ErrLockLost)
}

func tolerate(err error, expected ...error) {
	if err != nil && !slices.ContainsFunc(expected, func(class error) bool { return errors.Is(err, class) }) {
		log.Fatal(err)
	}
}
