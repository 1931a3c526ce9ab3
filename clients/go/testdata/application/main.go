// Application is the load of `cargo bench -- application`. Its tasks write as fast as they can, with default settings.
// Each line of its input is a time such as 2s. It writes for so long, and prints how many writes have succeeded and failed.
//
//	application ENDPOINTS KEYS TASKS
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"quorate.example/quorate"
)

const records = 20_000

var value = make([]byte, 100)

// The operations of one write, by the argument KEYS.
var writes = map[string]func() []quorate.Op{
	"one": func() []quorate.Op {
		return []quorate.Op{quorate.OpPut("user/"+anyID(), value)}
	},
	"tenant": func() []quorate.Op {
		tenant := "tenant/" + anyID()
		return []quorate.Op{quorate.OpPut(tenant+"/order", value), quorate.OpPut(tenant+"/total", value)}
	},
	"index": func() []quorate.Op {
		return []quorate.Op{quorate.OpPut("user/"+anyID(), value), quorate.OpPut("email/"+anyID(), value)}
	},
	"shop": func() []quorate.Op {
		buyer := anyID()
		return []quorate.Op{
			quorate.OpAdd("stock/"+anyID(), -1),
			quorate.OpAdd("balance/"+buyer, -1),
			quorate.OpPut("order/"+buyer, value),
		}
	},
}

func main() {
	db := must(quorate.New(quorate.Config{Endpoints: strings.Split(os.Args[1], ",")}))
	operations := writes[os.Args[2]]
	tasks := must(strconv.Atoi(os.Args[3]))

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		end := time.Now().Add(must(time.ParseDuration(input.Text())))
		var succeeded, failed atomic.Int64
		var running sync.WaitGroup
		for range tasks {
			running.Go(func() {
				for time.Now().Before(end) {
					if _, err := db.Write(context.Background(), operations()); err != nil {
						failed.Add(1)
					} else {
						succeeded.Add(1)
					}
				}
			})
		}
		running.Wait()
		fmt.Println(succeeded.Load(), failed.Load())
	}
}

func anyID() string {
	return fmt.Sprintf("%05d", rand.N(records))
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
