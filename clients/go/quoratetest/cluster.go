//go:build unix

// Package quoratetest starts a cluster of real nodes for one test, which can kill and pause them.
// It runs `quorate dev --temporary`. The program is QUORATE_BINARY, or quorate in PATH.
package quoratetest

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"quorate.example/quorate"
)

const logLinesShown = 30

// Cluster is a new cluster on free ports. If one of its methods fails, it ends the test with Fatal.
type Cluster struct {
	// Endpoints has the addresses of all nodes, separated by commas as in QUORATE_ENDPOINTS.
	Endpoints string
	Nodes     []Node

	t    testing.TB
	path string // of the program
	// mu is held from a command until its answer.
	mu       sync.Mutex
	commands io.Writer
	answers  *json.Decoder
	errors   io.Reader
}

// Node has the addresses of a node for gRPC, the console, the HTTP API and the etcd API, and the file with its log.
type Node struct {
	Name, Client, HTTP, API, Etcd, Log string
}

// Option changes the cluster of [Start].
type Option func(*settings)

type settings struct {
	nodes int
}

// Nodes sets the number of nodes, from 1 to 9. The default is 3.
func Nodes(count int) Option {
	return func(s *settings) { s.nodes = count }
}

// Start returns when all nodes are ready. Their processes and files are removed when the test ends or is killed.
// A failed test shows the end of their logs.
func Start(t testing.TB, options ...Option) *Cluster {
	t.Helper()
	s := settings{nodes: 3}
	for _, option := range options {
		option(&s)
	}

	path := cmp.Or(os.Getenv("QUORATE_BINARY"), "quorate")
	program := exec.Command(path, "dev", "--temporary", "-o", "json", "--nodes", strconv.Itoa(s.nodes))
	// In its own group, the program survives a kill of the test's group, and can remove its files.
	program.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stdin, stdinErr := program.StdinPipe()
	stdout, stdoutErr := program.StdoutPipe()
	stderr, stderrErr := program.StderrPipe()
	if err := errors.Join(stdinErr, stdoutErr, stderrErr); err != nil {
		t.Fatal(err)
	}
	if err := program.Start(); err != nil {
		t.Fatalf("%v; put the program from the archive of a release into PATH, or set QUORATE_BINARY to its path", err)
	}

	c := &Cluster{t: t, path: path, commands: stdin, answers: json.NewDecoder(stdout), errors: stderr}
	t.Cleanup(func() {
		if t.Failed() {
			c.showLogs()
		}
		stdin.Close()
		program.Wait()
	})
	c.read(c)
	return c
}

// Client returns a new client, which is closed when the test ends.
func (c *Cluster) Client() *quorate.Client {
	c.t.Helper()
	db, err := quorate.NewWithoutEnvironment(quorate.Config{Endpoints: []string{c.Endpoints}})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { db.Close() })
	return db
}

// Split lets a shard begin at a key, unless one does. It also turns merging off, so that the shards stay apart.
func (c *Cluster) Split(key string) {
	c.t.Helper()
	c.run("placement", "set", "merge_bytes", "0")
	c.run("shard", "split", "--hex", "--at", hex.EncodeToString([]byte(key)))
}

// Leader returns the name of the node that leads the shard of a key.
func (c *Cluster) Leader(key string) string {
	c.t.Helper()
	return c.ask("leader", key)
}

// LeaderWithin is like [Cluster.Leader], for a key in a keyspace.
func (c *Cluster) LeaderWithin(keyspace, key string) string {
	c.t.Helper()
	return c.ask("leader", key, keyspace)
}

// KillLeader kills the node that leads the shard of a key, and returns its name.
func (c *Cluster) KillLeader(key string) string {
	c.t.Helper()
	return c.ask("kill-leader", key)
}

// Kill ends a node with SIGKILL. It stays down until its restart.
func (c *Cluster) Kill(node string) {
	c.t.Helper()
	c.ask("kill", node)
}

// Pause stops a node with SIGSTOP. Its connections stay open, but it does not answer.
func (c *Cluster) Pause(node string) {
	c.t.Helper()
	c.ask("pause", node)
}

// Resume lets a paused node continue.
func (c *Cluster) Resume(node string) {
	c.t.Helper()
	c.ask("resume", node)
}

// Restart starts a node again with its data and addresses. If a majority runs, it waits until the node is ready.
func (c *Cluster) Restart(node string) {
	c.t.Helper()
	c.ask("restart", node)
}

func (c *Cluster) run(arguments ...string) {
	c.t.Helper()
	program := exec.Command(c.path, append(arguments, "--endpoints", c.Endpoints, "--timeout", "1m")...)
	// Variables such as QUORATE_TLS_DIR are meant for another cluster.
	program.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool { return strings.HasPrefix(variable, "QUORATE_") })
	if printed, err := program.CombinedOutput(); err != nil {
		c.t.Fatalf("quorate %s: %v: %s", strings.Join(arguments, " "), err, printed)
	}
}

func (c *Cluster) ask(command string, arguments ...string) string {
	c.t.Helper()
	for _, argument := range arguments {
		command += " " + url.PathEscape(argument)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	// If the program has ended, read reports why.
	fmt.Fprintln(c.commands, command)
	var answer struct{ Node, Error string }
	c.read(&answer)
	if answer.Error != "" {
		c.t.Fatalf("%s: %s", command, answer.Error)
	}
	return answer.Node
}

func (c *Cluster) read(into any) {
	c.t.Helper()
	err := c.answers.Decode(into)
	if err == io.EOF {
		reason, _ := io.ReadAll(c.errors)
		c.t.Fatalf("quorate dev has ended: %s", reason)
	}
	if err != nil {
		c.t.Fatalf("read the output of quorate dev: %v", err)
	}
}

func (c *Cluster) showLogs() {
	for _, node := range c.Nodes {
		log, _ := os.ReadFile(node.Log)
		lines := strings.Split(strings.TrimSpace(string(log)), "\n")
		c.t.Logf("end of the log of %s:\n%s", node.Name, strings.Join(lines[max(0, len(lines)-logLinesShown):], "\n"))
	}
}
