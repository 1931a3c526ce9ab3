// The application that programs.py describes, for the Go library.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"quorate.example/quorate"
)

func main() {
	task, key := os.Args[1], os.Args[2]
	timeout, ttl := must(time.ParseDuration(os.Args[6]+"s")), must(time.ParseDuration(os.Args[7]+"s"))
	config := quorate.Config{Endpoints: os.Args[3:4], TLSDir: os.Args[4], TokenFile: os.Args[5], Timeout: timeout}
	db := must(quorate.New(config))
	ctx := context.Background()

	switch task {
	case "requests":
		for range time.Tick(500 * time.Millisecond) {
			must(0, put(ctx, db, key))
			must(db.GetMany(ctx, []string{key}))
		}
	case "writes":
		for range time.Tick(20 * time.Millisecond) {
			must(0, putAtOnce(ctx, db, key))
		}
	case "lock":
		if err := db.WithLock(ctx, key, hold, quorate.TTL(ttl)); err != nil {
			log.Fatal(err)
		}
	case "mirror":
		printEvents(must(db.Watch(ctx, quorate.Prefix(key), quorate.Current())))
	case "changes":
		printEvents(must(db.Watch(ctx, quorate.Prefix(key))))
	}
}

func put(ctx context.Context, db *quorate.Client, key string) error {
	switch _, err := db.Put(ctx, key, []byte("value")); {
	case err == nil:
		fmt.Println("done")
	case errors.Is(err, quorate.ErrUnknownOutcome) && strings.Contains(err.Error(), "another cluster now"):
		fmt.Println("unknown")
	default:
		return err
	}
	return nil
}

func putAtOnce(ctx context.Context, db *quorate.Client, key string) error {
	var puts sync.WaitGroup
	errs := make([]error, 4)
	for i := range errs {
		puts.Go(func() { errs[i] = put(ctx, db, key) })
	}
	puts.Wait()
	return cmp.Or(errs...)
}

func hold(ctx context.Context, _ *quorate.Lock) error {
	fmt.Println("held")
	<-ctx.Done()
	return nil
}

func printEvents(watch *quorate.Watch) {
	for event, err := range watch.Events() {
		fmt.Println(must(event, err).Kind, event.Key)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
