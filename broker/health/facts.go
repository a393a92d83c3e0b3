package health

import "time"

// This file is what brokers measure. Rates are per second, shares go from 0 to 1.

// Interval is the time between two measurements.
const Interval = 2 * time.Second

// DefaultMaxBehind is how late a subscriber may be where its stream names nothing.
const DefaultMaxBehind = minute

// A Report is what one broker has measured.
type Report struct {
	Broker      Broker       `json:"broker"`
	Streams     []Stream     `json:"streams"` // with the traffic at this broker, and the contents of the shards that it leads
	Subscribers []Subscriber `json:"subscribers"`
}

// A Name names a stream.
type Name struct {
	Tenant    string `json:"tenant_id,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Stream    string `json:"stream,omitempty"`
}

// String returns the name without a tenant and a namespace that are the default.
func (n Name) String() string {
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
	In      float64 `json:"in"` // records
	InBytes float64 `json:"in_bytes"`
	Out     float64 `json:"out"` // records, to all subscribers
	// AckP99 runs from a publish's arrival at a core to its outcome. Of several shards it is the worst.
	AckP99      Seconds `json:"ack_p99_seconds"`
	Behind      Seconds `json:"lag_seconds"`  // of the subscriber that is furthest behind
	StoredBytes int64   `json:"stored_bytes"` // of one copy
}

// Add adds the traffic of another shard, stream or broker.
func (t *Traffic) Add(o Traffic) {
	t.In, t.InBytes, t.Out, t.StoredBytes = t.In+o.In, t.InBytes+o.InBytes, t.Out+o.Out, t.StoredBytes+o.StoredBytes
	t.AckP99, t.Behind = max(t.AckP99, o.AckP99), max(t.Behind, o.Behind)
}

// A Stream is the figures of a stream.
type Stream struct {
	Name
	Traffic
	Durable   bool    `json:"durable"`
	Kept      Seconds `json:"retention_seconds,omitempty"`  // retention; 0 for no bound
	KeptBytes int64   `json:"retention_bytes,omitempty"`    // likewise, of each shard
	Furthest  string  `json:"slowest_subscriber,omitempty"` // the subscriber that Behind is of
	Shards    []Shard `json:"shards"`
}

// A Shard is the figures of a shard.
type Shard struct {
	Traffic
	Broker string `json:"broker,omitempty"` // that leads it; empty when that one has not reported
	Core   int    `json:"core"`
	Lane   uint64 `json:"lane"`
	Keys   []Key  `json:"keys,omitempty"` // the heaviest ones of a busy shard, by sampling
}

// A Key is a record key, cut to 64 bytes, with its share of a shard's records.
type Key struct {
	Key   string  `json:"key"`
	Share float64 `json:"share"`
}

// A Subscriber is a subscription or a consumer group in one shard.
type Subscriber struct {
	Name
	Shard  uint32 `json:"shard"`
	Who    string `json:"name"` // the group, else the client's own name, else its principal and address
	Group  bool   `json:"group"`
	Peer   string `json:"peer,omitempty"`
	Broker string `json:"broker"`
	State  string `json:"state"`

	Reads      float64 `json:"read_rate"`    // records, over 10 s
	Arrives    float64 `json:"arrival_rate"` // likewise
	LagRecords uint64  `json:"lag_records"`
	Behind     Seconds `json:"lag_seconds"`     // age of the first record that it has not been sent
	MaxBehind  Seconds `json:"max_lag_seconds"` // of its stream
	CatchingUp bool    `json:"catching_up"`

	Losing  bool    `json:"losing_records,omitempty"`       // it has lost records in the last 10 s
	LosesIn Seconds `json:"time_to_loss_seconds,omitempty"` // until retention reaches it at this pace; 0 for never
	// NeedsBytes is set where the bound on bytes does: a bound that would last for 4 h.
	NeedsBytes int64 `json:"required_retention_bytes,omitempty"`

	DeadLetters uint64  `json:"dead_letters,omitempty"`
	NewlyDead   uint64  `json:"recent_dead_letters,omitempty"` // of these, in the last minute
	ClaimAge    Seconds `json:"claim_age_seconds,omitempty"`   // of the oldest claim
	ClaimTime   Seconds `json:"lease_seconds,omitempty"`       // that it was given at a time
}

// A Broker is the figures of a broker. One that has not reported has only the first group.
type Broker struct {
	Name    string  `json:"name"`
	Zone    string  `json:"zone,omitempty"`
	State   string  `json:"state"`     // joining, active, draining or leaving
	Leads   int     `json:"led_lanes"` // lanes
	Away    Seconds `json:"unreachable_seconds"`
	Stopped bool    `json:"stopped_cleanly,omitempty"` // it said goodbye before it went away
	Emptied bool    `json:"data_lost,omitempty"`       // a broker without its data runs in its place
	Clock   Seconds `json:"clock_skew_seconds"`        // by which its system's clock is ahead of the cluster's median
	// Failovers counts the times in 5 minutes that it lost lanes in an election that nobody asked for.
	Failovers    int     `json:"failovers,omitempty"`
	LastFailover Seconds `json:"last_failover_seconds,omitempty"` // how long ago

	Version     string      `json:"version,omitempty"`
	PID         int         `json:"pid,omitempty"`
	Up          Seconds     `json:"uptime_seconds"`
	Cores       []float64   `json:"core_loads"` // share of the time in which each one works
	Figures     Figures     `json:"metrics"`
	Disk        Disk        `json:"disk"`
	Memory      Memory      `json:"memory"`
	CPU         CPU         `json:"cpu"`
	UDP         UDP         `json:"udp"`
	Certificate Certificate `json:"certificate"`
	ClockStep   Seconds     `json:"clock_step_seconds"` // by which the system's clock is ahead of the broker's time
	Limits      []Limit     `json:"limits,omitempty"`
	Refusals    []Refusal   `json:"rejections,omitempty"`
	Quotas      []Quota     `json:"throttled_tenants,omitempty"`
	Pending     []string    `json:"pending_settings,omitempty"` // changes of settings that wait for a restart
	Faults      []Fault     `json:"faults,omitempty"`
}

// A Disk is the file system of a broker's data directory.
type Disk struct {
	Path      string `json:"path"`
	Bytes     int64  `json:"bytes"`
	FreeBytes int64  `json:"free_bytes"`
	Full      bool   `json:"full,omitempty"` // appends are refused
	Hung      bool   `json:"hung,omitempty"` // a write has had no answer for an Interval

	SyncP99   Seconds `json:"sync_p99_seconds"`
	UsualSync Seconds `json:"baseline_sync_seconds"`     // 0 until it is known
	OwnLoad   Seconds `json:"load_induced_sync_seconds"` // of SyncP99, what large writes and busy CPUs account for
	Slowest   Seconds `json:"slowest_sync_seconds"`      // of 5 minutes

	Growth  float64 `json:"growth_bytes_per_sec"`      // bytes
	FullIn  Seconds `json:"full_in_seconds,omitempty"` // 0 for not within a week
	Growing []Usage `json:"fastest_growing,omitempty"` // the streams that will take most
	Biggest []Usage `json:"largest,omitempty"`
}

// A Usage is what a stream takes of a disk.
type Usage struct {
	Name
	Bytes  int64   `json:"bytes"`
	Growth float64 `json:"growth_bytes_per_sec"`
	Room   float64 `json:"-"`              // bytes that its retention lets it grow by
	Oldest Seconds `json:"oldest_seconds"` // age of its first record; in Disk.Biggest
	Newest Seconds `json:"newest_seconds"` // and of its last

	Shards     int   `json:"shards"`
	ShardBytes int64 `json:"shard_bytes"` // of the largest one
}

// Memory is what a broker holds for its clients.
type Memory struct {
	Bytes       int64  `json:"bytes"`
	BudgetBytes int64  `json:"budget_bytes"`
	Waiting     int    `json:"waiting_publishers,omitempty"` // publishers that wait for a part of LimitBytes
	LimitBytes  int64  `json:"publish_inflight_bytes"`
	Holder      string `json:"top_client,omitempty"` // the client that holds most of that
	HolderBytes int64  `json:"top_client_bytes,omitempty"`
}

// CPU is the time that a broker is kept from running.
type CPU struct {
	Stolen    float64 `json:"stolen"`
	Throttled float64 `json:"throttled"`
	Limit     float64 `json:"limit,omitempty"`       // CPUs that its cgroup allows
	LimitFile string  `json:"limit_file,omitempty"`  // that says so
	Paused    Seconds `json:"longest_pause_seconds"` // its longest standstill of 5 minutes
}

// UDP is how a broker's datagrams fare.
type UDP struct {
	Dropped     float64 `json:"dropped"` // share, by the kernel
	BufferBytes int     `json:"buffer_bytes"`
	WantedBytes int     `json:"requested_buffer_bytes"`
	Ports       string  `json:"ports"`                  // with commas between them
	BlockedFrom string  `json:"blocked_from,omitempty"` // a client that has an answer over TCP only
}

// A Certificate is the one that clients are shown.
type Certificate struct {
	File    string    `json:"file"`
	Name    string    `json:"name"`
	Expires time.Time `json:"expires,omitzero"`
	Own     bool      `json:"self_signed,omitempty"` // the broker has made it
}

// A Limit is a count with a bound.
type Limit struct {
	What    string `json:"resource"`
	Setting string `json:"setting,omitempty"` // empty where the bound is fixed; OpenFiles for that of the process
	Used    int64  `json:"used"`
	Most    int64  `json:"max"`
}

// OpenFiles stands for RLIMIT_NOFILE in Limit.Setting.
const OpenFiles = "LimitNOFILE"

// A Refusal counts the times that one client was refused in the last minute, and has the last reason.
type Refusal struct {
	Who       string  `json:"name"`
	Tenant    string  `json:"tenant_id"`
	Principal string  `json:"principal,omitempty"`
	Action    string  `json:"action,omitempty"` // that it lacks; empty when it was not let in
	Object    string  `json:"object,omitempty"`
	Why       string  `json:"reason"`
	Times     int     `json:"count"`
	Quiet     Seconds `json:"since_last_seconds"` // since the last one
}

// A Quota is a tenant that was held back.
type Quota struct {
	Tenant string  `json:"tenant_id"`
	Times  float64 `json:"throttled_per_sec"` // a second
}

// A Fault is something that a part of a broker knows to be wrong, in its own words.
type Fault struct {
	Code  Code   `json:"code"`
	Text  string `json:"text"`
	Grave bool   `json:"critical,omitempty"` // clients notice it
}

// Abridge keeps so many faults of each code, and one more that counts the rest.
func Abridge(faults []Fault, most int) (kept []Fault) {
	counts, rest := map[Code]int{}, map[Code]int{}
	for _, f := range faults {
		if counts[f.Code]++; counts[f.Code] <= most+1 {
			rest[f.Code], kept = len(kept), append(kept, f)
			continue
		}
		last := &kept[rest[f.Code]]
		last.Text, last.Grave = number(counts[f.Code]-most)+" more, which the log has", last.Grave || f.Grave
	}
	return kept
}

// A Lane is a replicated lane, as the judging broker sees it.
type Lane struct {
	Name    string
	Leader  string   // empty for none
	Wanted  int      // copies
	Whole   int      // of these
	Missing []string // brokers whose copy is not whole
	Lacks   uint64   // records that those are still to fetch
}
