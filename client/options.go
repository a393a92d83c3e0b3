package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"felix/netio/sockets"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal/record"
)

// An Option configures a [Client]. An invalid value makes Dial fail before anything is sent.
type Option interface{ apply(*config) error }

// An IdentityOption is an [Option] that sets the credentials, name, tenant or namespace of a client. It also
// applies to [Client.As].
type IdentityOption interface {
	Option
	isIdentityOption()
}

// An optionFunc implements Option and IdentityOption. The result type of the function that creates an option
// decides where it compiles.
type optionFunc func(*config) error

func (f optionFunc) apply(c *config) error { return f(c) }
func (optionFunc) isIdentityOption()       {}

// A config holds the result of applying the options of Dial. It is read-only afterwards.
type config struct {
	tenant, namespace string
	clientName        string
	zone              string // empty without WithZone
	getToken          func(context.Context) (string, error)
	renewsToken       bool // token may return different tokens over time
	getCertificate    func(*tls.CertificateRequestInfo) (*tls.Certificate, error)
	parent            *Client        // the client on which As was called, or nil
	rootCAs           *x509.CertPool // nil means the system roots; unused with caFile
	caFile            *caFile        // nil without WithCAFile
	certificateFile   string         // path given to WithCertificate
	serverName        string         // empty means the host of the address
	transport         Transport
	logger            *slog.Logger
	network           sockets.Network
	Tuning

	// Tests change these.
	dialTimeout       time.Duration
	maxBufferedBytes  int64
	maxLocalRoundTrip time.Duration
	lookupHost        func(ctx context.Context, host string) ([]netip.Addr, error)
}

// Tuning holds advanced settings for [WithTuning]. A zero field keeps its default.
type Tuning struct {
	// Backoff is the wait before the first retry of a request (default 200 ms). It doubles with
	// each rejection up to MaxBackoff (default 2 s). Each wait is randomized between 50% and 100%
	// of that value.
	Backoff, MaxBackoff time.Duration
	// Attempts is the number of rejections by the broker after which a request fails (default 5).
	// It does not apply to publishes with AtLeastOnce, and the count restarts while other publishes
	// to the same shard succeed. Lost connections, broker shutdowns and shard moves do not count;
	// only RetryTimeout limits them.
	Attempts int
	// RetryTimeout limits the time from a request's first failure to its last retry (default 30 s).
	// The request's context can end it earlier. If the broker recovers within this time, no request
	// fails, except for publishes with AtMostOnce or NoAck.
	RetryTimeout time.Duration
	// ResumeTimeout is how long an interrupted subscription, watch, consumer or server tries
	// to resume before it fails. By default it tries until its context ends or it is closed.
	ResumeTimeout time.Duration
	// NotFoundRetryTimeout is how long requests for an unknown stream are retried, at most 5 s. By
	// default they fail immediately. Set it if the program starts at the same time as the program
	// that creates its streams.
	NotFoundRetryTimeout time.Duration
	// CloseTimeout limits how long Close waits for the broker to receive buffered records (default
	// 5 s).
	CloseTimeout time.Duration
	// HeartbeatTimeout is how long a TCP connection may be silent before the client replaces it and
	// the broker closes it: 8 s by default, from 1 s to 1 h. Both sides send four heartbeats in that
	// time, and detect silence at most a quarter of it later. Backpressure and slow readers do not
	// count as silence. QUIC times out after 6 s, or the broker's quic_idle_timeout_ms if lower.
	HeartbeatTimeout time.Duration

	// PublishStreams is the number of transport streams for publishes per broker, from 1 to 64
	// (default 4). Over TCP each is a separate connection. A shard always uses the same stream.
	// Fewer streams give larger writes and more throughput; more streams keep a large record from
	// delaying small records of other shards.
	PublishStreams int
	// MaxPacketBytes limits the UDP payload of the QUIC packets that the client sends, from 1,200
	// to 1,452 bytes. A value below 1,452 disables path MTU discovery; if the path drops packets of
	// that size, the broker appears unresponsive. The default is 1,452 on loopback. Elsewhere it is
	// 1,200, and path MTU discovery raises it up to 1,452. The broker discovers the MTU of the
	// other direction by itself.
	MaxPacketBytes int
}

const (
	maxNotFoundRetryTimeout = 5 * time.Second // the protocol's limit for retrying not_found

	// maxBufferedBytes limits the unacknowledged publishes per stream. At the limit, further
	// publishes block. A publish that exceeds the limit on its own is admitted when the buffer is
	// empty.
	maxBufferedBytes = 16 << 20
	// maxBufferedEventBatches limits the buffered event batches of a subscription, over all its
	// shards. At the limit the subscription streams stop reading, and flow control applies
	// backpressure to the broker.
	maxBufferedEventBatches = 16
)

func defaultConfig(network sockets.Network) config {
	return config{
		tenant:     "default",
		namespace:  "default",
		clientName: defaultName(),
		getToken:   func(context.Context) (string, error) { return "", nil },
		logger:     slog.New(slog.DiscardHandler),
		Tuning: Tuning{
			Backoff: 200 * time.Millisecond, MaxBackoff: 2 * time.Second, Attempts: 5, RetryTimeout: 30 * time.Second,
			CloseTimeout: 5 * time.Second, PublishStreams: 4, HeartbeatTimeout: 8 * time.Second,
		},
		dialTimeout:       dialTimeout,
		maxBufferedBytes:  maxBufferedBytes,
		maxLocalRoundTrip: maxLocalRoundTrip,
		network:           network,
		lookupHost:        network.LookupHost,
	}
}

// WithTuning applies the non-zero fields of t. Dial fails if a field is out of range.
func WithTuning(t Tuning) Option {
	return optionFunc(func(c *config) error {
		var problems []error
		to := &c.Tuning
		overrideIfSet(&problems, "Backoff", &to.Backoff, t.Backoff, 1, forever)
		to.MaxBackoff = max(to.MaxBackoff, to.Backoff)
		overrideIfSet(&problems, "MaxBackoff", &to.MaxBackoff, t.MaxBackoff, to.Backoff, forever)
		overrideIfSet(&problems, "Attempts", &to.Attempts, t.Attempts, 1, math.MaxInt)
		overrideIfSet(&problems, "RetryTimeout", &to.RetryTimeout, t.RetryTimeout, 1, forever)
		overrideIfSet(&problems, "ResumeTimeout", &to.ResumeTimeout, t.ResumeTimeout, 1, forever)
		overrideIfSet(&problems, "NotFoundRetryTimeout", &to.NotFoundRetryTimeout,
			t.NotFoundRetryTimeout, 1, maxNotFoundRetryTimeout)
		overrideIfSet(&problems, "CloseTimeout", &to.CloseTimeout, t.CloseTimeout, 1, forever)
		overrideIfSet(&problems, "HeartbeatTimeout", &to.HeartbeatTimeout, t.HeartbeatTimeout,
			wire.MaxMissedHeartbeats*wire.MinHeartbeatInterval, wire.MaxMissedHeartbeats*wire.MaxHeartbeatInterval)
		overrideIfSet(&problems, "PublishStreams", &to.PublishStreams, t.PublishStreams, 1, 64)
		overrideIfSet(&problems, "MaxPacketBytes", &to.MaxPacketBytes, t.MaxPacketBytes, udp.MinPacketBytes, udp.MaxPacketBytes)
		return errors.Join(problems...)
	})
}

// forever is the longest possible duration. It is the upper bound of settings that have no maximum.
const forever time.Duration = math.MaxInt64

// overrideIfSet stores value in *field unless value is zero. If value is out of range, it appends
// an error to *problems instead.
func overrideIfSet[T int | time.Duration](problems *[]error, name string, field *T, value, minValue, maxValue T) {
	switch {
	case value == 0:
	case value < minValue:
		*problems = append(*problems, fmt.Errorf("%s is %v; the minimum is %v", name, value, minValue))
	case value > maxValue:
		*problems = append(*problems, fmt.Errorf("%s is %v; the maximum is %v", name, value, maxValue))
	default:
		*field = value
	}
}

// requiredOption returns an Option that applies the function set to the config. If present is
// false, the Option fails instead with an error that reports the named argument as missing.
func requiredOption(present bool, name string, set func(*config)) optionFunc {
	return func(c *config) error {
		if !present {
			return fmt.Errorf("%s is missing", name)
		}
		set(c)
		return nil
	}
}

// WithName sets the name under which operators see the client in `felix top`, the console and
// problem reports. The default is program@host. The name must be 1 to 1,024 bytes of UTF-8, of
// which the broker shows 128 characters. It has no effect on permissions.
func WithName(name string) IdentityOption {
	return optionFunc(func(c *config) error {
		c.clientName = name
		if name == "" || len(name) > 1024 || !utf8.ValidString(name) {
			return fmt.Errorf("invalid client name %.40q; use 1 to 1,024 bytes of UTF-8", name)
		}
		return nil
	})
}

func defaultName() string {
	program, _ := os.Executable() // the name is informational, so errors are ignored
	host, _ := os.Hostname()
	return strings.ToValidUTF8(filepath.Base(program)+"@"+host, "")
}

// WithTenant sets the tenant for all requests. The default is "default". The token must be valid
// for this tenant.
func WithTenant(tenant string) IdentityOption {
	return optionFunc(func(c *config) error {
		c.tenant = tenant
		return record.CheckName("tenant", tenant)
	})
}

// WithNamespace sets the namespace for requests that do not specify their own. The default is
// "default".
func WithNamespace(namespace string) IdentityOption {
	return optionFunc(func(c *config) error {
		c.namespace = namespace
		return record.CheckName("namespace", namespace)
	})
}

// WithCAFile trusts the certificates in a PEM file instead of the system roots. For a broker with a
// self-generated certificate, pass the CA file that the broker exports. The file is reread for each
// new connection, so it can be replaced while the program runs. If it becomes unreadable, new
// connections fail with ErrUnavailable and are retried.
func WithCAFile(path string) Option {
	return optionFunc(func(c *config) error {
		c.caFile = &caFile{path: path}
		_, err := c.caFile.load()
		return err
	})
}

// WithRootCAs trusts the certificates in pool instead of the system roots. The caller must not
// modify the pool afterwards.
func WithRootCAs(pool *x509.CertPool) Option {
	return requiredOption(pool != nil, "pool of root certificates", func(c *config) {
		c.rootCAs = pool
		c.caFile = nil
	})
}

// WithServerName sets the name that the broker's certificate must contain. The default is the host
// of the dialed address. If the cluster advertises IP addresses and the client first reached it
// through a DNS name, the default for those addresses is that DNS name.
func WithServerName(name string) Option {
	return requiredOption(name != "", "server name", func(c *config) { c.serverName = name })
}

// A Transport selects the network protocol between client and broker.
type Transport uint8

// The transports. Both are encrypted and carry the same frames.
const (
	Auto Transport = iota // try TCP first, and QUIC if TCP is slow to connect or fails
	TCP                   // TLS on TCP: faster on most networks
	QUIC                  // QUIC on UDP: for clients whose address changes
)

var transportNames = []string{"auto", "tcp", "quic"}

// String returns "auto", "tcp" or "quic", or "Transport(N)" for an unknown value N.
func (t Transport) String() string {
	if int(t) >= len(transportNames) {
		return fmt.Sprintf("Transport(%d)", uint8(t))
	}
	return transportNames[t]
}

// ParseTransport returns the transport with the given name: "auto", "tcp" or "quic". Any other name
// is an error.
func ParseTransport(name string) (Transport, error) {
	if i := slices.Index(transportNames, name); i >= 0 {
		return Transport(i), nil
	}
	return Auto, fmt.Errorf("transport %q is not one of auto, tcp, quic", name)
}

// WithTransport restricts the client to one transport. The default, Auto, tries TCP first, and
// starts QUIC in parallel after 250 ms or as soon as TCP fails.
func WithTransport(t Transport) Option {
	return optionFunc(func(c *config) error {
		if t > QUIC {
			return fmt.Errorf("invalid transport %d; use Auto, TCP or QUIC", t)
		}
		c.transport = t
		return nil
	})
}

// WithLogger sets the logger for events such as reconnections and resumed subscriptions. By default
// nothing is logged.
func WithLogger(logger *slog.Logger) Option {
	return requiredOption(logger != nil, "logger", func(c *config) { c.logger = logger })
}
