package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal/record"
)

// An Option configures a Client. A bad value fails Dial before anything is sent.
type Option func(*config) error

// A config is what the options of Dial amount to. It does not change afterwards.
type config struct {
	tenant, namespace string
	name              string
	token             func(context.Context) (string, error)
	renewsToken       bool // token may return another one
	certificate       func(*tls.CertificateRequestInfo) (*tls.Certificate, error)
	parent            *Client        // whose connections a client of As uses; nil for others
	rootCAs           *x509.CertPool // nil means those of the system; unused with caFile
	caFile            *caFile        // nil without WithCAFile
	certificateFile   string         // of WithCertificate
	serverName        string         // empty means the host of the address
	transport         Transport
	logger            *slog.Logger
	Tuning

	// Tests change these.
	dialTimeout      time.Duration
	maxBufferedBytes int64
	lookup           func(ctx context.Context, host string) ([]netip.Addr, error)
}

// Tuning is what few programs need to change. Zero leaves a field as it is.
type Tuning struct {
	// Backoff is the wait before the first retry of a request, 200 ms. It doubles up to MaxBackoff, 2 s. Waits are
	// drawn between half of that and all of it.
	Backoff, MaxBackoff time.Duration
	// Attempts bounds how often one request is refused, 5. It does not count for publishes with AtLeastOnce, nor what is
	// refused while others to the same shard are stored. Lost connections and brokers that shut down cost time only, see
	// Deadline.
	Attempts int
	// Deadline bounds the time from a request's first failure to its last try, 30 s, when its context has no earlier
	// end. A broker that is back before loses nobody a request, except publishes with AtMostOnce and NoAck.
	Deadline time.Duration
	// SubscriptionDeadline ends a subscription that could not be resumed for so long. Without it a subscription tries
	// until its context ends or it is closed.
	SubscriptionDeadline time.Duration
	// NotFoundRetry retries requests for unknown streams for so long, at most 5 s, instead of failing at once: for
	// programs that start together with what creates their streams.
	NotFoundRetry time.Duration
	// CloseTimeout bounds how long Close waits for the broker to take what was published, 5 s.
	CloseTimeout time.Duration
	// HeartbeatTimeout is how long a TCP connection may be silent before the client replaces it and
	// the broker closes it: 8 s by default, from 1 s to 1 h. Both sides send four heartbeats in that
	// time, and detect silence at most a quarter of it later. Backpressure and slow readers do not
	// count as silence. QUIC connections always time out after 6 s.
	HeartbeatTimeout time.Duration

	// PublishStreams per connection, 1 to 64, 4 by default; over TCP each is a connection of its own. A shard always
	// uses the same one. Few streams make large writes, which is faster; more of them let small records pass a large
	// one.
	PublishStreams int
	// MaxPacketBytes bounds the QUIC packets that the client sends, 1,200 to 1,452 bytes of UDP payload, for a path
	// that carries less than the default: 1,452 on loopback, and elsewhere 1,280, from where path MTU discovery goes up
	// to 1,452. A path that does not carry the first packets looks like a broker that does not answer. What the broker
	// sends has a setting of its own, max_packet_bytes.
	MaxPacketBytes int
}

const (
	maxNotFoundRetry = 5 * time.Second // WIRE section 14: not_found is retried for 5 s at most

	// maxBufferedBytes bounds what publishes to one stream hold here until they are answered. At the bound a publish waits
	// for room. One that is larger than the bound goes alone.
	maxBufferedBytes = 16 << 20
	// subscriptionQueueLen bounds the reads that wait for a slow reader of a subscription, in all its shards together.
	// Beyond it the feeds are not read, and the transport makes the broker hold what follows.
	subscriptionQueueLen = 16
)

func defaultConfig() config {
	return config{
		tenant:    "default",
		namespace: "default",
		name:      defaultName(),
		token:     func(context.Context) (string, error) { return "", nil },
		logger:    slog.New(slog.DiscardHandler),
		Tuning: Tuning{
			Backoff: 200 * time.Millisecond, MaxBackoff: 2 * time.Second, Attempts: 5, Deadline: 30 * time.Second,
			CloseTimeout: 5 * time.Second, PublishStreams: 4, HeartbeatTimeout: 8 * time.Second,
		},
		dialTimeout:      dialTimeout,
		maxBufferedBytes: maxBufferedBytes,
		lookup: func(ctx context.Context, host string) ([]netip.Addr, error) {
			return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		},
	}
}

// WithTuning replaces the fields that are not zero.
func WithTuning(t Tuning) Option {
	return func(c *config) error {
		var problems []error
		to := &c.Tuning
		overrideIfSet(&problems, "Backoff", &to.Backoff, t.Backoff, 1, forever)
		to.MaxBackoff = max(to.MaxBackoff, to.Backoff)
		overrideIfSet(&problems, "MaxBackoff", &to.MaxBackoff, t.MaxBackoff, to.Backoff, forever)
		overrideIfSet(&problems, "Attempts", &to.Attempts, t.Attempts, 1, math.MaxInt)
		overrideIfSet(&problems, "Deadline", &to.Deadline, t.Deadline, 1, forever)
		overrideIfSet(&problems, "SubscriptionDeadline", &to.SubscriptionDeadline, t.SubscriptionDeadline, 1, forever)
		overrideIfSet(&problems, "NotFoundRetry", &to.NotFoundRetry, t.NotFoundRetry, 1, maxNotFoundRetry)
		overrideIfSet(&problems, "CloseTimeout", &to.CloseTimeout, t.CloseTimeout, 1, forever)
		overrideIfSet(&problems, "HeartbeatTimeout", &to.HeartbeatTimeout, t.HeartbeatTimeout,
			wire.MaxMissedHeartbeats*wire.MinHeartbeatInterval, wire.MaxMissedHeartbeats*wire.MaxHeartbeatInterval)
		overrideIfSet(&problems, "PublishStreams", &to.PublishStreams, t.PublishStreams, 1, 64)
		overrideIfSet(&problems, "MaxPacketBytes", &to.MaxPacketBytes, t.MaxPacketBytes, udp.MinPacketBytes, udp.MaxPacketBytes)
		return errors.Join(problems...)
	}
}

const forever time.Duration = math.MaxInt64

// overrideIfSet puts a value that is not zero and within its bounds in place of another.
func overrideIfSet[T int | time.Duration](problems *[]error, name string, field *T, value, minValue, maxValue T) {
	switch {
	case value == 0:
	case value < minValue:
		*problems = append(*problems, fmt.Errorf("%s is %v; give at least %v", name, value, minValue))
	case value > maxValue:
		*problems = append(*problems, fmt.Errorf("%s is %v; give at most %v", name, value, maxValue))
	default:
		*field = value
	}
}

// requiredOption is an option whose value has to be there.
func requiredOption(present bool, name string, set func(*config)) Option {
	return func(c *config) error {
		if !present {
			return fmt.Errorf("%s is missing", name)
		}
		set(c)
		return nil
	}
}

// WithName names the client to operators: in `felix top`, the console and the broker's problems. Without it the name
// is program@host. It has 1 to 1,024 bytes of UTF-8, of which a broker shows 128 characters, and gives no rights.
func WithName(name string) Option {
	return func(c *config) error {
		if c.name = name; name == "" || len(name) > 1024 || !utf8.ValidString(name) {
			return fmt.Errorf("the client's name is %.40q; give 1 to 1,024 bytes of UTF-8", name)
		}
		return nil
	}
}

func defaultName() string {
	program, _ := os.Executable() // a name is no reason to fail
	host, _ := os.Hostname()
	return strings.ToValidUTF8(filepath.Base(program)+"@"+host, "")
}

// WithTenant names the tenant of every request, "default" without it. The token must be for this tenant.
func WithTenant(tenant string) Option {
	return func(c *config) error {
		c.tenant = tenant
		return record.CheckName("tenant", tenant)
	}
}

// WithNamespace names the namespace of every request that does not name its own, "default" without it.
func WithNamespace(namespace string) Option {
	return func(c *config) error {
		c.namespace = namespace
		return record.CheckName("namespace", namespace)
	}
}

// WithCAFile trusts the certificates of a PEM file instead of the system's. For a broker that made its own certificate
// this is the file it exports. The file is read for each new connection, so it can be replaced while the program runs.
// While it is unreadable, new connections fail with ErrUnavailable and are retried.
func WithCAFile(path string) Option {
	return func(c *config) error {
		c.caFile = &caFile{path: path}
		_, err := c.caFile.load()
		return err
	}
}

// WithRootCAs trusts the certificates of the pool instead of the system's. The pool must not change afterwards.
func WithRootCAs(pool *x509.CertPool) Option {
	return requiredOption(pool != nil, "pool of root certificates", func(c *config) {
		c.rootCAs = pool
		c.caFile = nil
	})
}

// WithServerName is the name that the broker's certificate must hold. Without it, it is the host of the address
// dialled, and for an owner's address that is an IP, the host of the address at which the client first reached
// the cluster, when that is a name.
func WithServerName(name string) Option {
	return requiredOption(name != "", "server name", func(c *config) { c.serverName = name })
}

// A Transport carries the protocol between client and broker.
type Transport uint8

// The transports. Both are encrypted and carry the same frames.
const (
	Auto Transport = iota // TCP, and QUIC where that is there first or TCP is not
	TCP                   // TLS on TCP: faster in most networks
	QUIC                  // QUIC on UDP: for paths that lose packets, and for clients whose address changes
)

var transportNames = []string{"auto", "tcp", "quic"}

func (t Transport) String() string { return transportNames[t] }

// ParseTransport returns the transport of a name: auto, tcp or quic.
func ParseTransport(name string) (Transport, error) {
	if i := slices.Index(transportNames, name); i >= 0 {
		return Transport(i), nil
	}
	return Auto, fmt.Errorf("transport %q is not one of auto, tcp, quic", name)
}

// WithTransport dials brokers over one transport only. Without it both are tried: TCP first, and QUIC beside it when
// there is no connection after 250 ms, or at once when TCP is refused.
func WithTransport(t Transport) Option {
	return func(c *config) error {
		if t > QUIC {
			return fmt.Errorf("transport %d; give Auto, TCP or QUIC", t)
		}
		c.transport = t
		return nil
	}
}

// WithLogger gets a line when a connection is lost or made again and when a subscription is resumed. Without it nothing
// is logged.
func WithLogger(logger *slog.Logger) Option {
	return requiredOption(logger != nil, "logger", func(c *config) { c.logger = logger })
}
