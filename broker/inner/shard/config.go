package shard

import (
	"cmp"
	"time"

	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// MaxShards bounds the shards of a stream.
const MaxShards = 1024

// Kind is what a stream is: records in order, whose kind Queue is recorded and not enforced, or a cache, which holds the
// values of keys. Caches have names of their own beside those of streams.
type Kind uint8

const (
	KindStream Kind = 0
	KindQueue  Kind = 1
	KindCache  Kind = 2
)

var kindNames = []string{"Stream", "Queue", "Cache"}

// String returns the name in the catalog's JSON.
func (k Kind) String() string { return record.NameOf(kindNames, k) }

// Noun is what people call it: stream or cache.
func (k Kind) Noun() string {
	if k == KindCache {
		return "cache"
	}
	return "stream"
}

// ParseKind reads the name of a kind of records. A cache is not made by naming its kind.
func ParseKind(name string) (Kind, bool) {
	return record.ParseName[Kind](kindNames[:KindCache], name)
}

// Consistency is the requested acknowledgement level. It is only recorded: every acknowledgement waits for a quorum.
type Consistency uint8

const (
	ConsistencyLeader Consistency = 0
	ConsistencyQuorum Consistency = 1
)

var consistencyNames = []string{"Leader", "Quorum"}

// String returns the name in the catalog's JSON.
func (c Consistency) String() string { return record.NameOf(consistencyNames, c) }

// ParseConsistency reads a name.
func ParseConsistency(name string) (Consistency, bool) {
	return record.ParseName[Consistency](consistencyNames, name)
}

// Delivery is the promise to readers. It is recorded and read by nobody.
type Delivery uint8

const (
	AtLeastOnce Delivery = 0
	AtMostOnce  Delivery = 1
)

var deliveryNames = []string{"AtLeastOnce", "AtMostOnce"}

// String returns the name in the catalog's JSON.
func (d Delivery) String() string { return record.NameOf(deliveryNames, d) }

// ParseDelivery reads a name.
func ParseDelivery(name string) (Delivery, bool) {
	return record.ParseName[Delivery](deliveryNames, name)
}

// Retention bounds what a stream keeps, besides the bounds of its rings. Zero fields bound nothing.
type Retention struct {
	MaxAge       time.Duration `json:"max_age_ns"`     // of a record; looked at about once a second. At least one second
	MaxSizeBytes int64         `json:"max_size_bytes"` // of each shard, encoded; the newest frame stays. A log keeps up to 256 KiB more
	// SettledGroups names groups, with commas between them: what all of them have finished goes, and nothing while one of them
	// does not exist. Of durable streams. The other bounds hold besides.
	SettledGroups string `json:"settled_groups,omitempty"`
}

// StreamConfig is what a stream or a cache is created with. Everything but its Settings is fixed for its life.
type StreamConfig struct {
	Tenant    string `json:"tenant"`
	Namespace string `json:"namespace"`
	Name      string `json:"name"`

	Shards            uint32         `json:"shards"` // 1 to MaxShards; 0 means 1
	Routing           record.Routing `json:"routing"`
	Kind              Kind           `json:"kind"`
	Durable           bool           `json:"durable"`        // records are kept in the log of a lane
	OnSlow            fanout.Policy  `json:"on_slow"`        // what happens to a frame for a subscriber whose queue is full
	HasOnSlow         bool           `json:"has_on_slow"`    // OnSlow holds. Otherwise the zero value means catch_up, in memory the broker's rule
	FsyncMode         wal.Mode       `json:"fsync_mode"`     // of a durable stream: what a record waits for
	HasFsyncMode      bool           `json:"has_fsync_mode"` // FsyncMode holds. Otherwise the zero value means the broker's default
	Retention         Retention      `json:"retention"`
	MaxLag            time.Duration  `json:"max_lag_ns,omitempty"` // how late a subscriber may be; 0 means 1 min
	ReplicationFactor uint32         `json:"replication_factor"`   // recorded; 0 means 1
	Consistency       Consistency    `json:"consistency"`
	Delivery          Delivery       `json:"delivery"`
	Region            string         `json:"region"`                 // recorded
	DisplayName       string         `json:"display_name,omitempty"` // of a cache
}

// Settings are the fields of a StreamConfig that a Patch changes.
type Settings struct {
	OnSlow    fanout.Policy `json:"on_slow"`    // holds for subscriptions made from now on
	FsyncMode wal.Mode      `json:"fsync_mode"` // holds for appends from now on
	Retention Retention     `json:"retention"`
	MaxLag    time.Duration `json:"max_lag_ns,omitempty"`

	DisplayName string `json:"display_name,omitempty"`
	// Consistency and Delivery are names; empty is what the stream was created with.
	Consistency string `json:"consistency,omitempty"`
	Delivery    string `json:"delivery,omitempty"`
}

// Settings returns those that a stream begins with.
func (c *StreamConfig) Settings() Settings {
	return Settings{
		OnSlow: c.OnSlow, FsyncMode: c.FsyncMode, Retention: c.Retention, MaxLag: c.MaxLag, DisplayName: c.DisplayName,
	}
}

// GroupLimits bounds what consumer groups can make a shard hold. The zero value of each field is its default.
type GroupLimits struct {
	// MaxWait bounds how long a poll may wait for its first record, 30 s by default.
	MaxWait time.Duration
	// Visibility is how long a claim stands whose poll names no time, 30 s by default. MaxVisibility bounds what polls,
	// extensions and delays may name, 12 h by default.
	Visibility, MaxVisibility time.Duration
	// MaxInFlight is how many records of a group may be handed out by a shard and not settled, 10,000 by default. At it
	// polls are answered without records.
	MaxInFlight int
	// MaxAttempts is how often a record is handed out before it becomes a dead letter, 5 by default.
	MaxAttempts int
	// DeadLetterBytes bounds the dead letters that a shard keeps for a group, 1 GiB by default. Beyond it records stay
	// owed, at the longest delay.
	DeadLetterBytes int64
	// MaxPerShard is how many a shard may have, 1,024 by default.
	MaxPerShard int
	// MaxPerCore is how many groups all shards of one core may have together, 100,000 by default. A
	// group counts once for each shard in which it has a position, also on a follower. The limit
	// rejects only requests that would add a position; recovery and replication may exceed it.
	MaxPerCore int
}

// WithDefaults returns l with its zero fields filled in.
func (l GroupLimits) WithDefaults() GroupLimits {
	l.MaxWait = cmp.Or(l.MaxWait, 30*time.Second)
	l.Visibility = cmp.Or(l.Visibility, 30*time.Second)
	l.MaxVisibility = cmp.Or(l.MaxVisibility, 12*time.Hour)
	l.MaxInFlight = cmp.Or(l.MaxInFlight, 10_000)
	l.MaxAttempts = cmp.Or(l.MaxAttempts, 5)
	l.DeadLetterBytes = cmp.Or(l.DeadLetterBytes, 1<<30)
	l.MaxPerShard = cmp.Or(l.MaxPerShard, 1024)
	l.MaxPerCore = cmp.Or(l.MaxPerCore, 100_000)
	return l
}
