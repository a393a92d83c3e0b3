package service

import (
	"cmp"
	"time"

	"felix/broker/internal/shard/logread"
	"felix/netio"
)

// Limits restricts the resources that clients can make the broker use. A zero field selects the
// default from WithDefaults, and -1 disables a limit where the field's comment allows it.
// docs/reference/limits.md lists the valid range of each limit and the behaviour when it is reached.
type Limits struct {
	// Connections limits the number of clients, and ConnectionsPerIP the number from one source
	// address. -1 means no limit. See netio.Conn.Authenticate for the definition of a client.
	Connections, ConnectionsPerIP int
	// UnauthenticatedPerIP and Unauthenticated limit the connections that have no authenticated
	// client stream, per source address and in total.
	UnauthenticatedPerIP, Unauthenticated int
	// HandshakesPerSecond is the handshake rate per listening core above which clients must validate
	// their address with a QUIC Retry. Validated clients are exempt. -1 means no limit.
	HandshakesPerSecond int
	// AuthTimeout is how long a connection has to authenticate its first client stream. -1 means no
	// limit.
	AuthTimeout time.Duration
	// QUICIdleTimeout is the time without a packet after which either side closes a QUIC connection.
	// Zero selects 3 s in a cluster and 6 s otherwise. A change applies to new connections.
	QUICIdleTimeout time.Duration
	// FrameBytes is the largest frame payload on an authenticated client stream. It also limits the records of
	// one publish in any protocol, and a Kafka record batch both as it is sent and after decompression.
	FrameBytes int
	// Subscriptions limits the subscriptions and cache watches of a connection.
	Subscriptions int
	// RequestsPerSecond limits the rate of a connection's control requests, such as subscribes and
	// metadata requests. Publishes, cache and group requests are exempt. On a Kafka connection, only
	// Produce and Fetch are exempt. -1 means no limit.
	RequestsPerSecond int
	// PendingRequests limits a connection's calls, cache requests and group requests that await a
	// response. It also limits the calls in flight at one responder.
	PendingRequests int
	// LogLinesPerMinute limits the log lines for each kind of client error.
	LogLinesPerMinute int
	// SubscriberQueue is the default capacity of a subscriber's queue in frames.
	SubscriberQueue int
	// ResponseTimeout is how long the broker waits for a client to accept 64 KiB of responses before it
	// resets the client stream. The default is long enough that the published Python and Rust
	// clients reach their own timeouts first.
	ResponseTimeout time.Duration
	// FrameTimeout is how long the rest of a partly received frame may take to arrive, plus one
	// second per 64 KiB of the frame. Each 64 KiB that arrive give the frame at least this time again.
	// A slow frame is ended earlier while other client streams wait for its memory.
	FrameTimeout time.Duration
	// QueueWait limits the total time that a publish that requests an ack waits for a slot and for
	// capacity at its shard.
	QueueWait time.Duration
	// AckWait is how long a request waits for its shard's response. It must be longer than the time
	// for which a slow subscriber may block a shard. It starts again if data has moved over a slow link of the
	// shard's leader in the meantime.
	AckWait time.Duration
	// ReadRecords limits the records in a stream_read response.
	ReadRecords int
	// PublishWindow limits how many publishes on one client stream may be waiting for their acks.
	// With -1 the broker does not advertise pipelining to clients, but still enforces the default
	// limit.
	PublishWindow int
	// UnackedWindow limits the fire-and-forget publishes in flight on a client stream.
	UnackedWindow int
	// ShedUnacked makes the broker drop and count fire-and-forget publishes that would have to wait
	// for a slot, for memory or for their tenant's quota. By default their client stream waits, and
	// the transport's flow control slows the publisher down.
	ShedUnacked bool
	// ConnectionBytes and IngressBytes limit the memory for received publishes, per connection and
	// in total. Tenants and connections get fair shares of IngressBytes, and a frame that is too large
	// for a share may exceed it; see package flow.
	ConnectionBytes, IngressBytes int64
	// Slots limits the publish frames in flight per core.
	Slots int
	// Streams and UniStreams limit the open bidirectional and unidirectional client streams of a
	// connection.
	Streams, UniStreams int
	// The initial and maximum receive windows of a client stream and of a connection, in bytes.
	InitialStreamWindow, InitialConnectionWindow, MaxStreamWindow, MaxConnectionWindow int
}

// MaxPreauthBytes is the largest frame payload on an unauthenticated client stream, and the largest
// request on an unauthenticated Kafka connection.
const MaxPreauthBytes = 64 << 10

// DefaultPublishWindow is the default of Limits.PublishWindow.
const DefaultPublishWindow = 256

// WithDefaults returns l with its zero fields filled in.
func (l Limits) WithDefaults() Limits {
	l.Connections = cmp.Or(l.Connections, 32768)
	// A published Rust client opens 20 connections, and hundreds of them may share a proxy's address.
	l.ConnectionsPerIP = cmp.Or(l.ConnectionsPerIP, 16384)
	l.UnauthenticatedPerIP = cmp.Or(l.UnauthenticatedPerIP, 256)
	l.Unauthenticated = cmp.Or(l.Unauthenticated, 512)
	l.HandshakesPerSecond = cmp.Or(l.HandshakesPerSecond, 256)
	l.FrameBytes = cmp.Or(l.FrameBytes, 16<<20) // the largest frame of FLX1
	l.Subscriptions = cmp.Or(l.Subscriptions, 4096)
	l.RequestsPerSecond = cmp.Or(l.RequestsPerSecond, 5000)
	l.PendingRequests = cmp.Or(l.PendingRequests, 1024)
	l.LogLinesPerMinute = cmp.Or(l.LogLinesPerMinute, 10)
	l.SubscriberQueue = cmp.Or(l.SubscriberQueue, 512)
	l.ReadRecords = cmp.Or(l.ReadRecords, logread.MaxPageRecords)
	l.PublishWindow = cmp.Or(l.PublishWindow, DefaultPublishWindow)
	l.UnackedWindow = cmp.Or(l.UnackedWindow, 1024)
	l.Slots = cmp.Or(l.Slots, 512)
	l.Streams = cmp.Or(l.Streams, 1024)
	l.UniStreams = cmp.Or(l.UniStreams, 64)
	l.InitialStreamWindow = cmp.Or(l.InitialStreamWindow, 16<<10)
	l.InitialConnectionWindow = cmp.Or(l.InitialConnectionWindow, 32<<10)
	l.MaxStreamWindow = cmp.Or(l.MaxStreamWindow, 16<<20)
	l.MaxConnectionWindow = cmp.Or(l.MaxConnectionWindow, 64<<20)
	l.FrameTimeout = cmp.Or(l.FrameTimeout, 30*time.Second)
	l.AckWait = cmp.Or(l.AckWait, 6*time.Second)
	l.QueueWait = cmp.Or(l.QueueWait, 2*time.Second)
	l.AuthTimeout = cmp.Or(l.AuthTimeout, 10*time.Second)
	l.ResponseTimeout = cmp.Or(l.ResponseTimeout, 30*time.Second)
	l.ConnectionBytes = cmp.Or(l.ConnectionBytes, 16<<20)
	l.IngressBytes = cmp.Or(l.IngressBytes, 64<<20)
	return l
}

// Limits returns the current limits, with defaults filled in. The caller must not modify them.
func (s *Service) Limits() *Limits { return s.limits.Load() }

// SetLimits changes the limits, also for open connections. Publishes that wait for memory proceed
// if they now fit. Lowering a limit does not close existing connections or subscriptions. Only
// ShedUnacked and the fields that package broker marks as reloadable may change. SetLimits must not
// be called concurrently with itself.
func (s *Service) SetLimits(l Limits) {
	l = l.WithDefaults()
	s.limits.Store(&l)
	s.budgets.Requests.SetLimits(l.IngressBytes, l.ConnectionBytes)
}

// ListenerLimits returns the part of the current limits that package netio enforces.
func (s *Service) ListenerLimits() netio.Limits {
	l := s.Limits()
	return netio.Limits{
		Clients:                  l.Connections,
		ClientsPerIP:             l.ConnectionsPerIP,
		Unauthenticated:          l.Unauthenticated,
		UnauthenticatedPerIP:     l.UnauthenticatedPerIP,
		HandshakesPerSecond:      l.HandshakesPerSecond,
		AuthTimeout:              l.AuthTimeout,
		Streams:                  l.Streams,
		UniStreams:               l.UniStreams,
		InitialStreamWindowBytes: l.InitialStreamWindow,
		MaxStreamWindowBytes:     l.MaxStreamWindow,
		InitialConnWindowBytes:   l.InitialConnectionWindow,
		MaxConnWindowBytes:       l.MaxConnectionWindow,
		LogLinesPerMinute:        l.LogLinesPerMinute,
	}
}
