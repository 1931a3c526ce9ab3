// The application that programs.py describes, for the Go library.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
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
			must(db.Put(ctx, key, []byte("value")))
			must(db.GetMany(ctx, []string{key}))
			fmt.Println("done")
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

func putAtOnce(ctx context.Context, db *quorate.Client, key string) error {
	var puts sync.WaitGroup
	errs := make([]error, 4)
	for i := range errs {
		puts.Go(func() {
			if _, errs[i] = db.Put(ctx, key, []byte("value")); errs[i] == nil {
				fmt.Println("done")
			}
		})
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
