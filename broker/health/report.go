package health

import "time"

// This file defines the measurements that brokers report. Rates are per second, and fractions range
// from 0 to 1. The JSON form is sent between brokers and served by GET /v1/status.

// EvaluationInterval is how often a broker measures itself and evaluates the rules.
const EvaluationInterval = 2 * time.Second

// DefaultMaxLag is the subscriber lag that raises SubscriberLag if the stream sets no threshold.
const DefaultMaxLag = minute

// SubscriptionDisconnected is the Subscriber.State of a lagging subscription that the broker has recently disconnected.
// Its lag is the last value that was measured, and its TimeToRetentionLoss counts down from the last forecast.
const SubscriptionDisconnected = "disconnected"

// A Report holds the measurements of a single broker.
type Report struct {
	Broker      Broker       `json:"broker"`
	Streams     []Stream     `json:"streams"` // local traffic, and the contents of locally led shards
	Subscribers []Subscriber `json:"subscribers"`
	// GroupMembers lists the connected consumers, including consumers of shards that other brokers lead.
	GroupMembers []GroupMembers `json:"group_members,omitempty"`
}

// A StreamName is the fully qualified name of a stream.
type StreamName struct {
	Tenant    string `json:"tenant_id,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Stream    string `json:"stream,omitempty"`
}

// String returns tenant/namespace/stream, omitting leading parts that are "default".
func (n StreamName) String() string {
	switch {
	case n.Tenant != "default":
		return n.Tenant + "/" + n.Namespace + "/" + n.Stream
	case n.Namespace != "default":
		return n.Namespace + "/" + n.Stream
	}
	return n.Stream
}

// Traffic holds the throughput, latency and size of a shard or stream.
type Traffic struct {
	InRecordsPerSec  float64 `json:"in"`
	InBytesPerSec    float64 `json:"in_bytes"`
	OutRecordsPerSec float64 `json:"out"` // summed over all subscribers
	// AckP99 is the p99 latency from a publish's arrival at a core to its outcome. For several
	// shards it is the maximum.
	AckP99      Seconds `json:"ack_p99_seconds"`
	Lag         Seconds `json:"lag_seconds"`  // lag of the slowest subscriber
	StoredBytes int64   `json:"stored_bytes"` // size of a single replica
	// SavedBytes is about how much larger StoredBytes would be without compression.
	SavedBytes int64 `json:"saved_bytes,omitempty"`
	// TieredBytes is the size of the records that are only in the object store. StoredBytes excludes them.
	TieredBytes int64 `json:"tiered_bytes,omitempty"`
	// UncompactedBytes is the size of the records of a compacted stream that no pass has covered yet.
	UncompactedBytes int64 `json:"uncompacted_bytes,omitempty"`
	// LastCompaction is the end of the last pass of compaction by key. For several shards it is the latest.
	LastCompaction time.Time `json:"last_compaction,omitzero"`
}

// CompressionRatio returns the uncompressed size of records divided by their stored size. It is 1 without records.
func CompressionRatio(storedBytes, savedBytes int64) float64 {
	return 1 + float64(savedBytes)/float64(max(storedBytes, 1))
}

// Add merges o into t. Rates and sizes are summed, and latency, lag and times take the maximum.
func (t *Traffic) Add(o Traffic) {
	t.InRecordsPerSec += o.InRecordsPerSec
	t.InBytesPerSec += o.InBytesPerSec
	t.OutRecordsPerSec += o.OutRecordsPerSec
	t.StoredBytes += o.StoredBytes
	t.SavedBytes += o.SavedBytes
	t.TieredBytes += o.TieredBytes
	t.UncompactedBytes += o.UncompactedBytes
	if o.LastCompaction.After(t.LastCompaction) {
		t.LastCompaction = o.LastCompaction
	}
	t.AckP99 = max(t.AckP99, o.AckP99)
	t.Lag = max(t.Lag, o.Lag)
}

// A Stream holds the measurements of a stream and its shards.
type Stream struct {
	StreamName
	Traffic
	Durable        bool    `json:"durable"`
	Retention      Seconds `json:"retention_seconds,omitempty"` // 0 means unlimited
	RetentionBytes int64   `json:"retention_bytes,omitempty"`   // per shard; 0 means unlimited
	// Compression is the stream's compression setting. Empty means "producer".
	Compression string `json:"compression,omitempty"`
	// CleanupPolicy is "compact" or "compact,delete" for a stream that is compacted by key, and otherwise empty.
	CleanupPolicy string `json:"cleanup_policy,omitempty"`
	// IsGrownTable is set if the stream is compacted by key and has gained shards, as earlier releases allowed.
	IsGrownTable bool `json:"grown_table,omitempty"`
	// IsTiered is set if the stream uploads its records to the object store.
	IsTiered            bool    `json:"tiered,omitempty"`
	LocalRetention      Seconds `json:"local_retention_seconds,omitempty"` // 0 means unlimited
	LocalRetentionBytes int64   `json:"local_retention_bytes,omitempty"`   // per shard; 0 means unlimited
	// OpenTransaction is set if a transaction has held back the readers of a shard for a minute. It is set earlier if
	// the transaction causes Overrun, or if the stream is among the largest of a broker.
	OpenTransaction OpenTransaction `json:"open_transaction,omitzero"`
	// Overrun is set if the stream's limits are suspended, and it keeps too much of the disk or the quota as a result.
	Overrun Overrun `json:"overrun,omitzero"`
	// CompactionStall is set if the compaction of a shard has stalled.
	CompactionStall CompactionStall `json:"compaction_stall,omitzero"`
	// RetentionPin is set if a group keeps the retention by settled groups from deleting finished records.
	RetentionPin RetentionPin `json:"retention_pin,omitzero"`
	// SlowestSubscriber is the name of the subscriber with the largest lag.
	SlowestSubscriber string  `json:"slowest_subscriber,omitempty"`
	Shards            []Shard `json:"shards"`
}

// A Shard holds the measurements of one shard of a stream.
type Shard struct {
	Traffic
	// name of the leader; empty if the leader has not reported
	Broker  string   `json:"broker,omitempty"`
	Core    int      `json:"core"`
	Lane    uint64   `json:"lane"`
	HotKeys []HotKey `json:"keys,omitempty"` // sampled only while the shard is busy
}

// A HotKey is a frequent record key, truncated to 64 bytes, with its fraction of a shard's records.
type HotKey struct {
	Key            string  `json:"key"`
	RecordFraction float64 `json:"share"`
}

// The values of Subscriber.State for a native consumer group. A Kafka group has Kafka's states.
const (
	GroupIdle    = "idle"
	GroupWorking = "working" // the group has records in flight, or has received records in the last 10 s
)

// A Subscriber holds the measurements of a subscription on one shard, or of a consumer group on all shards.
// The Shard and Broker of a group refer to the shard with the largest lag.
type Subscriber struct {
	StreamName
	Shard       uint32 `json:"shard"`
	DisplayName string `json:"name"` // group name, client name, or principal and address
	IsGroup     bool   `json:"group"`
	ClientAddr  string `json:"peer,omitempty"`
	Broker      string `json:"broker"`
	State       string `json:"state"`

	ReadRecordsPerSec      float64 `json:"read_rate"`    // records/s delivered, averaged over 10 s
	PublishedRecordsPerSec float64 `json:"arrival_rate"` // records/s published, averaged over 10 s
	LagRecords             uint64  `json:"lag_records"`
	Lag                    Seconds `json:"lag_seconds"`     // age of the oldest record not yet sent
	MaxLag                 Seconds `json:"max_lag_seconds"` // the stream's threshold for SubscriberLag
	CatchingUp             bool    `json:"catching_up"`
	// MaxLagConfigured is set if MaxLag is a setting of the stream instead of the default.
	MaxLagConfigured bool `json:"max_lag_configured,omitempty"`
	// LagSpan is the time between the oldest record that waits for a group and the newest record of its shard.
	LagSpan Seconds `json:"lag_span_seconds,omitempty"`

	// the subscriber missed records in the last 10 s
	LosingRecords bool `json:"losing_records,omitempty"`
	// TimeToRetentionLoss is the estimated time until retention deletes records that the subscriber
	// has not read. Zero means that no loss is expected.
	TimeToRetentionLoss Seconds `json:"time_to_loss_seconds,omitempty"`
	// RequiredRetentionBytes is a retention size limit that would prevent record loss for 4 hours.
	// It is set only if the expected loss is due to the stream's size limit rather than its age
	// limit.
	RequiredRetentionBytes int64 `json:"required_retention_bytes,omitempty"`

	// Members is the number of a group's connected consumers on all brokers.
	Members    int    `json:"members,omitempty"`
	Ordering   string `json:"ordering,omitempty"`    // "key", or "partition" for a Kafka group
	InFlight   uint64 `json:"in_flight,omitempty"`   // records that are leased to a group's members
	Delayed    uint64 `json:"delayed,omitempty"`     // records that wait for their delivery time or a retry; not lag
	KeyBlocked uint64 `json:"key_blocked,omitempty"` // records that wait for an earlier record of their key
	// BacklogFull is set if a group has stopped reading a shard, because it can hold back no more records.
	BacklogFull bool `json:"backlog_full,omitempty"`
	// RecentLostRecords counts the unprocessed records that a group has lost, until 5 minutes after the last loss.
	RecentLostRecords uint64 `json:"recent_lost_records,omitempty"`
	// BlockingDeadLetters counts the dead letters of a group in which a dead letter blocks its key.
	BlockingDeadLetters uint64 `json:"blocking_dead_letters,omitempty"`
	// DeadLettersHoldRecords is set if a shard with such dead letters has had blocked records for 10 s.
	DeadLettersHoldRecords bool `json:"dead_letters_hold_records,omitempty"`

	DeadLetters       uint64  `json:"dead_letters,omitempty"`
	RecentDeadLetters uint64  `json:"recent_dead_letters,omitempty"` // added in the last minute
	OldestClaimAge    Seconds `json:"claim_age_seconds,omitempty"`   // age of the oldest unsettled claim
	// LeaseDuration is the length of each lease on the oldest unsettled claim.
	LeaseDuration Seconds `json:"lease_seconds,omitempty"`
}

// A Broker holds the state and measurements of a broker. The fields from Name to SinceLastFailover
// are observed by the rest of the cluster. The broker reports the other fields itself, so they are
// zero if no report has arrived.
type Broker struct {
	Name            string  `json:"name"`
	Zone            string  `json:"zone,omitempty"`
	State           string  `json:"state"`     // joining, active, draining or leaving
	LeaderLaneCount int     `json:"led_lanes"` // number of lanes that the broker leads
	UnreachableFor  Seconds `json:"unreachable_seconds"`
	StoppedCleanly  bool    `json:"stopped_cleanly,omitempty"` // the broker announced its shutdown
	// the broker restarted with an empty data directory
	DataLost bool `json:"data_lost,omitempty"`
	// ClockSkew is the broker's system clock minus the median of all brokers' clocks.
	ClockSkew Seconds `json:"clock_skew_seconds"`
	// DegradedCause is set while the broker is much slower than its peers. It is cpu, network, disk or silence.
	DegradedCause string `json:"degraded_cause,omitempty"`
	// DegradedDelay is the delay that the peers of a degraded broker have measured.
	DegradedDelay Seconds `json:"degraded_delay_seconds,omitempty"`
	// RecentFailoverCount counts the unplanned elections in the last 5 minutes in which the broker lost
	// leadership.
	RecentFailoverCount int `json:"failovers,omitempty"`
	// SinceLastFailover is the time since the broker last lost leadership in an unplanned election.
	SinceLastFailover Seconds `json:"last_failover_seconds,omitempty"`

	Version          string            `json:"version,omitempty"`
	PID              int               `json:"pid,omitempty"`
	Uptime           Seconds           `json:"uptime_seconds"`
	CoreLoads        []float64         `json:"core_loads"` // busy fraction of each core
	Metrics          Metrics           `json:"metrics"`
	Disk             Disk              `json:"disk"`
	Bucket           Bucket            `json:"bucket,omitzero"`
	Memory           Memory            `json:"memory"`
	CPU              CPU               `json:"cpu"`
	UDP              UDP               `json:"udp"`
	Certificate      Certificate       `json:"certificate"`
	WallClockJump    Seconds           `json:"clock_step_seconds"` // system clock minus the time that the broker uses
	Limits           []ResourceLimit   `json:"limits,omitempty"`
	AuthRejections   []AuthRejection   `json:"rejections,omitempty"`
	ThrottledTenants []ThrottledTenant `json:"throttled_tenants,omitempty"`
	// SettingsPendingRestart describes the changed settings that take effect only after a restart.
	SettingsPendingRestart []string `json:"pending_settings,omitempty"`
	Faults                 []Fault  `json:"faults,omitempty"`
}

// A Disk holds the measurements of the file system that contains a broker's data directory.
type Disk struct {
	Path          string `json:"path"`
	CapacityBytes int64  `json:"bytes"`
	FreeBytes     int64  `json:"free_bytes"`
	Full          bool   `json:"full,omitempty"` // appends are being rejected
	Hung          bool   `json:"hung,omitempty"` // a write has been pending for an EvaluationInterval
	// IsHeadroomUsedUp is set if a full disk also rejects the writes of consumer groups.
	IsHeadroomUsedUp bool `json:"headroom_used_up,omitempty"`

	// LiveBytes is the size of the data in the broker's lanes that can still be read, with its index.
	LiveBytes int64 `json:"live_bytes"`
	// ReclaimableBytes is the size of the deleted data that defragmentation has not removed yet.
	ReclaimableBytes int64 `json:"reclaimable_bytes"`
	// ReservedBytes is the space that the lanes allocate in advance for new writes and for defragmentation.
	ReservedBytes int64 `json:"reserved_bytes"`
	// DroppableBytes is the part of LiveBytes that the object store also has, and that leaves the disk as it fills.
	DroppableBytes int64 `json:"droppable_bytes,omitempty"`

	SyncP99             Seconds `json:"sync_p99_seconds"`
	BaselineSyncLatency Seconds `json:"baseline_sync_seconds"` // typical SyncP99; 0 until known
	// SyncLatencyFromLoad is the part of SyncP99 that is explained by large writes and CPU load
	// rather than by a slow disk.
	SyncLatencyFromLoad Seconds `json:"load_induced_sync_seconds"`
	MaxSyncLatency      Seconds `json:"slowest_sync_seconds"` // in the last 5 minutes

	GrowthBytesPerSec float64 `json:"growth_bytes_per_sec"`
	TimeUntilFull     Seconds `json:"full_in_seconds,omitempty"` // 0 if more than a week
	// FastestGrowingStreams lists the streams with the largest forecast growth, in descending
	// order.
	FastestGrowingStreams []StreamUsage `json:"fastest_growing,omitempty"`
	LargestStreams        []StreamUsage `json:"largest,omitempty"`
}

// A StreamUsage is the disk usage of a stream on one broker.
type StreamUsage struct {
	StreamName
	Bytes                  int64   `json:"bytes"`
	GrowthBytesPerSec      float64 `json:"growth_bytes_per_sec"`
	RetentionHeadroomBytes float64 `json:"-"`              // further growth that the stream's retention allows
	OldestRecordAge        Seconds `json:"oldest_seconds"` // set only in Disk.LargestStreams
	NewestRecordAge        Seconds `json:"newest_seconds"` // set only in Disk.LargestStreams

	ShardCount        int   `json:"shards"`
	LargestShardBytes int64 `json:"shard_bytes"`
	IsCompacted       bool  `json:"compacted,omitempty"` // the stream is compacted by key
}

// Memory describes the memory that a broker holds on behalf of clients.
type Memory struct {
	UsedBytes   int64 `json:"bytes"`
	BudgetBytes int64 `json:"budget_bytes"`
	// WaitingPublishers is the number of publishers that are blocked because
	// PublishInFlightLimitBytes has been reached.
	WaitingPublishers         int   `json:"waiting_publishers,omitempty"`
	PublishInFlightLimitBytes int64 `json:"publish_inflight_bytes"`
	// client with the most publish bytes in flight
	TopClient      string `json:"top_client,omitempty"`
	TopClientBytes int64  `json:"top_client_bytes,omitempty"`
	// tenant with the most memory of all kinds
	TopTenant      string `json:"top_tenant,omitempty"`
	TopTenantBytes int64  `json:"top_tenant_bytes,omitempty"`
}

// CPU describes the CPU time that the hypervisor or the cgroup withholds from a broker. The
// fractions are relative to the elapsed time.
type CPU struct {
	StolenFraction    float64 `json:"stolen"`
	ThrottledFraction float64 `json:"throttled"`
	CgroupLimitCPUs   float64 `json:"limit,omitempty"`       // number of CPUs that the cgroup allows
	CgroupLimitFile   string  `json:"limit_file,omitempty"`  // file that sets CgroupLimitCPUs
	LongestPause      Seconds `json:"longest_pause_seconds"` // longest process stall in 5 minutes
}

// UDP describes a broker's UDP sockets.
type UDP struct {
	DroppedFraction      float64 `json:"dropped"` // fraction of datagrams that the kernel dropped
	BufferBytes          int     `json:"buffer_bytes"`
	RequestedBufferBytes int     `json:"requested_buffer_bytes"`
	Ports                string  `json:"ports"` // comma-separated
	// BlockedClientHost is the address of a client that can reach the broker over TCP but not over
	// UDP.
	BlockedClientHost string `json:"blocked_from,omitempty"`
}

// A Certificate describes the TLS certificate that the broker presents to clients.
type Certificate struct {
	File       string    `json:"file"`
	Name       string    `json:"name"`
	Expires    time.Time `json:"expires,omitzero"`
	SelfSigned bool      `json:"self_signed,omitempty"` // generated by the broker
	// CAExpires is the expiry of the cluster's CA, if that CA has issued the certificate.
	CAExpires time.Time `json:"ca_expires,omitzero"`
}

// A ResourceLimit is the current use and the maximum of a limited resource.
type ResourceLimit struct {
	Resource string `json:"resource"`
	// Setting is the name of the setting that raises Max. It is empty if the limit is fixed.
	Setting string `json:"setting,omitempty"`
	Used    int64  `json:"used"`
	Max     int64  `json:"max"`
	// IsNeverFreed is set for IDs that are not reused.
	IsNeverFreed bool `json:"never_freed,omitempty"`
}

// OpenFilesSetting is the ResourceLimit.Setting for the limit on open files (RLIMIT_NOFILE). The
// value is the name of that limit in a systemd unit.
const OpenFilesSetting = "LimitNOFILE"

// MemoryBudgetSetting is the ResourceLimit.Setting for a limit that is a fraction of the memory budget.
const MemoryBudgetSetting = "memory_budget"

// A AuthRejection summarizes a client's authentication and authorization failures in the last minute,
// with the details of the latest failure.
type AuthRejection struct {
	Client    string `json:"name"`
	Tenant    string `json:"tenant_id"`
	Principal string `json:"principal,omitempty"`
	// Action is the action that the client is not permitted to perform. It is empty if
	// authentication failed.
	Action             string  `json:"action,omitempty"`
	Object             string  `json:"object,omitempty"`
	Reason             string  `json:"reason"`
	Evicted            bool    `json:"evicted,omitempty"` // the broker closed a connection that sent no credential
	Count              int     `json:"count"`
	SinceLastRejection Seconds `json:"since_last_seconds"` // time since the latest failure
}

// A ThrottledTenant is a tenant whose requests were delayed or rejected by one of its quotas.
type ThrottledTenant struct {
	Tenant string `json:"tenant_id"`
	Quota  string `json:"quota"` // name of the quota, such as "streams"
	// Limit is the value of the quota. It is 0 for a fair share and for the publish and delivery rates.
	Limit                   int64   `json:"limit,omitempty"`
	ThrottledRequestsPerSec float64 `json:"throttled_per_sec"`
}

// A Fault is an error condition that a component of the broker has detected itself.
type Fault struct {
	Code     Code   `json:"code"`
	Text     string `json:"text"`
	Critical bool   `json:"critical,omitempty"` // it affects clients
}

// TruncateFaults keeps the first limit faults of each code and replaces the rest with a single
// fault that counts them. A single excess fault is kept as it is.
func TruncateFaults(faults []Fault, limit int) (kept []Fault) {
	counts := map[Code]int{}
	lastIndex := map[Code]int{} // in kept
	for _, f := range faults {
		counts[f.Code]++
		if counts[f.Code] <= limit+1 {
			lastIndex[f.Code] = len(kept)
			kept = append(kept, f)
			continue
		}
		last := &kept[lastIndex[f.Code]]
		last.Text = formatNumber(counts[f.Code]-limit) + " more; see the broker's log"
		last.Critical = last.Critical || f.Critical
	}
	return kept
}

// A Lane is the replication state of a lane, as seen by the broker that evaluates the rules.
type Lane struct {
	Name            string
	Leader          string // empty if there is no leader
	DesiredReplicas int
	InSyncReplicas  int
	Voters          int      // replicas of which a quorum must store a write
	QuorumZone      string   // the zone that has a quorum of the voters, if there is one
	OutOfSyncNodes  []string // brokers whose replica is not in sync; without a leader, only the unreachable ones
	MissingRecords  uint64   // records that these replicas still have to fetch
}
