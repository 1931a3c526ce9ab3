// Nodes as child processes, and a relay. All tests and examples share a cluster, and each uses its own keys.

package quorate

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A debug build on a busy machine is slow. Only a failing test waits this long.
const patience = 2 * time.Minute

var (
	program = os.Getenv("QUORATE_BINARY")
	// shared has three nodes, and shards that begin at "h" and "seat/m".
	shared *cluster
)

func TestMain(m *testing.M) {
	if flag.Parse(); flag.Lookup("test.fuzz").Value.String() != "" {
		os.Exit(m.Run())
	}
	if program == "" {
		fmt.Println("set QUORATE_BINARY to the absolute path of the program quorate")
		os.Exit(2)
	}
	// The variables of the user could name another cluster.
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "QUORATE_") {
			os.Unsetenv(name)
		}
	}

	dir := must(os.MkdirTemp("", "quorate-go-"))
	defer os.RemoveAll(dir)
	shared = startCluster(dir, newHost(), 3, "")
	defer shared.stop()
	os.Setenv("QUORATE_ENDPOINTS", strings.Join(shared.addresses, ","))
	shared.run("placement set merge_bytes 0")
	shared.run("shard split --at h --at seat/m")
	m.Run()
}

type cluster struct {
	dir       string
	addresses []string
	nodes     []*exec.Cmd
}

// newHost returns a loopback address on which no other program has ports.
func newHost() string {
	return fmt.Sprintf("127.%d.%d.%d", 64+rand.N(190), rand.N(256), 1+rand.N(254))
}

func startCluster(dir, host string, size int, flags string) *cluster {
	c := &cluster{dir: dir}
	flags += fmt.Sprint(" --initial-cluster-token go", rand.Uint32())
	var members []string
	for i := range size {
		c.addresses = append(c.addresses, fmt.Sprintf("%s:174%d0", host, i))
		members = append(members, fmt.Sprintf("n%d=%s:174%[1]d1", i, host))
	}

	for i := range size {
		const serve = "serve --cache-bytes 64MiB --name n%d --data-dir n%[1]d --listen-client %s:174%[1]d0 --listen-node %s:174%[1]d1 " +
			"--listen-http %s:174%[1]d2 --initial-cluster %[3]s --stop-on-stdin-close --log error %s"
		node := command(dir, program, fmt.Sprintf(serve, i, host, strings.Join(members, ","), flags))
		node.Stderr = os.Stderr
		must(node.StdinPipe())
		c.nodes = append(c.nodes, must(node, node.Start()))
	}
	return c
}

func (c *cluster) stop() {
	for _, node := range c.nodes {
		node.Process.Kill()
		node.Wait()
	}
}

// run returns the output of a command.
func (c *cluster) run(words string) string {
	return output(c.command(words))
}

func (c *cluster) command(words string) *exec.Cmd {
	return command(c.dir, program, words+" --timeout 2m --endpoints "+c.addresses[0])
}

func command(dir, program, words string) *exec.Cmd {
	c := exec.Command(program, strings.Fields(words)...)
	c.Dir = dir
	return c
}

func output(c *exec.Cmd) string {
	printed, err := c.Output()
	if exit, ok := err.(*exec.ExitError); ok {
		panic(fmt.Sprintf("%v: %s", c, exit.Stderr))
	}
	return string(must(printed, err))
}

func inCheckout(path string) string {
	return must(filepath.Abs("../../" + path))
}

func connect(t testing.TB, config Config) *Client {
	config.Timeout = cmp.Or(config.Timeout, patience)
	db := must(New(config))
	t.Cleanup(func() { db.Close() })
	return db
}

// connectThrough returns a client that reaches every node through one address.
func connectThrough(t *testing.T, address string, config Config) *Client {
	config = config.withDefaults(os.Getenv)
	// Only the routes of the pool learn of the nodes.
	p := newPool(config, &dialer{}, newRoutes([]string{address}, nil), &tokenSource{})
	db := &Client{sender: newSender(p, newRoutes([]string{address}, nil), patience, config.Logger)}
	t.Cleanup(func() { db.Close() })
	return db
}

func openStream(t *testing.T, db *Client) {
	until(t, "the stream is open", func() bool {
		is(t, errorOf(db.Get(t.Context(), "absent")), ErrNotFound)
		s := db.sender.transport.(*pool).stream(db.sender.routes.next(nil))
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.phase == streamOpen
	})
}

func until(t *testing.T, what string, isSo func() bool) {
	t.Helper()
	for began := time.Now(); !isSo(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > patience {
			t.Fatal("waited in vain until", what)
		}
	}
}

// relay returns an address that leads to the first node. If pass returns false for some bytes, they are lost
// with their connection.
func relay(t *testing.T, pass func(data []byte, isAnswer bool) bool) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	forward := func(from, to io.ReadWriteCloser, isAnswer bool) {
		defer to.Close()
		for buffer := make([]byte, 16<<10); ; {
			count, err := from.Read(buffer)
			if err != nil || !pass(buffer[:count], isAnswer) {
				return
			}
			to.Write(buffer[:count])
		}
	}

	go func() {
		for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
			far := must(net.Dial("tcp", shared.addresses[0]))
			go forward(near, far, false)
			go forward(far, near, true)
		}
	}()
	return listener.Addr().String()
}
