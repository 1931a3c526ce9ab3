// Requests that go to the leaders, with real nodes.

package quorate

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
)

// leaderOf returns the address of the leader to which the client's link is open, or "".
func leaderOf(t *testing.T, db *Client, key string) string {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if l := db.sender.direct.linkFor(ctx, target{keyspace: db.keyspace, key: key}); l != nil {
		return l.address
	}
	return ""
}

// addInBackground adds to the keys until stop is called, which returns the number of additions to each.
func addInBackground(db *Client, keys []string) (stop func() []int64) {
	var tasks sync.WaitGroup
	var isStopped atomic.Bool
	counts := make([]int64, len(keys))
	for i, key := range keys {
		tasks.Go(func() {
			for ; !isStopped.Load(); counts[i]++ {
				must(db.Add(context.Background(), key, 1))
			}
		})
	}
	return func() []int64 {
		isStopped.Store(true)
		tasks.Wait()
		return counts
	}
}

// gatherLeaders asks for one leader of all shards. On a busy machine, another voter can win the election.
func gatherLeaders(t *testing.T, c *cluster, node, flags string) {
	for _, line := range strings.Split(strings.TrimSpace(c.run("shard list"+flags)), "\n")[1:] {
		transfer := c.command("shard transfer-leader " + strings.Fields(line)[0] + " --id --to " + node + flags)
		if printed, err := transfer.CombinedOutput(); err != nil {
			t.Logf("%v: %s", err, printed)
		}
	}
}

func TestUserWithFewRightsReachesTheLeadersOfAHashKeyspaceAndOutlastsTheirPause(t *testing.T) {
	const asRoot = " --tls-dir certs/node"
	dir := t.TempDir()
	output(command(dir, program, "cert node node"))
	c := startCluster(dir, newHost(), 3, asRoot)
	defer c.stop()
	c.run("keyspace create carts --hash --buckets 512 --parts 4" + asRoot)
	c.run("role set shop --keyspace carts --read --write" + asRoot)
	token := c.run("user create shop --role shop --token" + asRoot)
	until(t, "the keyspace is split", func() bool { return strings.Count(c.run("shard list"+asRoot), "\n") > 4 })
	c.run("placement pause" + asRoot)

	db := connect(t, Config{Endpoints: c.addresses[:1], TLSDir: filepath.Join(dir, "certs"), Token: token}).Keyspace("carts")
	var keys []string
	for i := range 16 {
		keys = append(keys, fmt.Sprint("cart/", strings.Repeat("x", i)))
	}
	stop := addInBackground(db, keys)
	defer stop()
	until(t, "all keys go to their leader", func() bool {
		// A slow node gives up its leaderships, also while placement is paused.
		gatherLeaders(t, c, "n2", asRoot)
		return !slices.ContainsFunc(keys, func(key string) bool { return leaderOf(t, db, key) != c.addresses[1] })
	})

	db.sender.direct.mu.Lock()
	keyspaces := db.sender.direct.keyspaces
	db.sender.direct.mu.Unlock()
	for _, key := range keys {
		must(db.Put(t.Context(), key+"/stored", nil))
		stored, _ := keyspaces.storedKey(target{keyspace: "carts", key: key + "/stored"})
		c.run(fmt.Sprintf("get --hex %x", stored) + asRoot)
	}

	c.nodes[1].Process.Signal(syscall.SIGSTOP)
	until(t, "the link has ended", func() bool { return leaderOf(t, db, keys[0]) != c.addresses[1] })
	must(db.Put(t.Context(), "cart/after", nil))
	c.nodes[1].Process.Signal(syscall.SIGCONT)
	for i, count := range stop() {
		equal(t, string(must(db.Get(t.Context(), keys[i])).Value), fmt.Sprint(count))
	}
}
