// The options of a client, and their checks.

package quorate

import (
	"cmp"
	"crypto/tls"
	"encoding/hex"
	"log/slog"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Config says how a client connects. The zero value takes everything from the environment.
type Config struct {
	// Endpoints are nodes as HOST:PORT. The client learns the others from them.
	// Default: QUORATE_ENDPOINTS, or 127.0.0.1:7400.
	Endpoints []string
	// Timeout limits each request with all its retries, if its context has no deadline. Default: 10 seconds.
	Timeout time.Duration
	// Cluster is the id that `quorate status` prints. Nodes of other clusters refuse the requests.
	Cluster string

	// TLSDir is a directory with ca.crt, and for a client certificate also tls.crt and tls.key. Each new
	// connection reads them again. Default: QUORATE_TLS_DIR, or no TLS.
	TLSDir string
	// TLS is an alternative to TLSDir.
	TLS *tls.Config
	// TLSName is the DNS name in the certificates of all nodes.
	// Default: TLS.ServerName, QUORATE_TLS_NAME, or node.quorate.
	TLSName string
	// Token identifies a user, and needs TLS. Default: QUORATE_ACCESS_TOKEN.
	Token string

	// DisableStream makes each request a gRPC call, for a proxy that must see each one. By default, small
	// requests share the messages of a stream, which is faster.
	DisableStream bool
	// Logger gets failed attempts at the level Debug, and problems of locks and watches at Warn.
	// Default: none.
	Logger *slog.Logger
}

var (
	hostPattern    = regexp.MustCompile(`^[\w.:%-]+$`)
	tlsNamePattern = regexp.MustCompile(`^([\w-]+\.)*[\w-]*[A-Za-z][\w-]*\.?$`)
	tokenPattern   = regexp.MustCompile(`^qt_[!-~]+$`)
)

func (c Config) withDefaults() Config {
	if len(c.Endpoints) == 0 {
		c.Endpoints = []string{cmp.Or(os.Getenv("QUORATE_ENDPOINTS"), "127.0.0.1:7400")}
	}
	if c.TLS == nil {
		c.TLSDir = cmp.Or(c.TLSDir, os.Getenv("QUORATE_TLS_DIR"))
	} else {
		c.TLSName = cmp.Or(c.TLSName, c.TLS.ServerName)
	}

	c.TLSName = cmp.Or(c.TLSName, os.Getenv("QUORATE_TLS_NAME"))
	c.Token = cmp.Or(c.Token, os.Getenv("QUORATE_ACCESS_TOKEN"))
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	return c
}

func (c Config) check() error {
	hasTLS := c.TLS != nil || c.TLSDir != ""
	switch {
	case c.Timeout < 0:
		return invalid("Timeout", "must not be negative")
	case c.TLS != nil && c.TLSDir != "":
		return invalid("TLS", "cannot be combined with TLSDir")
	case c.Token != "" && !hasTLS:
		return invalid("Token", "is only sent with TLS; set TLSDir or QUORATE_TLS_DIR")
	case c.Token != "" && !tokenPattern.MatchString(c.token()):
		return invalid("Token", "is no token; create one with `quorate user token`")
	case c.TLSName != "" && !hasTLS:
		return invalid("TLSName", "needs TLS; set TLSDir or QUORATE_TLS_DIR")
	case c.TLSName != "" && !tlsNamePattern.MatchString(c.TLSName):
		return invalid("TLSName", "must be a DNS name, without a wildcard or a port, and not an IP address")
	}
	return nil
}

// token removes what an editor adds to a file.
func (c Config) token() string {
	return strings.TrimSpace(strings.TrimPrefix(c.Token, byteOrderMark))
}

func (c Config) routes() (*routes, error) {
	var addresses []string
	for address := range strings.FieldsSeq(strings.ReplaceAll(strings.Join(c.Endpoints, " "), ",", " ")) {
		address = strings.TrimSuffix(strings.TrimPrefix(address, "http://"), "/")
		host, digits, _ := net.SplitHostPort(address)
		if port, err := strconv.ParseUint(digits, 10, 16); err != nil || port == 0 || !hostPattern.MatchString(host) {
			return nil, invalid("Endpoints", "%q is not HOST:PORT", address)
		}
		if !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	if len(addresses) == 0 {
		return nil, invalid("Endpoints", "name at least one node")
	}

	cluster, err := hex.DecodeString(strings.ReplaceAll(c.Cluster, "-", ""))
	if err != nil || c.Cluster != "" && len(cluster) != 16 {
		return nil, invalid("Cluster", "%q does not have 32 hex digits", c.Cluster)
	}
	return newRoutes(addresses, cluster), nil
}
