//go:build unix

package quorate_test

import (
	"encoding/json"
	"os"
	"os/exec"
	"testing"

	"quorate.example/quorate/quoratetest"
)

// TestMain removes the variable.
var program = os.Getenv("QUORATE_BINARY")

func TestSplitTakesAnyKeyTwiceAndIgnoresTheEnvironment(t *testing.T) {
	t.Setenv("QUORATE_BINARY", program)
	cluster := quoratetest.Start(t, quoratetest.Nodes(1))
	list := exec.Command(program, "shard", "list", "-o", "json", "--endpoints", cluster.Endpoints)
	list.Env = os.Environ()

	t.Setenv("QUORATE_TLS_DIR", t.TempDir())
	for _, key := range []string{"m", "m", "-\x00\xff"} {
		cluster.Split(key)
	}

	printed, err := list.Output()
	var listed struct{ Shards []any }
	if json.Unmarshal(printed, &listed); len(listed.Shards) != 3 {
		t.Fatalf("expected three shards, got %s, %v", printed, err)
	}
}
