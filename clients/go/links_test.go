// Broken and slow connections, a proxy, and TLS, with real nodes.

package quorate

import (
	"bytes"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

func TestWriteWhoseAnswerIsLostIsAppliedOnce(t *testing.T) {
	for key, config := range map[string]Config{"lost/stream": {}, "lost/call": {DisableStream: true}} {
		direct := connect(t, Config{})
		var attempts atomic.Int32
		var isLost atomic.Bool
		db := connectThrough(t, relay(t, func(data []byte, isAnswer bool) bool {
			if !isAnswer && bytes.Contains(data, []byte(key)) {
				attempts.Add(1)
			}
			return !isAnswer || attempts.Load() == 0 || errorOf(direct.Get(t.Context(), key)) != nil || isLost.Swap(true)
		}), config)
		if !config.DisableStream {
			openStream(t, db)
		}

		equal(t, must(db.Add(t.Context(), key, 1)), 1)
		equal(t, string(must(direct.Get(t.Context(), key)).Value), "1")
		equal(t, isLost.Load() && attempts.Load() > 1, true)
	}
}

func TestLargestValuePassesASlowLink(t *testing.T) {
	t.Parallel()
	db := connectThrough(t, relay(t, func(data []byte, _ bool) bool {
		time.Sleep(time.Duration(len(data)) * timePerByte)
		return true
	}), Config{})
	must(db.Put(t.Context(), "large", make([]byte, valueBytesMax)))
	equal(t, len(must(db.Get(t.Context(), "large")).Value), valueBytesMax)
}

func TestWatchAloneLeavesItsPausedNode(t *testing.T) {
	watch := must(connect(t, Config{Endpoints: shared.addresses[:1]}).Watch(t.Context(), Key("paused")))
	shared.nodes[0].Process.Signal(syscall.SIGSTOP)
	defer shared.nodes[0].Process.Signal(syscall.SIGCONT)
	version := must(connect(t, Config{}).Put(t.Context(), "paused", nil))
	equal(t, nextChange(watch).Version, version)
}

func TestFrozenAndStoppedNodesAmongTheAddressesOfANameArePassed(t *testing.T) {
	frozen := must(net.Listen("tcp", newHost()+":0"))
	defer frozen.Close()
	stopped := must(net.Listen("tcp", newHost()+":0"))
	stopped.Close()
	resolved := []string{frozen.Addr().String(), stopped.Addr().String(), shared.addresses[0]}

	p := connect(t, Config{}).sender.transport.(*pool)
	c := must(p.openAny(t.Context(), "kv.test:7400", resolved, useSmall))
	defer c.http.Close()
	equal(t, c.socket.RemoteAddr().String(), shared.addresses[0])
}

func TestWatchNoticesThatAnotherClusterHasItsEndpoint(t *testing.T) {
	t.Parallel()
	host := newHost()
	lost := startCluster(t.TempDir(), host, 1, "")
	db := connect(t, Config{Endpoints: lost.addresses})
	must(db.Put(t.Context(), "lost", nil))
	fromNow := must(db.Watch(t.Context(), All()))
	current := must(db.Watch(t.Context(), All(), Current(), After(must(fromNow.next()).Version)))

	lost.stop()
	defer startCluster(t.TempDir(), host, 1, "").stop()
	// A write could still be sent on the lost connection, and would then not be repeated in another cluster.
	is(t, errorOf(db.Get(t.Context(), "lost")), ErrNotFound)
	must(db.Put(t.Context(), "restored", nil))
	equal(t, nextChange(current).Kind, EventReset)
	for event, err := range fromNow.Events() {
		if event.Kind != EventResolved {
			is(t, err, ErrHistoryLost)
		}
	}
}

func TestCallsWorkThroughNginxAsTheManualSetsItUp(t *testing.T) {
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin")
	if _, err := exec.LookPath("nginx"); err != nil {
		t.Skip(err)
	}
	dir, address := t.TempDir(), newHost()+":18400"
	block := regexp.MustCompile("(?s)```nginx\n(.*?)```").FindSubmatch(must(os.ReadFile(inCheckout("docs/clients.md"))))[1]
	settings := strings.Replace(string(block), "8400", address, 1)
	for i, node := range shared.addresses {
		settings = strings.Replace(settings, fmt.Sprintf("127.0.0.1:74%d0", i), node, 1)
	}
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		settings += kind + "_temp_path temp;"
	}
	settings = "daemon off; master_process off; pid pid; events {} http { access_log off; " + settings + "}"
	is(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(settings), 0o600), nil)

	nginx := command(dir, "nginx", "-p . -c nginx.conf -e stderr")
	is(t, nginx.Start(), nil)
	defer nginx.Wait()
	defer nginx.Process.Kill()
	db := connectThrough(t, address, Config{})
	openStream(t, db)
	useAllCalls(t, db, "nginx")
}

func TestProxyAtAnHTTPSEndpointGetsTheTLSNameAsAuthority(t *testing.T) {
	var authority atomic.Value
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		authority.Store(r.Host)
	}))
	proxy.EnableHTTP2 = true
	proxy.StartTLS()
	defer proxy.Close()

	trust := proxy.Client().Transport.(*http.Transport).TLSClientConfig
	db := connect(t, Config{Endpoints: []string{proxy.URL}, TLS: trust, TLSName: "example.com"})
	go db.Get(t.Context(), "k")
	until(t, "the proxy has a request", func() bool { return authority.Load() != nil })
	equal(t, authority.Load(), "example.com")
}

// refusal returns the error of a write that reaches no node.
func refusal(t *testing.T, address string, config Config) error {
	config.Endpoints = []string{address}
	p := connect(t, config).sender.transport.(*pool)
	_, f := p.acquire(t.Context(), address, useSmall)
	equal(t, f != nil && !f.mayBeApplied, true)
	return f.toError()
}

func TestWrongPortsAreExplained(t *testing.T) {
	says(t, refusal(t, strings.TrimSuffix(shared.addresses[0], "0")+"2", Config{}), portAdvice)
	says(t, refusal(t, newHost()+":17400", Config{}), "connection refused")
}

func TestCertificatesAndTokensWorkInBothWaysToUseACompanysCA(t *testing.T) {
	t.Parallel()
	for _, way := range []struct{ asRoot, flags, name string }{
		{" --tls-dir certs/n0", " --external-tls-dir kv", "kv.example.com"},
		{" --tls-dir kv --tls-name kv.example.com", "", "kv.example.com"},
	} {
		dir, issue := t.TempDir(), inCheckout("tests/support/company-cert")
		output(command(dir, program, "cert node n0"))
		output(command(dir, issue, "kv ec /CN=kv serverAuth,clientAuth DNS:"+way.name))
		output(command(dir, issue, "shop rsa /CN=shop clientAuth"))
		output(command(dir, issue, "unlisted ec /CN=unlisted clientAuth"))
		output(command(dir, issue, "server ec /CN=shop serverAuth"))
		c := startCluster(dir, newHost(), 1, way.asRoot+way.flags)
		defer c.stop()
		c.run("role set shop --prefix shop/ --read --write" + way.asRoot)
		token := c.run("user create shop --role shop --certificate external:shop --token" + way.asRoot)

		as := func(holder, name, token string) Config {
			return Config{Endpoints: c.addresses, TLSDir: filepath.Join(dir, holder), TLSName: name, Token: token}
		}
		own := Config{Endpoints: c.addresses, TLS: must(readTLSDir(filepath.Join(dir, "shop"))), TLSName: way.name}
		for _, config := range []Config{as("shop", way.name, ""), as("company", way.name, token), own} {
			db := connect(t, config)
			must(db.Put(t.Context(), "shop/a", nil))
			is(t, errorOf(db.Put(t.Context(), "other", nil)), ErrDenied)
		}
		if way.flags != "" {
			must(connect(t, as("certs", "", token)).Get(t.Context(), "shop/a"))
		}

		is(t, errorOf(connect(t, as("unlisted", way.name, "")).Put(t.Context(), "shop/a", nil)), ErrDenied)
		is(t, errorOf(New(as("shop", "10.0.0.1", ""))), ErrInvalid)
		says(t, refusal(t, c.addresses[0], as("server", way.name, "")), "remote error: tls")
		says(t, refusal(t, c.addresses[0], as("shop", "other.example.com", "")), "is valid for kv.example.com")
		says(t, refusal(t, c.addresses[0], Config{}), "set TLSDir")
	}
}
