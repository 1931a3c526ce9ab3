package quorate

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const (
	speedTurn    = 2 * time.Second
	speedClients = 64
	speedKeys    = 10_000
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
