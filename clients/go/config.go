// The options of a client, and their checks.

package quorate

import (
	"cmp"
	"crypto/tls"
	"encoding/hex"
	"log/slog"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Config says how a client connects. The zero value takes everything from the environment.
type Config struct {
	// Endpoints are nodes as HOST:PORT. The client prefers the first one, and learns the other nodes.
	// Default: QUORATE_ENDPOINTS, or 127.0.0.1:7400.
	Endpoints []string
	// Timeout limits each request with all its retries, if its context has no deadline. Default: 10 seconds.
	Timeout time.Duration
	// Cluster is the id that `quorate status` prints. The client then follows no other cluster.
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
	// TokenFile is an alternative to Token. The client reads it again while it runs, so the token can be replaced.
	TokenFile string

	// Direct says whether a busy client sends requests to the leaders of their shards, instead of letting its
	// node forward them. Default: QUORATE_DIRECT, or DirectAuto.
	Direct DirectMode
	// DisableStream makes each request a gRPC call, for a proxy that must see each one. By default, small
	// requests share the messages of a stream, which is faster.
	DisableStream bool
	// Logger gets failed attempts at the level Debug, and problems of locks and watches at Warn.
	// Default: none, except that slog.Default gets a warning while a watch reaches no node.
	Logger *slog.Logger
}

// DirectMode is a value of Config.Direct.
type DirectMode string

const (
	// DirectAuto goes to the leaders only if the client's endpoint is an address that a node advertises, and
	// thus no proxy.
	DirectAuto DirectMode = "auto"
	// DirectOn also goes to the leaders from behind a proxy, if it reaches their advertised addresses.
	DirectOn DirectMode = "on"
	// DirectOff sends all requests to one node.
	DirectOff DirectMode = "off"
)

var (
	schemePattern  = regexp.MustCompile(`^https?://`)
	hostPattern    = regexp.MustCompile(`^[\w.:%-]+$`)
	tlsNamePattern = regexp.MustCompile(`^([\w-]+\.)*[\w-]*[A-Za-z][\w-]*\.?$`)
	tokenPattern   = regexp.MustCompile(`^qt_[!-~]+$`)
)

func (c Config) withDefaults(getenv func(string) string) Config {
	if len(c.Endpoints) == 0 {
		c.Endpoints = []string{cmp.Or(getenv("QUORATE_ENDPOINTS"), "127.0.0.1:7400")}
	}
	if c.TLS == nil {
		c.TLSDir = cmp.Or(c.TLSDir, getenv("QUORATE_TLS_DIR"))
	} else {
		c.TLSName = cmp.Or(c.TLSName, c.TLS.ServerName)
	}
	if c.TokenFile == "" {
		c.Token = cmp.Or(c.Token, getenv("QUORATE_ACCESS_TOKEN"))
	}

	c.TLSName = cmp.Or(c.TLSName, getenv("QUORATE_TLS_NAME"))
	c.Direct = cmp.Or(c.Direct, DirectMode(getenv("QUORATE_DIRECT")), DirectAuto)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.Logger = cmp.Or(c.Logger, noLogger)
	return c
}

func (c Config) check() error {
	switch {
	case c.Timeout < 0:
		return invalid("Timeout", "must not be negative")
	case c.Direct != DirectAuto && c.Direct != DirectOn && c.Direct != DirectOff:
		return invalid("Direct", "%q is not auto, on or off; check also QUORATE_DIRECT", c.Direct)
	case c.TLS != nil && c.TLSDir != "":
		return invalid("TLS", "cannot be combined with TLSDir")
	case c.TokenFile != "" && c.Token != "":
		return invalid("TokenFile", "cannot be combined with Token")
	case c.TokenFile != "" && !c.hasTLS():
		return invalid("TokenFile", "needs TLS; set TLSDir or QUORATE_TLS_DIR")
	case c.Token != "" && !c.hasTLS():
		return invalid("Token", "is only sent with TLS; set TLSDir or QUORATE_TLS_DIR")
	case c.Token != "" && !tokenPattern.MatchString(trimToken(c.Token)):
		return invalid("Token", "is no token; create one with `quorate user token`")
	case c.TLSName != "" && !c.hasTLS():
		return invalid("TLSName", "needs TLS; set TLSDir or QUORATE_TLS_DIR")
	case c.TLSName != "" && !tlsNamePattern.MatchString(c.TLSName):
		return invalid("TLSName", "must be a DNS name, without a wildcard or a port, and not an IP address")
	}
	return nil
}

func (c Config) hasTLS() bool {
	return c.TLS != nil || c.TLSDir != ""
}

func (c Config) routes() (*routes, error) {
	var addresses []string
	for address := range strings.FieldsSeq(strings.ReplaceAll(strings.Join(c.Endpoints, " "), ",", " ")) {
		if strings.HasPrefix(address, "https://") && !c.hasTLS() {
			return nil, invalid("Endpoints", "%q needs TLS; set TLSDir or QUORATE_TLS_DIR", address)
		}
		address = strings.TrimSuffix(schemePattern.ReplaceAllString(address, ""), "/")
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

	cluster, isValid := parseCluster(c.Cluster)
	if !isValid && c.Cluster != "" {
		return nil, invalid("Cluster", "%q does not have 32 hex digits", c.Cluster)
	}
	return newRoutes(addresses, cluster), nil
}

func parseCluster(text string) (id []byte, isValid bool) {
	id, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
	return id, err == nil && len(id) == 16
}
