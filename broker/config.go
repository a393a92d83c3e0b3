package broker

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/internal/admin"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/fanout"
	"felix/netio/proxied"
	"felix/wal"
)

// AuthMode selects how clients are authenticated.
type AuthMode string

const (
	// AuthTokens requires an API key, a token or a client certificate, and enforces the permissions
	// in the catalog.
	AuthTokens AuthMode = "tokens"
	// AuthAny disables authentication until the first identity is created. Any token, even an empty
	// token, has full access, whichever account of the machine sends it.
	AuthAny AuthMode = "any"
)

// A Toggle is a boolean setting whose zero value selects the field's default.
type Toggle uint8

const (
	Default Toggle = iota // use the default that the field documents
	On
	Off
)

// Limits restricts the connections, requests and memory that clients can use. A zero field selects
// its default. docs/reference/limits.md lists the fields.
type Limits service.Limits

type (
	// A Quota limits the rate at which a tenant can publish.
	Quota = service.Quota
	// QuotaConfig holds the default quota and the quotas of individual tenants.
	QuotaConfig = service.QuotaConfig
	// A SharedQuota holds the default limits of each tenant on a broker with more than one tenant.
	SharedQuota = service.SharedQuota
)

// GroupLimits restricts consumer groups: their number, leases, attempts and dead letters. A zero field
// selects its default. docs/reference/limits.md lists the fields.
type GroupLimits queue.Limits

// DeliveryLimits restricts event frames and the in-memory replay rings. A zero field selects its
// default. docs/reference/limits.md lists the defaults and ranges.
type DeliveryLimits struct {
	// FrameRecords and FrameBytes limit an event frame into which several batches are merged. A larger
	// batch gets its own frame.
	FrameRecords, FrameBytes int
	// RingRecords and RingBytes limit the records that a shard keeps in memory. The oldest records are
	// evicted at the limit, but the newest batch is always kept.
	RingRecords int
	RingBytes   int64
	// MinRecords is the number of records that a shard keeps while memory is over budget.
	MinRecords int
	// Subscriptions is the largest number of subscriptions on one shard.
	Subscriptions int
	// MaxBlock is the longest time for which a lagging subscription with the policy Block delays publishes.
	MaxBlock time.Duration
}

func defaultDeliveryLimits() DeliveryLimits {
	l := fanout.Limits{}.WithDefaults()
	return DeliveryLimits{
		FrameRecords: l.FrameRecords, FrameBytes: l.FrameBytes, RingRecords: l.RingRecords, RingBytes: l.RingBytes,
		MinRecords: l.MinRecords, Subscriptions: l.Subscriptions, MaxBlock: l.MaxBlock,
	}
}

// withBudget returns the limits for package fanout, given the memory for all replay rings.
func (l DeliveryLimits) withBudget(budgetBytes int64) fanout.Limits {
	return fanout.Limits{
		FrameRecords: l.FrameRecords, FrameBytes: l.FrameBytes, RingRecords: l.RingRecords, RingBytes: l.RingBytes,
		MinRecords: l.MinRecords, Subscriptions: l.Subscriptions, MaxBlock: l.MaxBlock, BudgetBytes: budgetBytes,
	}
}

// These aliases let a program configure a broker and its streams with this package alone.
type (
	// An OverflowPolicy determines how a record is handled when a subscriber's queue is full.
	OverflowPolicy = fanout.Policy
	// An FsyncMode determines when a record of a durable stream is acknowledged and delivered.
	FsyncMode = wal.Mode
	// A StorageBackend selects the system interface through which the log is written.
	StorageBackend = wal.BackendKind
)

// The values of FsyncMode.
const (
	OnCommit = wal.OnCommit // after fsync; a crash or power failure loses nothing
	Periodic = wal.Periodic // after the write; a power failure loses at most LogConfig.SyncInterval
	NoSync   = wal.None     // after the write; a power failure loses data that the OS has not flushed
)

// The values of StorageBackend.
const (
	StorageAuto  = wal.BackendAuto  // io_uring if it is available, otherwise StorageSync
	StorageSync  = wal.BackendSync  // blocking system calls
	StorageURing = wal.BackendURing // io_uring
)

// The values of OverflowPolicy.
const (
	DropNew = fanout.DropNew // drop the new record for this subscriber
	DropOld = fanout.DropOld // drop the subscriber's oldest queued record
	Block   = fanout.Block   // apply backpressure to the shard's publishers, by default for up to 5 s
	CatchUp = fanout.CatchUp // read the missed records from the log; durable streams only
)

// LogConfig configures the write-ahead log that stores durable streams.
type LogConfig struct {
	// FsyncMode applies to durable streams that do not set their own mode [fsync_mode]. The default
	// is OnCommit.
	FsyncMode FsyncMode
	// SyncInterval is the longest time that a record stays unsynced in mode Periodic, from 1 ms to
	// 1 minute [fsync_interval_ms]. The default is 250 ms. Setting it does not select that mode.
	SyncInterval time.Duration
	// CommitDelay is the minimum time between two commit groups of a lane, up to 100 ms
	// [commit_delay_ms]. It trades latency for fewer syncs and less padding. It delays neither a full
	// group nor a publish to an idle lane. The default is 0.
	CommitDelay time.Duration
	// SegmentBytes is the size to which log files grow, a multiple of 4 KiB from 1 MiB to 4 GiB
	// [segment_bytes]. The default is 64 MiB, or 8 MiB in a temporary directory.
	SegmentBytes int64
	// PurgeAfter is the longest time that deleted data stays in the log's files, from 5 s to a year
	// [purge_after]. The default is 24 h. A shorter time makes defragmentation copy live data more often.
	PurgeAfter time.Duration
	// DefragBytesPerSec limits the rate of each lane's defragmentation, to which the lane's own write
	// rate is added [defrag_bytes_per_sec]. The default is 64 MiB.
	DefragBytesPerSec int64
	// ScrubInterval is the time between the starts of two passes of the scrubber, which verifies all
	// stored records, from 1 s to a year [scrub_interval]. The default is 24 h.
	ScrubInterval time.Duration
	// ScrubBytesPerSec limits the rate at which the scrubber reads all lanes of the broker together
	// [scrub_bytes_per_sec]. The default is 16 MiB. Tiered objects are read at a 64th of this rate.
	ScrubBytesPerSec int64
	// MoveBytesPerSec limits the rate at which the broker copies the shards that move to its lanes
	// [move_bytes_per_sec]. The default is 64 MiB.
	MoveBytesPerSec int64
	// CleanerMemoryBytes limits the memory for the keys of compaction by key [cleaner_memory_bytes]. It may be a
	// quarter of MemoryBudget. The default is an eighth of MemoryBudget, and at most 64 MiB.
	CleanerMemoryBytes int64
	// CleanerBytesPerSec limits the rate at which compaction by key reads and writes [cleaner_bytes_per_sec].
	// The default is 256 MiB.
	CleanerBytesPerSec int64
	// IndexCacheBytes limits the memory in which each lane caches the index of its sealed segments
	// [index_cache_bytes]. It is not part of MemoryBudget. The default is 8 MiB.
	IndexCacheBytes int64
	// Retention applies to each shard of a durable stream that does not set its own retention
	// [retention_seconds, retention_bytes]. A zero field means no limit. SettledGroups can be set
	// only on individual streams. A lower limit that would delete existing records takes effect only
	// after `felix storage resume-retention`.
	Retention Retention
	// Backend selects how the log is written [storage_backend]. The default is StorageAuto.
	Backend StorageBackend
	// AcceptLostLane lets the broker start without the records of lost lanes [accept_lost_lane]. It
	// is a comma-separated list of the values that the failed start has printed, and each value is
	// valid for a single loss. /ready reports the loss for as long as this field is set.
	AcceptLostLane string
}

// purgeStage returns the time for each of the two stages of a purge. A shard first trims deleted
// data from its changelog, and the lane then removes it from the files.
func (c LogConfig) purgeStage() time.Duration { return c.PurgeAfter / 2 }

// Config configures a broker. The zero value is valid: the broker listens on free loopback ports,
// stores its files in a temporary directory, and has no admin listener. The names in brackets are
// the corresponding felixd settings, which error messages also use. Start copies the Config.
type Config struct {
	// Listen is the IP:port on which all cores accept clients, over UDP and TCP [listen]. Port 0
	// selects a free port. The default is 127.0.0.1:0.
	Listen string
	// Listeners is the number of cores that also listen on a dedicated port, at most the number of
	// cores [listeners]. The default is all cores. With 1, only the shared port is used.
	Listeners int
	// ListenerPorts lists the dedicated port of each listening core [listener_ports]. The default
	// is the ports that follow the port of Listen, or free ports if that is 0. Start fails if a
	// port is in use.
	ListenerPorts []uint16
	// Advertise is the host or host:port that the broker announces to clients [advertise]. The
	// default is the listen address; a wildcard address is not announced.
	Advertise string
	// Kafka configures the listener for Kafka clients, which is disabled by default.
	Kafka KafkaConfig
	// Transactions holds the time limits of transactions [transaction_max_timeout_ms].
	Transactions TransactionSettings

	// Cores is the number of event loops that run as ordinary goroutines, from 1 to 64. It is meant
	// for tests, and the default is min(CPUs, 64). It cannot be combined with CoreShards.
	Cores int
	// CoreShards is the number of event loops that are each pinned to a CPU, from 0 to 64
	// [core_shards]. With 0, the event loops are ordinary goroutines.
	CoreShards int
	// CoreCPUs lists the CPUs for the pinned cores, in order [core_cpus]. The default is all CPUs
	// that the process may use. If there are more cores than CPUs, they share CPUs round-robin and
	// a warning is logged.
	CoreCPUs []int
	// CoreSpin is how long an idle core polls for work before it sleeps, at most 1 ms
	// [core_spin_us].
	CoreSpin time.Duration
	// TimerSlack is how much the kernel may delay the wake-up of a sleeping thread, at most 10 ms
	// [timer_slack_us]. Zero keeps the inherited value. It applies to the whole process, so Start
	// ignores it; felixd re-executes itself to apply it.
	TimerSlack time.Duration
	// FlightRecorder enables continuous execution tracing, so that the seconds before a stall can
	// be saved [profiling: trace]. felixd implements it, and Start ignores it.
	FlightRecorder bool
	// ContentionProfiles enables the mutex and block profiles [profiling: contention]. They apply to
	// the whole process, so felixd enables them, and Start ignores the field.
	ContentionProfiles bool
	// RecentLog, if not nil, returns the last lines of the process's log for `felix doctor
	// --bundle`.
	RecentLog func() []byte

	// HTTPListen is the IP:port of an HTTP listener that serves records, work queues and caches, but no administration
	// [http_listen]. Empty disables it. It uses TLS unless the address is a loopback address.
	HTTPListen string
	// ProxyProtocolFrom lists the IP addresses and CIDR networks of load balancers, separated by commas
	// [proxy_protocol_from]. Their TCP connections to Listen, Kafka.Listen and HTTPListen must use the PROXY protocol.
	ProxyProtocolFrom string

	// Admin is the IP:port of the HTTP listener for health checks, metrics, pprof and the REST API
	// [admin]. Empty disables it. It uses TLS unless the address is a loopback address.
	Admin string
	// AdminSocket is the path of a Unix socket that serves the same API and gives the owner of the
	// process full access [admin_socket]. The default is admin.sock in DataDir, or no socket if
	// Admin is empty and authentication is disabled.
	AdminSocket string
	// AdminKeyFile is the path of a file with a key that has full access, for administrators who
	// cannot use the socket [admin_key_file].
	AdminKeyFile string
	// BackupKeyFile is the path of a file with a key that encrypts the passwords of users in backups
	// [backup_key_file]. All brokers of a cluster need the same key. With the value "off", backups have no passwords.
	// If it is empty and users have passwords, [Broker.Backup] fails, and a broker with an object store does not start.
	// Such a broker also rejects new users.
	BackupKeyFile string

	// DataDir is the directory for the log, the catalog and the broker's identity [data]. It is
	// created if necessary, and only one broker can use it at a time. The default is a temporary
	// directory that Close removes.
	DataDir string
	// MemoryBudget limits the total bytes that clients can make the broker hold: connections,
	// requests, responses, queues, replay rings, caches and the state of shards [memory_budget]. The
	// minimum is 128 MiB, and the default is a quarter of the memory of the machine or cgroup. A
	// broker never changes GOMEMLIMIT, but felixd sets it to Broker.GoMemoryLimit.
	MemoryBudget int64

	// Auth selects how clients are authenticated [auth]. The default is AuthTokens if other
	// machines can connect or DataDir has identities, and AuthAny otherwise, except that on Linux
	// the default admits only the broker's own user and root.
	Auth AuthMode
	// InsecureOpen selects AuthAny even if other machines can connect. felixd offers it only as the
	// flag --insecure-open.
	InsecureOpen bool
	// SessionMaxAge is how long open client streams keep working after their token has expired, at
	// most a week [session_max_age_seconds]. The default is 12 h, and -1 ends them at expiry.
	SessionMaxAge time.Duration
	// TokenLifetime is the validity of the tokens issued by a token exchange or refresh, from 2 s
	// to 15 minutes [exchange_token_ttl_seconds]. The default is 15 minutes.
	TokenLifetime time.Duration
	// OIDCAlgorithms is a comma-separated list of the signature algorithms accepted from identity
	// providers [oidc_algorithms]. The default is RS256 and ES256.
	OIDCAlgorithms string
	// OIDCAllowPrivate allows identity providers at private IP addresses [oidc_allow_private]. Any
	// tenant's administrator can then make the broker send GET requests into its private network.
	OIDCAllowPrivate bool
	// AutoCreate creates a missing stream when a client publishes to it or serves requests on it, and
	// a missing cache on any use, each with its tenant and namespace. It also lets clients create and
	// delete streams by name [auto_create]. The default is On. After 1,024 auto-created streams and
	// caches, further ones are rejected with limit_exceeded.
	AutoCreate Toggle
	// AutoCreateOnRead extends AutoCreate to every request that names a stream, such as a subscribe
	// [auto_create: on_read]. A mistyped name then creates a stream instead of failing.
	AutoCreateOnRead bool
	// DevShards is the shard count of auto-created streams, from 1 to 1,024 [dev_shards]. The
	// default is 1.
	DevShards int
	// DisableBalancer stops the automatic moves of shards between lanes [balancer=false]. In a cluster, the
	// value on the leader of the catalog's lane applies, so it should be the same on all brokers.
	DisableBalancer bool

	// TLSCert and TLSKey are the paths of PEM files with the certificate chain and its key
	// [tls_cert, tls_key]. By default the broker generates a self-signed development certificate
	// and keeps it in DataDir.
	TLSCert, TLSKey string
	// TLSClientCA is the path of a PEM file with the CAs that sign client certificates
	// [tls_client_ca]. A client that presents such a certificate and no token is identified by the
	// certificate's URIs and DNS names.
	TLSClientCA string
	// TLSCertExport is a path to which the development certificate is written, for clients to trust
	// [tls_cert_export]. Start fails if the file cannot be written or if TLSCert is also set.
	TLSCertExport string
	// RequireALPN rejects clients that do not offer an ALPN protocol [tls_require_alpn].
	RequireALPN bool

	// MaxPacketBytes limits the size of the QUIC packets that the broker sends, from 1,200 to 1,452.
	// The default is 1,452. That size is used immediately on loopback, and
	// after path MTU discovery elsewhere.
	MaxPacketBytes int
	// DrainTimeout limits the duration of Broker.Drain, at most 10 minutes
	// [shutdown_drain_timeout_ms]. The default is 25 s.
	DrainTimeout time.Duration
	// DrainLinger is how long a closing connection waits for the client to read the remaining data,
	// at most a minute. The default is 100 ms.
	DrainLinger time.Duration
	// Limits restricts the connections, requests and memory that clients can use.
	Limits Limits
	// Quotas holds the tenants' default quotas [tenant_quota]. A quota that was set through the
	// admin API takes precedence.
	Quotas QuotaConfig
	// SubQueuePolicy is the overflow policy of in-memory streams that are auto-created or do not
	// set their own: DropNew, DropOld or Block [sub_queue_policy].
	SubQueuePolicy OverflowPolicy
	// Delivery restricts event frames and replay rings.
	Delivery DeliveryLimits
	// Groups restricts consumer groups [group_*].
	Groups GroupLimits
	// Log configures the storage of durable streams.
	Log LogConfig
	// ObjectStore configures the continuous backup and tiered streams, which are disabled by default.
	ObjectStore ObjectStoreConfig
	// AutoCreateMemory makes auto-created streams in-memory instead of durable
	// [auto_create: memory].
	AutoCreateMemory bool

	// Cluster configures the broker's cluster membership.
	Cluster ClusterConfig

	// Logger receives the events that an operator may need to act on. If it is nil, nothing is
	// logged.
	Logger *slog.Logger
	// LogLevel is the lowest level to log [log_level]. felixd applies it when it creates Logger,
	// and Start ignores it.
	LogLevel slog.Level
	// Source lets Reload read the configuration again.
	Source ConfigSource
	// OnStall, if not nil, is called when a core or a disk stalls. It must not block.
	OnStall func()
	// OnAdminListening, if not nil, is called during Start once the admin listener responds, which is
	// before the recovery. It tells the caller the addresses at which to follow the progress.
	OnAdminListening func(ReadyInfo)
	// OnStartupProgress, if not nil, is called during Start whenever the phase, the percentage or the
	// reason for waiting changes. The calls do not overlap, and the startup waits for them.
	OnStartupProgress func(StartupProgress)
	// Now replaces the system's wall clock, for tests. The broker's clock starts at this time, and
	// follows later jumps only gradually.
	Now func() time.Time

	build  *catalog.Build // replaces thisBuild in tests
	laneFS wal.FS         // replaces the file system of the lanes in tests
}

// A checkedConfig is a validated Config with defaults filled in and text fields parsed.
type checkedConfig struct {
	Config
	listenAddr        netip.AddrPort
	adminAddr         netip.AddrPort // the zero value if the admin listener is disabled
	httpAddr          netip.AddrPort // the zero value without HTTPListen
	trustedProxies    []netip.Prefix
	kafka             checkedKafkaConfig
	autoCreate        bool
	oidcAlgorithms    []jose.SignatureAlgorithm
	reachableRemotely bool // other machines can connect
}

// Validate reports all problems of c that can be found without accessing files or ports. Each
// problem names the setting, its value and a remedy.
func (c Config) Validate() error {
	_, err := c.check()
	return err
}

// check validates c, and returns it with defaults in place of zero values.
func (c Config) check() (checkedConfig, error) {
	checked := checkedConfig{Config: c, autoCreate: c.AutoCreate != Off}
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	for _, l := range allLimits {
		problems = append(problems, l.validateOrSetDefault(&checked.Config))
	}

	listen, err := parseAddr(cmp.Or(c.Listen, "127.0.0.1:0"))
	if err != nil {
		addProblem("listen is %q, %w; give IP:port, for example 127.0.0.1:5000 for this machine or "+
			"0.0.0.0:5000 for every interface", c.Listen, err)
	}
	checked.listenAddr = listen
	if len(c.ListenerPorts) > 0 && c.Listeners > 0 && len(c.ListenerPorts) != c.Listeners {
		addProblem("listener_ports names %d ports for %d listeners; give one port for each",
			len(c.ListenerPorts), c.Listeners)
	}
	if c.Advertise != "" && !netaddr.IsAdvertisable(c.Advertise) {
		addProblem("advertise is %q; give the host or host:port that clients should connect to", c.Advertise)
	}
	if c.Cores > 0 && c.CoreShards > 0 {
		addProblem("Cores is %d and core_shards is %d; set one of them", c.Cores, c.CoreShards)
	}
	if len(c.CoreCPUs) > 0 && c.CoreShards == 0 {
		addProblem("core_cpus is %v, but no core is pinned; set core_shards to the number of pinned cores, "+
			"or leave core_cpus out", c.CoreCPUs)
	}
	if c.Admin != "" {
		checked.adminAddr, err = parseAddr(c.Admin)
		if err != nil {
			addProblem("admin is %q, %w; give IP:port, for example 127.0.0.1:8080, or off", c.Admin, err)
		}
	}
	publicAddr := c.Listen
	if algorithms, err := auth.ParseAlgorithms(c.OIDCAlgorithms); err != nil {
		addProblem("oidc_algorithms is %q: %v", c.OIDCAlgorithms, err)
	} else {
		checked.oidcAlgorithms = algorithms
	}
	checked.reachableRemotely = listen.IsValid() && !listen.Addr().IsLoopback()
	if !checked.reachableRemotely {
		checked.reachableRemotely = checked.adminAddr.IsValid() && !checked.adminAddr.Addr().IsLoopback()
		publicAddr = c.Admin
	}
	checked.kafka, err = c.Kafka.check()
	problems = append(problems, err)
	if kafka := checked.kafka.listenAddr; !checked.reachableRemotely && kafka.IsValid() {
		checked.reachableRemotely = !kafka.Addr().IsLoopback()
		publicAddr = c.Kafka.Listen
	}
	if c.HTTPListen != "" {
		checked.httpAddr, err = parseAddr(c.HTTPListen)
		if err != nil {
			addProblem("http_listen is %q, %w; give IP:port, for example 0.0.0.0:8443", c.HTTPListen, err)
		} else if !checked.reachableRemotely {
			checked.reachableRemotely = !checked.httpAddr.Addr().IsLoopback()
			publicAddr = c.HTTPListen
		}
	}
	checked.trustedProxies, err = proxied.ParseTrusted(c.ProxyProtocolFrom)
	if err != nil {
		addProblem("proxy_protocol_from is %q; give IP addresses or networks, for example 10.0.1.5, 10.0.2.0/24",
			c.ProxyProtocolFrom)
	}
	switch {
	case c.Auth != "" && c.Auth != AuthAny && c.Auth != AuthTokens:
		addProblem("auth is %q; give tokens or any, or leave it out", c.Auth)
	case c.Auth == AuthTokens && c.InsecureOpen:
		addProblem("auth is tokens, but --insecure-open disables authentication; remove one of them")
	case c.Auth == AuthAny && checked.reachableRemotely && !c.InsecureOpen:
		addProblem("auth is any, and other machines can reach %s: they could read, write and delete every stream; "+
			"remove auth to require tokens, or allow this with `--insecure-open`", publicAddr)
	}
	if n := len(c.AdminSocket); n > admin.MaxSocketPathBytes {
		addProblem("admin_socket has %d bytes, and the limit for a socket path is %d; use a shorter path",
			n, admin.MaxSocketPathBytes)
	}
	switch {
	case c.TLSCert != "" && c.TLSKey == "":
		addProblem("tls_cert is %q, but tls_key is not set; give the file with its key", c.TLSCert)
	case c.TLSCert == "" && c.TLSKey != "":
		addProblem("tls_key is %q, but tls_cert is not set; give the file with its certificate", c.TLSKey)
	case c.TLSCert != "" && c.TLSCertExport != "":
		addProblem("tls_cert_export is %q, but tls_cert is set as well (%q) and there is no development "+
			"certificate to export; leave one of them out", c.TLSCertExport, c.TLSCert)
	}
	if c.SubQueuePolicy > Block {
		addProblem("sub_queue_policy is %s, which in-memory streams cannot have; "+
			"give drop_new, drop_old or block", c.SubQueuePolicy)
	}
	problems = append(problems, c.Quotas.Validate(), c.Cluster.check(), c.ObjectStore.check(), checked.checkConflictingLimits())
	return checked, errors.Join(problems...)
}

// checkConflictingLimits reports limits that contradict each other. The defaults must already be
// filled in.
func (c Config) checkConflictingLimits() error {
	var problems []error
	ordered := func(low, high string, a, b int64) {
		if a > b {
			problems = append(problems, fmt.Errorf("%s (%d) exceeds %s (%d); lower the first or raise the second",
				low, a, high, b))
		}
	}
	l := c.Limits
	ordered("event_batch_max_bytes", "max_frame_bytes", int64(c.Delivery.FrameBytes), int64(l.FrameBytes))
	ordered("max_frame_bytes", "publish_conn_inflight_bytes", int64(l.FrameBytes), l.ConnectionBytes)
	ordered("publish_conn_inflight_bytes", "publish_inflight_bytes",
		l.ConnectionBytes, cmp.Or(l.IngressBytes, defaultConfig.Limits.IngressBytes))
	ordered("group_visibility_timeout_ms", "group_max_visibility_ms",
		c.Groups.Visibility.Milliseconds(), c.Groups.MaxVisibility.Milliseconds())
	window := func(key string, limit, initial int) { // felixd has no setting for the initial windows
		if limit < initial {
			problems = append(problems, fmt.Errorf("%s is %s, less than the initial window; give at least %s",
				key, formatSize(int64(limit)), formatSize(int64(initial))))
		}
	}
	window("max_stream_window", l.MaxStreamWindow, l.InitialStreamWindow)
	window("max_conn_window", l.MaxConnectionWindow, l.InitialConnectionWindow)
	if n := c.Log.SegmentBytes; n%4096 != 0 {
		problems = append(problems, fmt.Errorf("segment_bytes is %d; give a multiple of 4 KiB", n))
	}
	return errors.Join(problems...)
}

// parseAddr parses IP:port. It accepts localhost for 127.0.0.1, but no other host names, because
// they could resolve to several addresses. Its errors, such as "which has no port", are written to
// follow the quoted address in the caller's message.
func parseAddr(text string) (netip.AddrPort, error) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		return netip.AddrPort{}, errors.New("which has no port")
	}
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("whose port %q is not a number from 0 to 65535", port)
	}
	if host == "localhost" {
		host = "127.0.0.1"
	}
	addr, err := netip.ParseAddr(host)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("whose host %q is not an IP address", host)
	}
	return netip.AddrPortFrom(addr.Unmap(), uint16(number)), nil
}
