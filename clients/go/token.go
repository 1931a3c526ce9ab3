// The token of a user, which a file can replace while the client runs.

package quorate

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"
)

const tokenReadInterval = time.Second

// A shorter token is in a file that is only half written.
var wholeTokenPattern = regexp.MustCompile(`^qt_[!-~]{64,}$`)

// tokenSource has the last token that could be read. The zero value has none.
type tokenSource struct {
	path string // empty if the token never changes

	mu     sync.Mutex
	token  string
	readAt time.Time
}

func newTokenSource(c Config) (*tokenSource, error) {
	s := &tokenSource{token: trimToken(c.Token)}
	if c.TokenFile == "" {
		return s, nil
	}

	// A second read of a pipe would wait for another writer.
	info, err := os.Stat(c.TokenFile)
	isReadOnce := err == nil && !info.Mode().IsRegular()

	// The program may change its working directory later.
	if s.path, err = filepath.Abs(c.TokenFile); err == nil {
		err = s.read()
	}
	if err != nil {
		return nil, invalid("TokenFile", "%v", err)
	}
	if isReadOnce {
		s.path = ""
	}
	return s, nil
}

func (s *tokenSource) current() string {
	if s.path == "" {
		return s.token
	}
	s.mu.Lock()
	defer s.mu.Unlock()

	if time.Since(s.readAt) >= tokenReadInterval {
		s.read()
	}
	return s.token
}

// maybeReread reads the file at once, and reports whether there is one.
func (s *tokenSource) maybeReread() bool {
	if s.path == "" {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()

	s.read()
	return true
}

// read keeps the token after an error, since the file may be in the middle of its replacement.
func (s *tokenSource) read() error {
	s.readAt = time.Now()
	content, err := os.ReadFile(s.path)
	if err != nil {
		return err
	}

	token := trimToken(string(content))
	if !wholeTokenPattern.MatchString(token) {
		return fmt.Errorf("%s contains no token; create one with `quorate user token`", s.path)
	}
	s.token = token
	return nil
}

// trimToken removes what an editor adds to a file.
func trimToken(text string) string {
	return strings.TrimSpace(strings.TrimPrefix(text, byteOrderMark))
}
