// gRPC on one connection of net/http, which therefore repeats nothing by itself.

package quorate

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const (
	// Without pings, a watch on a paused node would be silent forever.
	pingInterval = 2 * time.Second
	pingTimeout  = 2 * time.Second
	// A ping waits behind the requests before it. A node gives a request this time to arrive.
	pingTimeoutLarge = 30 * time.Second
	idleTimeMax      = 90 * time.Second

	// What a watch that is not read keeps in memory.
	callWindowBytes = 1 << 20
	// The status of a node grows with its shards.
	messageBytesMax    = 64 << 20
	messageHeaderBytes = 5

	statusOK            = "0"
	statusUnimplemented = "12"
)

type conn struct {
	http    *http.ClientConn
	socket  *socket
	address string
	token   *tokenSource
}

// newConn returns when the server has accepted the socket. It closes the socket after an error.
func newConn(ctx context.Context, s *socket, address string, token *tokenSource, pingTimeout time.Duration) (*conn, error) {
	transport := &http.Transport{
		// The socket has done TLS already.
		DialContext:        func(context.Context, string, string) (net.Conn, error) { return s, nil },
		Protocols:          new(http.Protocols),
		DisableCompression: true,
		IdleConnTimeout:    idleTimeMax,
		HTTP2: &http.HTTP2Config{
			SendPingTimeout:           pingInterval,
			PingTimeout:               pingTimeout,
			WriteByteTimeout:          pingTimeoutLarge,
			MaxReceiveBufferPerStream: callWindowBytes,
		},
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer context.AfterFunc(ctx, func() { s.Close() })()

	opened, err := transport.NewClientConn(ctx, "http", address)
	if err == nil {
		err = s.greeting()
	}
	if errors.Is(err, net.ErrClosed) {
		err = errors.New("the server does not answer")
	}
	if err != nil {
		s.Close()
		return nil, err
	}
	return &conn{http: opened, socket: s, address: address, token: token}, nil
}

// call returns the messages of the response, at least one. The context has a deadline.
func (c *conn) call(ctx context.Context, m *method, request []byte) ([][]byte, *failure) {
	response, f := c.start(ctx, m, bytes.NewReader(framed(request)), timeoutMs(timeLeft(ctx)))
	if f != nil {
		return nil, f
	}
	defer response.Body.Close()

	var messages [][]byte
	for {
		message, f := response.next()
		if f == failureEnd && len(messages) > 0 {
			return messages, nil
		}
		if f != nil {
			return nil, f
		}
		messages = append(messages, message)
	}
}

// start begins a call, without a time limit at the node if limitMs is 0. The caller closes the response.
func (c *conn) start(ctx context.Context, m *method, body io.Reader, limitMs uint32) (*response, *failure) {
	target := url.URL{Scheme: c.socket.scheme, Host: c.socket.authority, Path: m.path}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, target.String(), body)
	if err != nil {
		return nil, notSent(c.address, err)
	}
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	if limitMs > 0 {
		request.Header.Set("Grpc-Timeout", strconv.Itoa(int(limitMs))+"m")
	}
	if token := c.token.current(); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}

	answer, err := c.http.RoundTrip(request)
	if err != nil {
		return nil, c.broken(err)
	}
	if answer.StatusCode != http.StatusOK {
		answer.Body.Close()
		return nil, noAnswer(c.address, "HTTP status "+answer.Status+"; unless this is a proxy, "+portAdvice)
	}
	return &response{answer, c, m}, nil
}

// broken returns the failure of a call that has ended without a status.
func (c *conn) broken(err error) *failure {
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return noAnswer(c.address, "no answer in time")
	}
	f := noAnswer(c.address, err)
	// net/http has no value for this error.
	f.isConnLost = strings.Contains(err.Error(), "client connection lost")
	return f
}

// failureEnd follows the last message of a successful call.
var failureEnd = noAnswer("the node", "it has ended the call")

type response struct {
	*http.Response
	conn   *conn
	method *method
}

// next waits for a message.
func (r *response) next() ([]byte, *failure) {
	var header [messageHeaderBytes]byte
	if _, err := io.ReadFull(r.Body, header[:]); err == io.EOF {
		return nil, r.status()
	} else if err != nil {
		return nil, r.conn.broken(err)
	}

	length := binary.BigEndian.Uint32(header[1:])
	if header[0] != 0 || length > messageBytesMax {
		return nil, noAnswer(r.conn.address, errDamaged)
	}
	message := make([]byte, length)
	if _, err := io.ReadFull(r.Body, message); err != nil {
		return nil, r.conn.broken(err)
	}
	return message, nil
}

func (r *response) status() *failure {
	// A call without a message has its status in the headers.
	get := func(name string) string { return cmp.Or(r.Trailer.Get(name), r.Header.Get(name)) }

	switch code := get("Grpc-Status"); {
	case code == statusOK:
		return failureEnd
	case code == statusUnimplemented:
		f := noAnswer(r.conn.address, "this is a port of another API, such as etcd's; "+portAdvice)
		f.isUnimplemented = true
		return f
	default:
		text, _ := url.PathUnescape(get("Grpc-Message"))
		details, _ := base64.RawStdEncoding.DecodeString(strings.TrimRight(get("Grpc-Status-Details-Bin"), "="))
		return failureOfStatus(r.conn.address, cmp.Or(text, get("Grpc-Message"), "gRPC status "+strconv.Quote(code)), details)
	}
}

func framed(message []byte) []byte {
	header := make([]byte, 1, messageHeaderBytes+len(message))
	return append(binary.BigEndian.AppendUint32(header, uint32(len(message))), message...)
}

// timeoutMs is never 0, which means the default in the protocol.
func timeoutMs(left time.Duration) uint32 {
	return uint32(max(left.Milliseconds(), 1))
}
