package broker

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/inner/admin"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/inner/flx"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/wal"
)

// AuthMode says whose tokens are accepted.
type AuthMode string

const (
	// AuthTokens accepts API keys, tokens and certificates, and gives them the rights that the catalog says.
	AuthTokens AuthMode = "tokens"
	// AuthAny accepts every token, the empty one too, for everything, until the first identity is made.
	AuthAny AuthMode = "any"
)

// Toggle is a switch with a default of its own.
type Toggle uint8

const (
	Default Toggle = iota // as the field says
	On
	Off
)

// Limits bounds what clients can make a broker hold. The zero value of each field is its default.
type Limits = flx.Limits

// Quota bounds what a tenant publishes to a broker; QuotaConfig is the quotas it starts with.
type (
	Quota       = service.Quota
	QuotaConfig = service.QuotaConfig
)

// Types and values of streams, so that a program that embeds a broker needs only this package.
type (
	// Catalog is the tenants, namespaces and streams of a broker.
	Catalog = catalog.Catalog
	// StreamConfig is what a stream is created with.
	StreamConfig = shard.StreamConfig
	// StreamPatch lists the settings that Catalog.PatchStream changes.
	StreamPatch = catalog.Patch
	// OverflowPolicy is what happens to a record that finds the queue of a subscriber full.
	OverflowPolicy = fanout.Policy
	// DeliveryLimits bounds event frames and replay rings. Zero fields are defaults; BudgetBytes is set by the broker.
	DeliveryLimits = fanout.Limits
	// Retention bounds what a stream keeps.
	Retention = shard.Retention
	// GroupLimits bounds what consumer groups can make a shard hold.
	GroupLimits = shard.GroupLimits
	// FsyncMode is what a record of a durable stream waits for before it is acknowledged and delivered.
	FsyncMode = wal.Mode
	// StorageBackend is how groups of records are written.
	StorageBackend = wal.BackendKind
)

// KindCache is the StreamConfig.Kind of a cache.
const KindCache = shard.KindCache

const (
	OnCommit = wal.OnCommit // until it is on disk; nothing is lost on kill or power cut
	Periodic = wal.Periodic // until it is written; a power cut loses at most Log.SyncInterval
	NoSync   = wal.None     // until it is written; a power cut loses what the system had not written by itself

	StorageAuto  = wal.BackendAuto
	StorageSync  = wal.BackendSync
	StorageURing = wal.BackendURing
)

const (
	DropNew = fanout.DropNew // leave the record out for this subscriber
	DropOld = fanout.DropOld // leave the oldest queued record out
	Block   = fanout.Block   // hold back publishes to the shard, at most 5 s
	CatchUp = fanout.CatchUp // durable streams: read the log
)

// LogConfig says how durable streams are kept.
type LogConfig struct {
	// FsyncMode is what records of durable streams wait for that name no mode [fsync_mode]: OnCommit, the default,
	// Periodic or NoSync.
	FsyncMode FsyncMode
	// SyncInterval bounds how long a record under Periodic stays unsynced, 1 ms to 1 minute [fsync_interval_ms]. Zero
	// means 250 ms. It does not choose the mode.
	SyncInterval time.Duration
	// SegmentBytes is the size of a segment, 1 MiB to 4 GiB in steps of 4 KiB [segment_bytes]. Zero means 64 MiB, or
	// 8 MiB in a temporary directory.
	SegmentBytes int64
	// Retention bounds what each shard of a durable stream keeps, where the stream names nothing itself
	// [retention_seconds, retention_bytes]. Its zero fields bound nothing; Settled counts for streams only.
	Retention Retention
	// Backend chooses how groups are written [storage_backend]. The zero value tries io_uring and falls back to
	// calls.
	Backend StorageBackend
	// AcceptLostLane names lanes that are lost, with commas between them, as the refused start has printed them
	// [accept_lost_lane]. The start goes on without their records, and /ready says so while this is set. A name is good
	// for one loss.
	AcceptLostLane string
}

// Config is what a broker is started with. The zero value works: it listens on loopback, on free ports, keeps its
// files in a temporary directory, and has no admin listener. The names in brackets are those of the settings that felixd
// reads; problems are reported under them. Start copies the Config.
type Config struct {
	// Listen is IP:port of the shared port, UDP and TCP [listen]. Port 0 takes a free one. Empty means 127.0.0.1:0.
	Listen string
	// Listeners is how many cores listen on ports of their own, 1 to the number of cores [listeners]. Zero means one
	// per core. One means the shared port only.
	Listeners int
	// ListenerPorts are the own ports, one for each listening core [listener_ports]. Empty means the port of Listen
	// plus 1, 2, ..., or free ones when that is 0. A port that is taken fails the start.
	ListenerPorts []uint16
	// Advertise is the host or host:port that clients are told [advertise]. Empty means the listen address, or
	// nothing when that is unspecified.
	Advertise string

	// Cores is the number of cores without a thread of their own, 1 to 64. For tests; zero means min(CPUs, 8).
	// It may not be set together with CoreShards.
	Cores int
	// CoreShards is the number of cores that are pinned to a CPU each, 0 to 64 [core_shards]. Zero means that cores
	// are ordinary goroutines.
	CoreShards int
	// CoreCPUs are the CPUs of pinned cores, in order [core_cpus]. Empty means every CPU this process may use.
	// Cores beyond the list share CPUs in turn, with a warning.
	CoreCPUs []int
	// CoreSpin is how long an idle core looks for work before it sleeps, at most 1 ms [core_spin_us].
	CoreSpin time.Duration
	// TimerSlack is by how much the kernel may let short sleeps of threads last longer, at most 10 ms [timer_slack_us]. It is a matter of
	// the process: felixd restarts itself with it before it starts a broker, and Start does not look at it. Zero leaves it as it is.
	TimerSlack time.Duration
	// FlightRecorder traces the process all the time, so that the seconds before a stall can be kept [flight_recorder].
	// That, too, is left to felixd.
	FlightRecorder bool
	// RecentLog returns the last lines of the process's log, for `felix doctor --bundle`. Nil means none.
	RecentLog func() []byte

	// Admin is IP:port of the HTTP listener for health, metrics, pprof and REST [admin]. Empty means none. Where other
	// machines can reach it, it speaks TLS.
	Admin string
	// AdminSocket is the path of a unix socket with the same API, where the owner of the process may do everything
	// [admin_socket]. Empty means admin.sock in DataDir; there is none while Admin is empty and any token is accepted.
	AdminSocket string
	// AdminKeyFile holds a key that may do everything, for those who cannot reach the socket [admin_key_file].
	AdminKeyFile string

	// DataDir keeps the node identity and the development certificate [data]. It is made when it is missing, and
	// one broker uses it at a time. Empty means a temporary directory that Close removes.
	DataDir string
	// MemoryBudget is what publishes, replay rings, queues and windows may hold together, at least 128 MiB
	// [memory_budget]. Zero means a quarter of the memory of the machine or cgroup. A broker never touches
	// GOMEMLIMIT; felixd sets it to the budget.
	MemoryBudget int64

	// Auth says whose tokens are accepted [auth]. Empty means AuthTokens where other machines can connect or DataDir has
	// identities, else AuthAny.
	Auth AuthMode
	// InsecureOpen is AuthAny where other machines can connect. Felixd has it as a flag only.
	InsecureOpen bool
	// SessionMaxAge is how long open streams go on after their token has expired, at most a week
	// [session_max_age_seconds]. Zero means 12 h, -1 not at all.
	SessionMaxAge time.Duration
	// TokenLifetime is how long the tokens are good that an exchange or a refresh gives, 2 s to 15 minutes
	// [exchange_token_ttl_seconds]. Zero means 15 minutes.
	TokenLifetime time.Duration
	// OIDCAlgorithms are those that identity providers may sign with, with commas between them [oidc_algorithms]. Empty
	// means RS256 and ES256.
	OIDCAlgorithms string
	// OIDCAllowPrivate lets identity providers have private addresses [oidc_allow_private]. The administrator of any
	// tenant can then make the broker send a GET into its network.
	OIDCAllowPrivate bool
	// AutoCreate lets the first use of a name create tenant, namespace and stream, and clients create and delete streams
	// by name [auto_create]. The default is On. At most 1,024 streams are made by first use,
	// which is then refused with limit_exceeded.
	AutoCreate Toggle
	// DevShards is the number of shards of streams made by first use, 1 to 1,024 [dev_shards]. Zero means 1.
	DevShards int

	// TLSCert and TLSKey are PEM files with the certificate chain and its key [tls_cert, tls_key]. Without them a
	// development certificate is made and kept in DataDir.
	TLSCert, TLSKey string
	// TLSClientCA is a PEM file with those who sign the certificates of clients [tls_client_ca]. A client that shows one,
	// and no token, is who its URIs and DNS names say.
	TLSClientCA string
	// TLSCertExport is a file that gets the development certificate, for clients [tls_cert_export]. The start fails
	// when it cannot be written, and when TLSCert is set as well.
	TLSCertExport string
	// RequireALPN refuses clients that offer no ALPN [tls_require_alpn].
	RequireALPN bool

	// MaxPacketBytes bounds the QUIC packets that the broker sends, 1,200 to 1,452 [max_packet_bytes]. Zero means 1,452:
	// used at once on loopback, elsewhere found by path MTU discovery.
	MaxPacketBytes int
	// DrainTimeout bounds Drain, at most 10 minutes [shutdown_drain_timeout_ms]. Zero means 25 s.
	DrainTimeout time.Duration
	// DrainLinger is how long closing waits for a peer to read what was written, at most a minute.
	// Zero means 100 ms.
	DrainLinger time.Duration
	// Limits bounds what clients can make the broker hold.
	Limits Limits
	// Quotas bounds what each tenant publishes, on this broker [tenant_publish_...], where the catalog has no rate for it:
	// the admin listener changes those.
	Quotas QuotaConfig
	// SubQueuePolicy is the rule for a full subscriber queue of in-memory streams that name none, and of those made by
	// first use: DropNew, DropOld or Block [sub_queue_policy].
	SubQueuePolicy OverflowPolicy
	// Delivery bounds event frames and replay rings.
	Delivery DeliveryLimits
	// Groups bounds what consumer groups can make a shard hold [group_...].
	Groups GroupLimits
	// Log says how durable streams are kept.
	Log LogConfig
	// AutoCreateMemory makes streams of first use in memory instead of durable [auto_create_memory].
	AutoCreateMemory bool

	// Cluster says how the broker finds others.
	Cluster ClusterConfig

	// Logger gets one line for each event that an operator acts on. Nil means none.
	Logger *slog.Logger
	// LogLevel is the lowest level that is logged [log_level]. It is a matter of whoever makes Logger: felixd acts on it,
	// and Start does not.
	LogLevel slog.Level
	// Source lets Reload read the configuration again.
	Source ConfigSource
	// OnStall is called when a core or a disk is found standing still. It must not block. Nil means nothing.
	OnStall func()
	// Now is the wall clock, for tests. Nil means the system's. The broker's time starts with it and follows its steps slowly.
	Now func() time.Time
}

// checkedConfig is a valid Config with what Start derives from its texts.
type checkedConfig struct {
	Config
	listen     netip.AddrPort
	admin      netip.AddrPort // invalid when there is none
	autoCreate bool
	algorithms []jose.SignatureAlgorithm
	public     bool // other machines can connect
}

// Validate reports every problem of c that shows without touching the machine, each in a sentence with the key, the value
// and what to do.
func (c Config) Validate() error {
	_, err := c.check()
	return err
}

// check is Validate that returns what it found on the way, with defaults in the place of zeros.
func (c Config) check() (checkedConfig, error) {
	checked := checkedConfig{Config: c, autoCreate: c.AutoCreate != Off}
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	for _, l := range allLimits {
		if l.Field != "" {
			problems = append(problems, l.checkOrDefault(&checked.Config))
		}
	}

	listen, err := parseAddr(cmp.Or(c.Listen, "127.0.0.1:0"))
	if err != nil {
		addProblem("listen is %q, %w; give IP:port, for example 127.0.0.1:5000 for this machine or 0.0.0.0:5000 for every interface", c.Listen, err)
	}
	checked.listen = listen
	if len(c.ListenerPorts) > 0 && c.Listeners > 0 && len(c.ListenerPorts) != c.Listeners {
		addProblem("listener_ports names %d ports for %d listeners; give one port for each", len(c.ListenerPorts), c.Listeners)
	}
	if c.Advertise != "" && !validAdvertise(c.Advertise) {
		addProblem("advertise is %q; give the host or host:port that clients should connect to", c.Advertise)
	}
	if c.Cores > 0 && c.CoreShards > 0 {
		addProblem("Cores is %d and core_shards is %d; set one of them", c.Cores, c.CoreShards)
	}
	if len(c.CoreCPUs) > 0 && c.CoreShards == 0 {
		addProblem("core_cpus is %v, but no core is pinned; set core_shards to the number of pinned cores, or leave core_cpus out", c.CoreCPUs)
	}
	if c.Admin != "" {
		if checked.admin, err = parseAddr(c.Admin); err != nil {
			addProblem("admin is %q, %w; give IP:port, for example 127.0.0.1:8080, or off", c.Admin, err)
		}
	}
	reached := c.Listen
	if algorithms, err := auth.ParseAlgorithms(c.OIDCAlgorithms); err != nil {
		addProblem("oidc_algorithms is %q: %v", c.OIDCAlgorithms, err)
	} else {
		checked.algorithms = algorithms
	}
	if checked.public = listen.IsValid() && !listen.Addr().IsLoopback(); !checked.public {
		checked.public, reached = checked.admin.IsValid() && !checked.admin.Addr().IsLoopback(), c.Admin
	}
	switch {
	case c.Auth != "" && c.Auth != AuthAny && c.Auth != AuthTokens:
		addProblem("auth is %q; give tokens or any, or leave it out", c.Auth)
	case c.Auth == AuthTokens && c.InsecureOpen:
		addProblem("auth is tokens, and --insecure-open asks for none; leave one of them out")
	case c.Auth == AuthAny && checked.public && !c.InsecureOpen:
		addProblem("auth is any, and other machines can reach %s: they could read, write and delete every stream; "+
			"leave auth out, so that tokens are asked for, or let them with `--insecure-open`", reached)
	}
	if n := len(c.AdminSocket); n > admin.MaxSocketPathBytes {
		addProblem("admin_socket has %d bytes, and the path of a socket can have %d; give a shorter one", n, admin.MaxSocketPathBytes)
	}
	switch {
	case c.TLSCert != "" && c.TLSKey == "":
		addProblem("tls_cert is %q, but tls_key is not set; give the file with its key", c.TLSCert)
	case c.TLSCert == "" && c.TLSKey != "":
		addProblem("tls_key is %q, but tls_cert is not set; give the file with its certificate", c.TLSKey)
	case c.TLSCert != "" && c.TLSCertExport != "":
		addProblem("tls_cert_export is %q, but tls_cert is set as well (%q) and there is no development certificate to export; leave one of them out", c.TLSCertExport, c.TLSCert)
	}
	if c.SubQueuePolicy > Block {
		addProblem("sub_queue_policy is %s, which in-memory streams cannot have; give drop_new, drop_old or block", c.SubQueuePolicy)
	}
	problems = append(problems, c.Quotas.Validate(), c.Cluster.check(), checked.checkRelations())
	return checked, errors.Join(problems...)
}

// checkRelations reports limits that do not go together. Those with a default have it.
func (c Config) checkRelations() error {
	var problems []error
	ordered := func(low, high string, a, b int64) {
		if a > b {
			problems = append(problems, fmt.Errorf("%s (%d) exceeds %s (%d); lower the first or raise the second", low, a, high, b))
		}
	}
	l := c.Limits
	ordered("event_batch_max_bytes", "max_frame_bytes", int64(c.Delivery.FrameBytes), int64(l.FrameBytes))
	ordered("max_frame_bytes", "publish_conn_inflight_bytes", int64(l.FrameBytes), l.ConnectionBytes)
	ordered("publish_conn_inflight_bytes", "publish_inflight_bytes", l.ConnectionBytes, cmp.Or(l.IngressBytes, defaults.Limits.IngressBytes))
	ordered("subscriber_queue_capacity", "subscriber_queue_capacity_max", int64(l.SubscriberQueue), int64(l.SubscriberQueueMax))
	ordered("group_visibility_timeout_ms", "group_max_visibility_ms", c.Groups.Visibility.Milliseconds(), c.Groups.MaxVisibility.Milliseconds())
	window := func(key string, limit, initial int) { // the initial ones are no settings
		if limit < initial {
			problems = append(problems, fmt.Errorf("%s is %s, less than a window starts with; give at least %s",
				key, formatSize(int64(limit)), formatSize(int64(initial))))
		}
	}
	window("max_stream_window", l.MaxStreamWindow, l.InitialStreamWindow)
	window("max_conn_window", l.MaxConnectionWindow, l.InitialConnectionWindow)
	if c.Delivery.BudgetBytes != 0 {
		problems = append(problems, errors.New("Delivery.BudgetBytes is set; set MemoryBudget, of which it is one half"))
	}
	if n := c.Log.SegmentBytes; n%4096 != 0 {
		problems = append(problems, fmt.Errorf("segment_bytes is %d; give a multiple of 4 KiB", n))
	}
	return errors.Join(problems...)
}

// parseAddr reads IP:port. The name localhost stands for 127.0.0.1; other names could mean several addresses.
func parseAddr(text string) (netip.AddrPort, error) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		return netip.AddrPort{}, errors.New("which has no port")
	}
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("whose port %q is no number from 0 to 65535", port)
	}
	if host == "localhost" {
		host = "127.0.0.1"
	}
	addr, err := netip.ParseAddr(host)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("whose host %q is no IP address", host)
	}
	return netip.AddrPortFrom(addr.Unmap(), uint16(number)), nil
}

// validAdvertise reports whether text is a host or host:port.
func validAdvertise(text string) bool {
	host := advertiseHost(text)
	if host != text && host != "" {
		if _, port, err := net.SplitHostPort(text); err == nil {
			if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
				return false
			}
		}
	}
	_, err := netip.ParseAddr(host)
	return err == nil || validDNSName(host)
}

// advertiseHost returns text without its port.
func advertiseHost(text string) string {
	if host, _, err := net.SplitHostPort(text); err == nil {
		return host
	}
	return text
}

// sizeUnits are the suffixes of a size, the largest first.
var sizeUnits = [...]struct {
	suffix string
	bytes  int64
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"B", 1}}

// ParseSize reads a number of bytes: plain, or with KiB, MiB, GiB or TiB behind it.
func ParseSize(value string) (int64, error) {
	unit := int64(1)
	for _, u := range sizeUnits {
		if digits, ok := strings.CutSuffix(value, u.suffix); ok {
			value, unit = strings.TrimSpace(digits), u.bytes
			break
		}
	}
	n, err := strconv.ParseInt(value, 10, 64)
	if err != nil || n < 0 || n > (1<<62)/unit {
		return 0, errors.New("no number of bytes")
	}
	return n * unit, nil
}

// formatSize writes a number of bytes with the largest unit that divides it.
func formatSize(n int64) string {
	for _, u := range sizeUnits {
		if n >= u.bytes && n%u.bytes == 0 && u.bytes > 1 {
			return fmt.Sprintf("%d %s", n/u.bytes, u.suffix)
		}
	}
	return strconv.FormatInt(n, 10)
}
