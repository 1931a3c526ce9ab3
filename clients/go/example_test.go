package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"quorate.example/quorate"
)

var ctx = context.Background()

func connect() *quorate.Client {
	db, err := quorate.New(quorate.Config{Timeout: time.Minute})
	check(err)
	return db
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func Example() {
	db := connect()
	defer db.Close()

	version, err := db.Put(ctx, "color/sky", []byte("blue"), quorate.TTL(time.Hour))
	check(err)
	_, err = db.Put(ctx, "color/sky", []byte("red"), quorate.IfVersion(version))
	check(err)

	for entry, err := range db.Scan(ctx, quorate.Prefix("color/")) {
		check(err)
		fmt.Printf("%s is %s\n", entry.Key, entry.Value)
	}
	// Output: color/sky is red
}

func ExampleClient_Transact() {
	db := connect()
	defer db.Close()

	err := db.Transact(ctx, func(tx *quorate.Tx) error {
		seats, err := tx.Scan(quorate.Prefix("seat/"))
		if err == nil && len(seats) < 10 {
			tx.Put("seat/ann", []byte("booked"))
		}
		return err
	})
	check(err)

	entry, err := db.Get(ctx, "seat/ann")
	fmt.Println(string(entry.Value), err)
	// Output: booked <nil>
}

func ExampleAtLeast() {
	db := connect()
	defer db.Close()

	err := db.Transact(ctx, func(tx *quorate.Tx) error {
		tx.Add("stock/lamp", -1, quorate.AtLeast(0))
		return tx.Put("order/17", []byte("lamp"))
	})
	if errors.Is(err, quorate.ErrOutOfBounds) {
		fmt.Println("sold out")
	}
	// Output: sold out
}

func ExampleClient_Page() {
	db := connect()
	defer db.Close()
	_, err := db.Write(ctx, []quorate.Op{quorate.OpPut("product/desk", nil), quorate.OpPut("product/lamp", nil)})
	check(err)

	first, err := db.Page(ctx, quorate.Prefix("product/"), quorate.Limit(1))
	check(err)
	second, err := db.Page(ctx, quorate.Prefix("product/"), quorate.Limit(1), quorate.Cursor(first.Next))
	check(err)
	fmt.Println(first.Entries[0].Key, second.Entries[0].Key)
	// Output: product/desk product/lamp
}

func ExampleClient_Watch() {
	db := connect()
	defer db.Close()
	_, err := db.Put(ctx, "job/1", []byte("send mail"))
	check(err)

	watch, err := db.Watch(ctx, quorate.Prefix("job/"), quorate.Current())
	check(err)
	defer watch.Close()
	for event, err := range watch.Events() {
		check(err)
		if event.Kind == quorate.EventPut {
			fmt.Printf("%s: %s\n", event.Key, event.Value)
			break
		}
	}
	// Output: job/1: send mail
}

func ExampleClient_WithLock() {
	db := connect()
	defer db.Close()

	err := db.WithLock(ctx, "lock/report", func(ctx context.Context, lock *quorate.Lock) error {
		_, err := db.Put(ctx, "report", []byte("done"), quorate.Holding(lock))
		return err
	})
	fmt.Println(err)
	// Output: <nil>
}

func ExampleError_Resolve() {
	db := connect()
	defer db.Close()

	written, err := db.Write(ctx, []quorate.Op{quorate.OpAdd("visits", 1)})
	for tries := 0; tries < 5 && errors.Is(err, quorate.ErrUnknownOutcome); tries++ {
		unknown, _ := errors.AsType[*quorate.Error](err)
		written, err = unknown.Resolve(context.WithoutCancel(ctx))
	}
	fmt.Println(written.Numbers, err)
	// Output: [1] <nil>
}
