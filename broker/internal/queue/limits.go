package queue

import (
	"cmp"
	"time"

	"felix/broker/internal/shard/derived"
)

// Limits limits the resources that consumer groups use. A zero field selects the default.
type Limits struct {
	// MaxWait is the longest time that a poll may wait for its first record. The default is 30 s.
	MaxWait time.Duration
	// Visibility is the lease duration for a poll that does not specify one. The default is 30 s.
	// MaxVisibility is the longest lease, extension or nack delay that a request may specify. The
	// default is 12 h.
	Visibility, MaxVisibility time.Duration
	// MaxInFlight is the maximum number of delivered but unsettled records per group and shard, not
	// counting records in a retry delay. At the limit, polls return no new records. The default is 10,000.
	MaxInFlight int
	// MaxDeferred limits the records per group and shard that wait for their delivery time, for a retry or
	// for an earlier record of their key. MaxKeyBacklog limits the last kind. At either limit the group stops
	// at the next record that would have to wait. The defaults are 10,000,000 and 250,000.
	MaxDeferred, MaxKeyBacklog int
	// MaxAttempts is the number of delivery attempts after which a record becomes a dead letter,
	// unless its group has another setting. The default is 5.
	MaxAttempts int
	// DeadLetterBytes limits the size of the dead letters per group and shard. At the limit,
	// records that have used all attempts are redelivered after the longest retry delay instead.
	// The default is 1 GiB.
	DeadLetterBytes int64
	// HandoverWindow is how long publishers may keep using the earlier shard count after shards were
	// added. A key-ordered group holds back the keys that have moved for this time. The default is 7 s,
	// because clients refresh the count within 6 s.
	HandoverWindow time.Duration
	// MaxPerShard is the maximum number of groups per shard. The default is 1,024.
	MaxPerShard int
	// MaxPerCore is the maximum number of groups in all shards of one core. The default is 100,000.
	// A group counts once for each shard in which it has a position, also on a follower. The limit
	// rejects only requests that would add a position; recovery and replication may exceed it.
	MaxPerCore int
}

// WithDefaults returns a copy of l in which zero fields are replaced by their defaults.
func (l Limits) WithDefaults() Limits {
	l.MaxWait = cmp.Or(l.MaxWait, 30*time.Second)
	l.Visibility = cmp.Or(l.Visibility, 30*time.Second)
	l.MaxVisibility = cmp.Or(l.MaxVisibility, 12*time.Hour)
	l.MaxInFlight = cmp.Or(l.MaxInFlight, 10_000)
	l.MaxDeferred = cmp.Or(l.MaxDeferred, 10_000_000)
	l.MaxKeyBacklog = cmp.Or(l.MaxKeyBacklog, 250_000)
	l.MaxAttempts = cmp.Or(l.MaxAttempts, 5)
	l.DeadLetterBytes = cmp.Or(l.DeadLetterBytes, 1<<30)
	l.HandoverWindow = cmp.Or(l.HandoverWindow, derived.DefaultGrowthWindow)
	l.MaxPerShard = cmp.Or(l.MaxPerShard, 1024)
	l.MaxPerCore = cmp.Or(l.MaxPerCore, 100_000)
	return l
}
