// Opens sockets, with TLS if the client has it, and explains why a port refuses them.

package quorate

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
)

const (
	byteOrderMark = "\ufeff"
	portAdvice    = "use the port for clients, 7400 by default"

	frameHeaderBytes = 9
	frameSettings    = 4
	frameGoAway      = 7
)

type dialer struct {
	tlsDir, tlsName string

	mu  sync.Mutex
	tls *tls.Config // nil without TLS
}

func newDialer(c Config) (*dialer, error) {
	d := &dialer{tls: c.TLS.Clone(), tlsName: c.TLSName}
	if c.TLSDir == "" {
		return d, nil
	}

	// The program may change its working directory later.
	var err error
	if d.tlsDir, err = filepath.Abs(c.TLSDir); err == nil {
		d.tls, err = readTLSDir(d.tlsDir)
	}
	if err != nil {
		return nil, invalid("TLSDir", "%v", err)
	}
	return d, nil
}

// resolve returns IP:PORT for each address of the host.
func resolve(ctx context.Context, address string) ([]string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}

	resolved, err := net.DefaultResolver.LookupHost(ctx, host)
	for i, ip := range resolved {
		resolved[i] = net.JoinHostPort(ip, port)
	}
	return resolved, err
}

// openFirst returns the first connection that opens, or the most useful error if none does. Each address has a head
// start over the next one. net.Dialer would stay with a frozen node, whose kernel still accepts connections.
func openFirst(ctx context.Context, resolved []string, open func(context.Context, string) (*conn, error)) (*conn, error) {
	type opening struct {
		conn *conn
		err  error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var first *conn
	var reported error
	ended := make(chan opening)
	for running := 0; running > 0 || len(resolved) > 0; {
		if len(resolved) > 0 {
			go func(address string) {
				c, err := open(ctx, address)
				ended <- opening{c, err}
			}(resolved[0])
			resolved = resolved[1:]
			running++
		}

		select {
		case <-time.After(probeInterval):
		case result := <-ended:
			running--
			if result.err != nil {
				reported = moreUsefulDialError(reported, result.err)
			} else if first != nil {
				result.conn.http.Close()
			} else {
				first = result.conn
				resolved = nil
				cancel()
			}
		}
	}

	if first == nil {
		return nil, reported
	}
	return first, nil
}

// moreUsefulDialError prefers the error of a server, such as a wrong certificate, to an address without one.
func moreUsefulDialError(earlier, later error) error {
	if failed, _ := errors.AsType[*net.OpError](earlier); earlier == nil || failed != nil && failed.Op == "dial" {
		return later
	}
	return earlier
}

// dial takes an address, and one of its results of resolve.
func (d *dialer) dial(ctx context.Context, address, resolved string) (*socket, error) {
	plain, err := new(net.Dialer).DialContext(ctx, "tcp", resolved)
	if err != nil {
		return nil, err
	}
	config := d.currentTLS()
	if config == nil {
		return newSocket(plain, plain, "http", address), nil
	}

	config.ServerName = cmp.Or(d.tlsName, "node.quorate")
	config.NextProtos = []string{"h2"}
	secure := tls.Client(plain, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		plain.Close()
		if ctx.Err() != nil {
			return nil, err
		}
		return nil, fmt.Errorf("%w; check TLSDir, TLSName, and that the node uses TLS", err)
	}
	// A proxy that ends TLS selects its server by the authority.
	return newSocket(secure, plain, "https", cmp.Or(d.tlsName, address)), nil
}

// currentTLS returns a copy. While the files are being replaced, it has the last ones that could be read.
func (d *dialer) currentTLS() *tls.Config {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.tlsDir != "" {
		// Without its certificate, the client would have other rights.
		if read, err := readTLSDir(d.tlsDir); err == nil && len(read.Certificates) >= len(d.tls.Certificates) {
			d.tls = read
		}
	}
	return d.tls.Clone()
}

func readTLSDir(dir string) (*tls.Config, error) {
	read := func(name string) ([]byte, error) {
		content, err := os.ReadFile(filepath.Join(dir, name))
		return bytes.ReplaceAll(content, []byte(byteOrderMark), nil), err
	}

	config := &tls.Config{RootCAs: x509.NewCertPool()}
	authorities, err := read("ca.crt")
	if err != nil {
		return nil, err
	}
	if !config.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("ca.crt in %s contains no certificate in PEM format", dir)
	}

	certificate, certificateErr := read("tls.crt")
	key, keyErr := read("tls.key")
	if errors.Is(certificateErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		return config, nil
	}
	own, err := tls.X509KeyPair(certificate, key)
	if err = cmp.Or(certificateErr, keyErr, err); err != nil {
		return nil, fmt.Errorf("tls.crt and tls.key in %s: %w", dir, err)
	}

	config.Certificates = []tls.Certificate{own}
	// By default, a certificate of another CA would silently be left out.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &own, nil }
	return config, nil
}

// socket checks the first frame of the server. For a wrong one, net/http would write to the global log, and
// report only a protocol error.
type socket struct {
	net.Conn
	plain     net.Conn
	scheme    string
	authority string
	reader    *bufio.Reader
	greeting  func() error // waits for the first frame
	created   time.Time
	readAfter atomic.Int64 // the duration from created to the last bytes that arrived
}

func newSocket(conn, plain net.Conn, scheme, authority string) *socket {
	s := &socket{Conn: conn, plain: plain, scheme: scheme, authority: authority, reader: bufio.NewReaderSize(conn, 32<<10)}
	s.created = time.Now()
	s.greeting = sync.OnceValue(s.checkGreeting)
	return s
}

func (s *socket) Read(into []byte) (int, error) {
	if err := s.greeting(); err != nil {
		return 0, err
	}
	count, err := s.reader.Read(into)
	if count > 0 {
		s.readAfter.Store(int64(time.Since(s.created)))
	}
	return count, err
}

// quietTime returns the time since the last bytes arrived.
func (s *socket) quietTime() time.Duration {
	return time.Since(s.created) - time.Duration(s.readAfter.Load())
}

// Close sends no last message of TLS, which could wait for a paused node.
func (s *socket) Close() error {
	return s.plain.Close()
}

func (s *socket) checkGreeting() error {
	header, err := s.reader.Peek(frameHeaderBytes)
	switch {
	case err != nil:
		// With TLS 1.3, a refused certificate shows only here.
		return fmt.Errorf("the server has not accepted the connection: %w", err)
	case header[3] == frameGoAway && s.scheme == "http":
		return errors.New("this port requires TLS; set TLSDir or QUORATE_TLS_DIR")
	case header[3] != frameSettings:
		return errors.New("this is no port for gRPC; " + portAdvice)
	}
	return nil
}
