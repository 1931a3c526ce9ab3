package quorate

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const (
	speedTurn    = 2 * time.Second
	speedClients = 64
	speedKeys    = 10_000

	rushTime = 12 * time.Second
)

// BenchmarkSpeed takes turns with `quorate bench`, which uses the library for Rust and so finds the leader. All
// keys are in one shard.
func BenchmarkSpeed(b *testing.B) {
	shared.run("placement pause")
	shared.run("shard transfer-leader s1 --to n0")
	value := make([]byte, 256)
	kinds := map[string]func(*Client, string){
		"put": func(db *Client, key string) { must(db.Put(b.Context(), key, value)) },
		"get": func(db *Client, key string) { must(db.Get(b.Context(), key)) },
	}
	var next atomic.Int64
	for db := connect(b, Config{}); next.Load() < speedKeys; {
		perSecond(func(string) { kinds["put"](db, fmt.Sprint("go/", next.Add(1)%speedKeys)) })
	}

	for _, kind := range []string{"put", "get"} {
		for node, role := range []string{"leader", "follower"} {
			db := connect(b, Config{Endpoints: shared.addresses[node : node+1]})
			var ratios []float64
			for range 5 {
				ratios = append(ratios, perSecond(func(key string) { kinds[kind](db, key) })/perSecondInRust(kind))
			}
			slices.Sort(ratios)
			b.Logf("%s through the %s: %.2f (%.2f to %.2f)", kind, role, ratios[2], ratios[0], ratios[4])
		}
	}
}

func perSecond(request func(key string)) float64 {
	var count atomic.Int64
	var clients sync.WaitGroup
	began := time.Now()
	for range speedClients {
		clients.Go(func() {
			for ; time.Since(began) < speedTurn; count.Add(1) {
				request(fmt.Sprint("go/", rand.N(speedKeys)))
			}
		})
	}
	clients.Wait()
	return float64(count.Load()) / time.Since(began).Seconds()
}

func perSecondInRust(kind string) float64 {
	const words = "bench %s --clients %d --connections 1 --keys %d --duration %s -o json"
	var result map[string]any
	must(0, json.Unmarshal([]byte(shared.run(fmt.Sprintf(words, kind, speedClients, speedKeys, speedTurn))), &result))
	return result["ops_per_s"].(float64)
}

// BenchmarkRush lets a crowd buy one product with transactions. The stock and the orders are in two shards.
func BenchmarkRush(b *testing.B) {
	shared.run("placement pause")
	shared.run("put stock 100000000")

	var alone float64
	for _, crowd := range []struct{ goroutines, clients int }{{1, 1}, {256, 1}, {1000, 1}, {256, 4}, {1000, 4}} {
		b.Run(fmt.Sprintf("goroutines=%d/clients=%d", crowd.goroutines, crowd.clients), func(b *testing.B) {
			sold, failed := rush(b, crowd.goroutines, crowd.clients)
			rate := float64(sold) / rushTime.Seconds()
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(rate, "sales/s")
			b.ReportMetric(float64(failed), "failures")

			if crowd.goroutines == 1 {
				alone = rate
			}
			if rate < alone/2 || failed > 0 && crowd.goroutines <= 256 {
				b.Errorf("%.0f sales a second and %d failures; one goroutine sells %.0f", rate, failed, alone)
			}
		})
	}
}

// rush counts the sales within its time, and the failures of all transactions that begin in it.
func rush(b *testing.B, goroutines, clients int) (sold, failed int64) {
	var dbs []*Client
	for i := range clients {
		dbs = append(dbs, connect(b, Config{Timeout: 10 * time.Second}))
		must(dbs[i].Get(b.Context(), "stock"))
	}

	var sales, failures atomic.Int64
	var buyers sync.WaitGroup
	end := time.Now().Add(rushTime)
	for i := range goroutines {
		buyers.Go(func() {
			for time.Now().Before(end) {
				if dbs[i%clients].Transact(b.Context(), buy) != nil {
					failures.Add(1)
				} else if time.Now().Before(end) {
					sales.Add(1)
				}
			}
		})
	}
	buyers.Wait()
	return sales.Load(), failures.Load()
}

func buy(tx *Tx) error {
	stock, err := tx.Get("stock")
	if err == nil && must(strconv.Atoi(string(stock.Value))) > 0 {
		tx.Add("stock", -1)
		tx.Put(fmt.Sprint("order/", rand.Uint64()), []byte("paid"))
	}
	return err
}
