package flx

import (
	"cmp"
	"crypto/tls"
	"io"
	"log/slog"
	"net/netip"
	"time"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio"
	"felix/netio/wire"
)

// Config is what a Server is built from. It is copied by Listen and fixed from then on, but for SetLimits.
// Fields that broker.Config has, too, are explained there.
type Config struct {
	// Group holds the cores. Listen runs before Group.Start, and the caller gives each loop the server's Poller in
	// between.
	Group *core.Group
	// Service admits the requests and dispatches them to their shards.
	Service *service.Service

	Listen        netip.AddrPort
	Listeners     int
	ListenerPorts []uint16
	Advertise     string
	// NodeID names this broker to clients; cores are NodeID.0, NodeID.1, ... Empty means "felix".
	NodeID string
	// ClusterID lets clients verify which cluster they have reached; see wire.BrokerIdentity.
	ClusterID string

	// TLS holds the certificate. NextProtos is set per ClientHello and need not be given.
	TLS            *tls.Config
	RequireALPN    bool
	MaxPacketBytes int // udp.PacketSizes says how packets get there
	// ResetSecret derives the stateless reset key of each socket; TokenKey seals Retry tokens. Both last as long
	// as the data directory, so that clients of an earlier process notice a restart at once.
	ResetSecret, TokenKey [32]byte

	Now func() time.Time // wall clock, for the lag of subscriptions

	Limits Limits
	Memory netio.MemoryConfig

	Rand        io.Reader // for producer ids; nil means crypto/rand
	DrainLinger time.Duration
	Logger      *slog.Logger
}

// Limits bounds what peers can make the server hold. A zero field has the default of WithDefaults; -1 switches a limit
// off where the field says so. The bounds of each, and what happens there, are in felix's table of limits.
type Limits struct {
	// Connections are clients, ConnectionsPerIP those of one source address; -1 means no limit. See
	// netio.Conn.Authenticate for the definition of a client.
	Connections, ConnectionsPerIP int
	// UnauthenticatedPerIP and Unauthenticated are connections without an authenticated stream.
	UnauthenticatedPerIP, Unauthenticated int
	// HandshakesPerSecond may begin at a listening core before peers must show by a Retry that they are where they say;
	// -1 means no limit. Those who have shown it are not held back by it.
	HandshakesPerSecond int
	AuthTimeout         time.Duration // for a connection to authenticate a stream; -1 means no limit
	PreauthFrameBytes   int           // of a frame's payload on an unauthenticated stream
	PreauthStreams      int           // unauthenticated streams of a connection that are read at a time
	FrameBytes          int           // of a frame's payload
	Subscriptions       int           // of a connection
	RequestsPerSecond   int           // of a connection in a second, other than publishes; -1 means no limit
	// PendingRequests are unanswered requests of a connection to clients that serve a stream, and those that such a client takes at
	// a time.
	PendingRequests   int
	LogLinesPerMinute int // a minute, about each thing that clients do wrong
	// SubscriberQueue is the depth of a subscriber's queue in frames, SubscriberQueueMax what a client may ask for.
	SubscriberQueue, SubscriberQueueMax int
	// ResponseTimeout is for a peer to make room for its answers. Published clients have given up by themselves after the
	// default.
	ResponseTimeout time.Duration
	// FrameTimeout is for the rest of a frame, with a second for every 64 KiB of it besides: its first part holds memory
	// that others may wait for. When they do, less than 64 KiB a second for 5 s is enough to end the stream.
	FrameTimeout time.Duration
	QueueWait    time.Duration // of an acked publish, for a slot and for room at its shard together
	AckWait      time.Duration // of an acked publish at its shard: longer than a subscriber may hold a shard back
	ReadRecords  int           // of a page that stream_read answers with
	// PublishWindow is how many acked publishes of a stream may be unanswered. -1 grants no pipelining to clients; the
	// default stays the bound.
	PublishWindow int
	UnackedWindow int // publishes without ack of a stream that wait for a slot
	// ShedUnacked drops publishes without ack that find no slot, no bytes or no room in their tenant's quota, at once
	// and counted. The default is that they wait, and their stream with them: QUIC flow control paces the publisher.
	ShedUnacked bool
	// ConnectionBytes and IngressBytes are publish bytes held for one connection and in all, a quarter of these for frames
	// above 64 KiB and another for those above 1 MiB.
	ConnectionBytes, IngressBytes int64
	Slots                         int // publish frames in work on a core
	Streams, UniStreams           int // open ones of a client's connection
	// Receive windows in bytes, at first and at most.
	InitialStreamWindow, InitialConnectionWindow, MaxStreamWindow, MaxConnectionWindow int
}

const defaultPublishWindow = 256

// WithDefaults returns l with its zero fields filled in.
func (l Limits) WithDefaults() Limits {
	l.Connections = cmp.Or(l.Connections, 8192)
	l.ConnectionsPerIP = cmp.Or(l.ConnectionsPerIP, 512)
	l.UnauthenticatedPerIP = cmp.Or(l.UnauthenticatedPerIP, 64)
	l.Unauthenticated = cmp.Or(l.Unauthenticated, 512)
	l.HandshakesPerSecond = cmp.Or(l.HandshakesPerSecond, 256)
	l.PreauthFrameBytes = cmp.Or(l.PreauthFrameBytes, 64<<10)
	l.PreauthStreams = cmp.Or(l.PreauthStreams, 16)
	l.FrameBytes = cmp.Or(l.FrameBytes, wire.MaxFrameBytes)
	l.Subscriptions = cmp.Or(l.Subscriptions, 4096)
	l.RequestsPerSecond = cmp.Or(l.RequestsPerSecond, 5000)
	l.PendingRequests = cmp.Or(l.PendingRequests, 1024)
	l.LogLinesPerMinute = cmp.Or(l.LogLinesPerMinute, 10)
	l.SubscriberQueue = cmp.Or(l.SubscriberQueue, 512)
	l.SubscriberQueueMax = cmp.Or(l.SubscriberQueueMax, 4096)
	l.ReadRecords = cmp.Or(l.ReadRecords, shard.MaxReadRecords)
	l.PublishWindow = cmp.Or(l.PublishWindow, defaultPublishWindow)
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

// SetLimits puts other limits in force, for open connections too. Publishes that wait for bytes go on if they fit now.
// A lower limit ends nothing that exists. Only the fields that reload in felix's table of limits, and ShedUnacked, may
// differ from those before. Calls must not overlap.
func (s *Server) SetLimits(l Limits) {
	l = l.WithDefaults()
	s.limits.Store(&l)
	s.listener.SetLimits(l.listenerLimits())
	s.memory.SetPublishBytes(l.IngressBytes)
	s.ingressBytes.SetLimit(l.IngressBytes)
	s.largeFrameBytes.SetLimit(l.IngressBytes / 4)
	s.hugeFrameBytes.SetLimit(l.IngressBytes / 4)
	for _, c := range s.connections() {
		c.ingressBytes.SetLimit(l.ConnectionBytes)
	}
}

// listenerLimits returns the limits that package netio enforces.
func (l *Limits) listenerLimits() netio.Limits {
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

// ServiceLimits returns the part of l that package service enforces, with defaults filled in.
func ServiceLimits(l Limits) service.Limits {
	l = l.WithDefaults()
	return service.Limits{
		PublishSlotsPerCore: l.Slots,
		MaxBatchBytes:       l.FrameBytes,
		QueueWait:           l.QueueWait,
		AckWait:             l.AckWait,
		ShedUnacked:         l.ShedUnacked,
	}
}
