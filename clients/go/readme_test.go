package quorate

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// tests/release runs the first block, which is a whole program.
func TestReadmeShowsTheExamplesThatRun(t *testing.T) {
	read := func(name string) string { return strings.ReplaceAll(string(must(os.ReadFile(name))), "\t", "") }
	examples := read("example_test.go") + read("queue_example_test.go")
	for _, block := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(read("README.md"), -1)[1:] {
		if !strings.Contains(examples, block[1]) {
			t.Errorf("no example has this block:\n%s", block[1])
		}
	}
}
