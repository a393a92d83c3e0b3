package udp

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"syscall"

	"github.com/quic-go/quic-go"
)

const (
	// ConnectionIDBytes is the length of the connection IDs that NewConnectionIDGenerator
	// generates. A client must choose an ID of at least 8 bytes for its first packet (RFC 9000,
	// section 7.2), so the length alone distinguishes server-chosen IDs from client-chosen IDs.
	ConnectionIDBytes = 7

	// MaxDatagramBytes is the size of the largest datagram that a Conn delivers. Longer datagrams
	// are dropped and counted in Stats.Truncated. The first datagram of a published client has
	// 4,096 bytes on loopback and up to 16,336 bytes elsewhere. All later packets respect the
	// receiver's max_udp_payload_size.
	MaxDatagramBytes = 16 << 10

	// MaxSharedSockets is the largest number of sockets on one shared port.
	MaxSharedSockets = 64

	// DefaultBufferBytes is the default size of the kernel's receive and send buffers. It equals
	// the size that quic-go requests.
	DefaultBufferBytes = 7 << 20
)

// Options configures a socket. Listen and ListenShared copy it.
type Options struct {
	// ReadBufferBytes is the requested size of the kernel's receive buffer. The kernel drops
	// packets while the buffer is full. Zero means 7 MiB, and quic-go raises smaller values to that
	// size. The privileged option SO_RCVBUFFORCE is tried first. If the kernel grants less, a
	// warning is logged and Stats shows the actual size.
	ReadBufferBytes int

	// WriteBufferBytes is the requested size of the kernel's send buffer. Sends block while the
	// buffer is full. Zero means 7 MiB, and quic-go raises smaller values to that size.
	WriteBufferBytes int

	// DisableGRO turns off generic receive offload, so that each message holds a single datagram,
	// as on Linux before 5.0. It exists for performance comparisons.
	DisableGRO bool

	// Logger receives warnings about undersized buffers, missing receive offload, and a shared port
	// without routing by connection ID. ListenShared logs each warning once, not once per socket.
	// Nil discards the warnings.
	Logger *slog.Logger
}

func (o Options) validate() error {
	var errs []error
	if o.ReadBufferBytes < 0 {
		errs = append(errs, fmt.Errorf("udp: ReadBufferBytes is %d: use a positive size, or 0 for the default of %d",
			o.ReadBufferBytes, DefaultBufferBytes))
	}
	if o.WriteBufferBytes < 0 {
		errs = append(errs, fmt.Errorf("udp: WriteBufferBytes is %d: use a positive size, or 0 for the default of %d",
			o.WriteBufferBytes, DefaultBufferBytes))
	}
	return errors.Join(errs...)
}

// withDefaults returns o with default values in place of zero buffer sizes and a nil Logger.
func (o Options) withDefaults() Options {
	o.ReadBufferBytes = cmp.Or(o.ReadBufferBytes, DefaultBufferBytes)
	o.WriteBufferBytes = cmp.Or(o.WriteBufferBytes, DefaultBufferBytes)
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	return o
}

// Stats holds the counters of one socket since it was opened. The counters only increase, and they
// are not read as an atomic snapshot. On systems other than Linux, only the requested buffer sizes
// are set.
//
// Every non-empty datagram read from the kernel is counted in exactly one of PacketsReceived
// (excluding ForwardedIn), ForwardedOut, ForwardDropped and Truncated.
type Stats struct {
	PacketsReceived   uint64 // datagrams returned to the caller, including ForwardedIn
	BytesReceived     uint64 // payload bytes of PacketsReceived
	ReadCalls         uint64 // system calls that returned at least one message
	CoalescedMessages uint64 // messages in which GRO combined several datagrams
	ForwardedOut      uint64 // datagrams forwarded to the socket that owns their connection
	ForwardDropped    uint64 // datagrams dropped because the owning socket's inbox was full
	ForwardedIn       uint64 // datagrams returned to the caller after another socket forwarded them
	// Truncated counts datagrams that were dropped because they exceeded MaxDatagramBytes or the
	// kernel truncated them.
	Truncated  uint64
	ReadErrors uint64 // transient read errors that were retried
	// KernelDrops counts datagrams that the kernel dropped, mostly because the receive buffer was
	// full.
	KernelDrops uint64

	PacketsSent uint64 // datagrams passed to the kernel; each GSO segment counts separately
	BytesSent   uint64 // payload bytes of PacketsSent
	SendCalls   uint64 // successful sendmsg calls
	SendWaits   uint64 // sends that waited for space in the socket buffer (EAGAIN)
	NoBuffers   uint64 // retries because the device queue or kernel memory was full (ENOBUFS)
	SendDropped uint64 // sends dropped after the last ENOBUFS retry; QUIC treats them as lost
	GSOErrors   uint64 // GSO sends that the device rejected (EIO); quic-go then stops using GSO

	GRO bool // generic receive offload is enabled: one message may hold several datagrams
	GSO bool // the kernel supports segmentation offload, which quic-go uses by default
	// ReadBufferBytes is the size that the kernel reports, which is twice the requested size if the
	// request was granted in full.
	ReadBufferBytes  int
	WriteBufferBytes int // size reported by the kernel, like ReadBufferBytes
}

// NewConnectionIDGenerator returns the connection ID generator for the transport of one core. Each
// ID has ConnectionIDBytes bytes: the first is core, and the rest are random. On a shared port,
// packets are routed by the first byte, so core must be the index of the transport's socket in the
// slice from ListenShared.
func NewConnectionIDGenerator(core uint8) quic.ConnectionIDGenerator {
	return connectionIDGenerator(core)
}

type connectionIDGenerator uint8

func (c connectionIDGenerator) GenerateConnectionID() (quic.ConnectionID, error) {
	var id [ConnectionIDBytes]byte
	// Use a cryptographic source, because an attacker who can guess an ID can send packets to its
	// connection.
	if _, err := rand.Read(id[:]); err != nil {
		return quic.ConnectionID{}, fmt.Errorf("udp: generate connection ID: %w", err)
	}
	id[0] = uint8(c)
	return quic.ConnectionIDFromBytes(id[:]), nil
}

func (c connectionIDGenerator) ConnectionIDLen() int { return ConnectionIDBytes }

var errNoAddress = errors.New("udp: listen: no address given; use 127.0.0.1:0 for a free local port")

// network returns the package net network name for addr. With "udp", the unspecified IPv6 address
// accepts both IPv4 and IPv6.
func network(addr netip.AddrPort) string {
	if addr.Addr().Is4() {
		return "udp4"
	}
	return "udp"
}

// ListenError wraps the error from binding a socket to addr. It adds the address and, for common
// causes, a remedy for the operator.
func ListenError(addr netip.AddrPort, err error) error {
	remedy := ""
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		remedy = ": another socket holds this port; stop its process or choose another port"
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		remedy = ": no interface of this machine has this address; use a local address, or 0.0.0.0 or [::] for all"
	case errors.Is(err, syscall.EACCES):
		remedy = ": this process may not use this port; use port 1024 or higher, or grant CAP_NET_BIND_SERVICE"
	case errors.Is(err, syscall.EAFNOSUPPORT):
		remedy = ": this machine does not support this address family; switch between IPv4 and IPv6"
	}
	return fmt.Errorf("udp: listen on %s: %w%s", addr, unwrapErrno(err), remedy)
}

// unwrapErrno returns the syscall.Errno inside err, or err itself if there is none. This removes
// the address that package net adds, which ListenError would otherwise repeat.
func unwrapErrno(err error) error {
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return errno
	}
	return err
}
