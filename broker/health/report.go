package health

import "time"

// This file is what brokers measure. Rates are per second, shares go from 0 to 1.

// Interval is the time between two measurements.
const Interval = 2 * time.Second

// DefaultMaxLag is how late a subscriber may be where its stream names nothing.
const DefaultMaxLag = minute

// A Report is what one broker has measured.
type Report struct {
	Broker      Broker       `json:"broker"`
	Streams     []Stream     `json:"streams"` // with the traffic at this broker, and the contents of the shards that it leads
	Subscribers []Subscriber `json:"subscribers"`
}

// A StreamName names a stream.
type StreamName struct {
	Tenant    string `json:"tenant_id,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Stream    string `json:"stream,omitempty"`
}

// String returns the name without a tenant and a namespace that are the default.
func (n StreamName) String() string {
	switch {
	case n.Tenant != "default":
		return n.Tenant + "/" + n.Namespace + "/" + n.Stream
	case n.Namespace != "default":
		return n.Namespace + "/" + n.Stream
	}
	return n.Stream
}

// Traffic is the figures of a shard or a stream.
type Traffic struct {
	InRecordsPerSec  float64 `json:"in"` // records
	InBytesPerSec    float64 `json:"in_bytes"`
	OutRecordsPerSec float64 `json:"out"` // records, to all subscribers
	// AckP99 runs from a publish's arrival at a core to its outcome. Of several shards it is the worst.
	AckP99      Seconds `json:"ack_p99_seconds"`
	Lag         Seconds `json:"lag_seconds"`  // of the subscriber that is furthest behind
	StoredBytes int64   `json:"stored_bytes"` // of one copy
}

// Add adds the traffic of another shard, stream or broker.
func (t *Traffic) Add(o Traffic) {
	t.InRecordsPerSec, t.InBytesPerSec, t.OutRecordsPerSec, t.StoredBytes = t.InRecordsPerSec+o.InRecordsPerSec, t.InBytesPerSec+o.InBytesPerSec, t.OutRecordsPerSec+o.OutRecordsPerSec, t.StoredBytes+o.StoredBytes
	t.AckP99, t.Lag = max(t.AckP99, o.AckP99), max(t.Lag, o.Lag)
}

// A Stream is the figures of a stream.
type Stream struct {
	StreamName
	Traffic
	Durable           bool    `json:"durable"`
	Retention         Seconds `json:"retention_seconds,omitempty"`  // retention; 0 for no bound
	RetentionBytes    int64   `json:"retention_bytes,omitempty"`    // likewise, of each shard
	SlowestSubscriber string  `json:"slowest_subscriber,omitempty"` // the subscriber that Behind is of
	Shards            []Shard `json:"shards"`
}

// A Shard is the figures of a shard.
type Shard struct {
	Traffic
	Broker string   `json:"broker,omitempty"` // that leads it; empty when that one has not reported
	Core   int      `json:"core"`
	Lane   uint64   `json:"lane"`
	Keys   []HotKey `json:"keys,omitempty"` // the heaviest ones of a busy shard, by sampling
}

// A HotKey is a record key, cut to 64 bytes, with its share of a shard's records.
type HotKey struct {
	Key   string  `json:"key"`
	Share float64 `json:"share"`
}

// A Subscriber is a subscription or a consumer group in one shard.
type Subscriber struct {
	StreamName
	Shard       uint32 `json:"shard"`
	DisplayName string `json:"name"` // the group, else the client's own name, else its principal and address
	IsGroup     bool   `json:"group"`
	Peer        string `json:"peer,omitempty"`
	Broker      string `json:"broker"`
	State       string `json:"state"`

	ReadRate    float64 `json:"read_rate"`    // records, over 10 s
	ArrivalRate float64 `json:"arrival_rate"` // likewise
	LagRecords  uint64  `json:"lag_records"`
	Lag         Seconds `json:"lag_seconds"`     // age of the first record that it has not been sent
	MaxLag      Seconds `json:"max_lag_seconds"` // of its stream
	CatchingUp  bool    `json:"catching_up"`

	LosingRecords bool    `json:"losing_records,omitempty"`       // it has lost records in the last 10 s
	TimeToLoss    Seconds `json:"time_to_loss_seconds,omitempty"` // until retention reaches it at this pace; 0 for never
	// RequiredRetentionBytes is set where the bound on bytes does: a bound that would last for 4 h.
	RequiredRetentionBytes int64 `json:"required_retention_bytes,omitempty"`

	DeadLetters       uint64  `json:"dead_letters,omitempty"`
	RecentDeadLetters uint64  `json:"recent_dead_letters,omitempty"` // of these, in the last minute
	ClaimAge          Seconds `json:"claim_age_seconds,omitempty"`   // of the oldest claim
	LeaseDuration     Seconds `json:"lease_seconds,omitempty"`       // that it was given at a time
}

// A Broker is the figures of a broker. One that has not reported has only the first group.
type Broker struct {
	Name           string  `json:"name"`
	Zone           string  `json:"zone,omitempty"`
	State          string  `json:"state"`     // joining, active, draining or leaving
	LedLanes       int     `json:"led_lanes"` // lanes
	UnreachableFor Seconds `json:"unreachable_seconds"`
	StoppedCleanly bool    `json:"stopped_cleanly,omitempty"` // it said goodbye before it went away
	DataLost       bool    `json:"data_lost,omitempty"`       // a broker without its data runs in its place
	ClockSkew      Seconds `json:"clock_skew_seconds"`        // by which its system's clock is ahead of the cluster's median
	// Failovers counts the times in 5 minutes that it lost lanes in an election that nobody asked for.
	Failovers    int     `json:"failovers,omitempty"`
	LastFailover Seconds `json:"last_failover_seconds,omitempty"` // how long ago

	Version          string            `json:"version,omitempty"`
	PID              int               `json:"pid,omitempty"`
	Uptime           Seconds           `json:"uptime_seconds"`
	CoreLoads        []float64         `json:"core_loads"` // share of the time in which each one works
	Metrics          Metrics           `json:"metrics"`
	Disk             Disk              `json:"disk"`
	Memory           Memory            `json:"memory"`
	CPU              CPU               `json:"cpu"`
	UDP              UDP               `json:"udp"`
	Certificate      Certificate       `json:"certificate"`
	ClockStep        Seconds           `json:"clock_step_seconds"` // by which the system's clock is ahead of the broker's time
	Limits           []Limit           `json:"limits,omitempty"`
	Rejections       []Rejection       `json:"rejections,omitempty"`
	ThrottledTenants []ThrottledTenant `json:"throttled_tenants,omitempty"`
	PendingSettings  []string          `json:"pending_settings,omitempty"` // changes of settings that wait for a restart
	Faults           []Fault           `json:"faults,omitempty"`
}

// A Disk is the file system of a broker's data directory.
type Disk struct {
	Path      string `json:"path"`
	Bytes     int64  `json:"bytes"`
	FreeBytes int64  `json:"free_bytes"`
	Full      bool   `json:"full,omitempty"` // appends are refused
	Hung      bool   `json:"hung,omitempty"` // a write has had no answer for an Interval

	SyncP99         Seconds `json:"sync_p99_seconds"`
	BaselineSync    Seconds `json:"baseline_sync_seconds"`     // 0 until it is known
	LoadInducedSync Seconds `json:"load_induced_sync_seconds"` // of SyncP99, what large writes and busy CPUs account for
	SlowestSync     Seconds `json:"slowest_sync_seconds"`      // of 5 minutes

	GrowthBytesPerSec float64       `json:"growth_bytes_per_sec"`      // bytes
	FullIn            Seconds       `json:"full_in_seconds,omitempty"` // 0 for not within a week
	FastestGrowing    []StreamUsage `json:"fastest_growing,omitempty"` // the streams that will take most
	Largest           []StreamUsage `json:"largest,omitempty"`
}

// A StreamUsage is what a stream takes of a disk.
type StreamUsage struct {
	StreamName
	Bytes             int64   `json:"bytes"`
	GrowthBytesPerSec float64 `json:"growth_bytes_per_sec"`
	HeadroomBytes     float64 `json:"-"`              // bytes that its retention lets it grow by
	OldestAge         Seconds `json:"oldest_seconds"` // age of its first record; in Disk.Largest
	NewestAge         Seconds `json:"newest_seconds"` // and of its last

	Shards     int   `json:"shards"`
	ShardBytes int64 `json:"shard_bytes"` // of the largest one
}

// Memory is what a broker holds for its clients.
type Memory struct {
	Bytes             int64  `json:"bytes"`
	BudgetBytes       int64  `json:"budget_bytes"`
	WaitingPublishers int    `json:"waiting_publishers,omitempty"` // publishers that wait for a part of LimitBytes
	LimitBytes        int64  `json:"publish_inflight_bytes"`
	TopClient         string `json:"top_client,omitempty"` // the client that holds most of that
	TopClientBytes    int64  `json:"top_client_bytes,omitempty"`
}

// CPU is the time that a broker is kept from running.
type CPU struct {
	Stolen       float64 `json:"stolen"`
	Throttled    float64 `json:"throttled"`
	Limit        float64 `json:"limit,omitempty"`       // CPUs that its cgroup allows
	LimitFile    string  `json:"limit_file,omitempty"`  // that says so
	LongestPause Seconds `json:"longest_pause_seconds"` // its longest standstill of 5 minutes
}

// UDP is how a broker's datagrams fare.
type UDP struct {
	Dropped              float64 `json:"dropped"` // share, by the kernel
	BufferBytes          int     `json:"buffer_bytes"`
	RequestedBufferBytes int     `json:"requested_buffer_bytes"`
	Ports                string  `json:"ports"`                  // with commas between them
	BlockedFrom          string  `json:"blocked_from,omitempty"` // a client that has an answer over TCP only
}

// A Certificate is the one that clients are shown.
type Certificate struct {
	File       string    `json:"file"`
	Name       string    `json:"name"`
	Expires    time.Time `json:"expires,omitzero"`
	SelfSigned bool      `json:"self_signed,omitempty"` // the broker has made it
}

// A Limit is a count with a bound.
type Limit struct {
	Resource string `json:"resource"`
	Setting  string `json:"setting,omitempty"` // empty where the bound is fixed; OpenFiles for that of the process
	Used     int64  `json:"used"`
	Max      int64  `json:"max"`
}

// OpenFiles stands for RLIMIT_NOFILE in Limit.Setting.
const OpenFiles = "LimitNOFILE"

// A Rejection counts the times that one client was refused in the last minute, and has the last reason.
type Rejection struct {
	Client    string  `json:"name"`
	Tenant    string  `json:"tenant_id"`
	Principal string  `json:"principal,omitempty"`
	Action    string  `json:"action,omitempty"` // that it lacks; empty when it was not let in
	Object    string  `json:"object,omitempty"`
	Reason    string  `json:"reason"`
	Count     int     `json:"count"`
	SinceLast Seconds `json:"since_last_seconds"` // since the last one
}

// A ThrottledTenant is a tenant that was held back.
type ThrottledTenant struct {
	Tenant          string  `json:"tenant_id"`
	ThrottledPerSec float64 `json:"throttled_per_sec"` // a second
}

// A Fault is something that a part of a broker knows to be wrong, in its own words.
type Fault struct {
	Code     Code   `json:"code"`
	Text     string `json:"text"`
	Critical bool   `json:"critical,omitempty"` // clients notice it
}

// TruncateFaults keeps so many faults of each code, and one more that counts the rest.
func TruncateFaults(faults []Fault, limit int) (kept []Fault) {
	counts, rest := map[Code]int{}, map[Code]int{}
	for _, f := range faults {
		if counts[f.Code]++; counts[f.Code] <= limit+1 {
			rest[f.Code], kept = len(kept), append(kept, f)
			continue
		}
		last := &kept[rest[f.Code]]
		last.Text, last.Critical = formatNumber(counts[f.Code]-limit)+" more, which the log has", last.Critical || f.Critical
	}
	return kept
}

// A Lane is a replicated lane, as the judging broker sees it.
type Lane struct {
	Name            string
	Leader          string   // empty for none
	DesiredReplicas int      // copies
	InSyncReplicas  int      // of these
	OutOfSyncNodes  []string // brokers whose copy is not whole
	MissingRecords  uint64   // records that those are still to fetch
}
