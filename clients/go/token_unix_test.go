//go:build unix

// A token from a named pipe.

package quorate

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestTokenFromAPipeIsReadOnce(t *testing.T) {
	path := filepath.Join(t.TempDir(), "token")
	token := "qt_" + strings.Repeat("1", 64)
	is(t, syscall.Mkfifo(path, 0o600), nil)
	go os.WriteFile(path, []byte(token), 0o600)
	source := must(newTokenSource(Config{TokenFile: path}))

	// A second read of the pipe would block the test.
	is(t, os.Remove(path), nil)
	equal(t, source.maybeReread(), false)
	equal(t, source.current(), token)
}
