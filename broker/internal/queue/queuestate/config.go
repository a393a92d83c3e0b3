package queuestate

import (
	"fmt"
	"math"
	"time"

	"felix/wal/record"
)

// Ordering selects which records a group delivers in order. The values are stored on disk.
type Ordering uint8

const (
	// OrderingNone delivers records in parallel, without any order.
	OrderingNone Ordering = 0
	// OrderingKey delivers the records of each key one at a time, in offset order. Records without a key
	// have no order.
	OrderingKey Ordering = 1
)

var orderingNames = []string{"none", "key"}

// String returns "none" or "key".
func (o Ordering) String() string { return record.EnumName(orderingNames, o) }

const (
	// MaxRetryDelays is the maximum length of Config.RetryDelays.
	MaxRetryDelays = 16
	// MaxAttemptsLimit is the largest value of Config.MaxAttempts.
	MaxAttemptsLimit = math.MaxUint16
)

// Config holds the settings of one consumer group. The zero value selects the broker's settings.
type Config struct {
	// MaxInFlight limits the group's unsettled records in each shard, not counting delayed records.
	// Zero selects the broker's limit, which it may not exceed. With 1, a record in a retry delay
	// counts too, so that a shard's records are processed strictly in order, and each delivery is
	// committed before the consumer receives it.
	MaxInFlight uint32 `json:"max_in_flight"`
	// RetryDelays lists how long a record waits after its first, second and later failed attempts.
	// The last delay applies to all further attempts. An attempt fails when the consumer sends a
	// nack without a delay, when the lease expires, or when the consumer closes. If the list is
	// empty, leases with LeaseDefaultBackoff use defaultBackoff, and other records do not wait.
	RetryDelays []time.Duration `json:"retry_delays_ns"`
	// Ordering selects which records are delivered in order.
	Ordering Ordering `json:"ordering,omitzero"`
	// BlockOnDeadLetter makes a dead letter hold back the later records of its key until it is redriven
	// or discarded. It requires OrderingKey.
	BlockOnDeadLetter bool `json:"block_on_dead_letter,omitzero"`
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter. Zero selects
	// the broker's setting.
	MaxAttempts uint16 `json:"max_attempts,omitzero"`
	// Lease is the lease time of a poll that specifies none. Zero selects the broker's setting.
	Lease time.Duration `json:"lease_ns,omitzero"`
	// SubscriberID identifies the subscriber that may move the group, if the group stores the position of a
	// named subscription. It is 0 for other groups.
	SubscriberID uint32 `json:"subscriber,omitzero"`
	// OwnerID identifies the principal that owns a named subscription. It is 0 if there is no owner.
	OwnerID uint64 `json:"owner,omitzero"`
}

// IsDefault reports whether c overrides none of the broker's settings.
func (c *Config) IsDefault() bool {
	return c.MaxInFlight == 0 && len(c.RetryDelays) == 0 && !c.hasOptions()
}

// hasOptions reports whether c has any setting other than MaxInFlight and RetryDelays.
func (c *Config) hasOptions() bool {
	return c.Ordering != OrderingNone || c.BlockOnDeadLetter || c.MaxAttempts != 0 ||
		c.Lease != 0 || c.SubscriberID != 0 || c.OwnerID != 0
}

// Check returns an error if c is invalid on every broker. The caller checks the broker's own limits.
func (c *Config) Check() error {
	switch {
	case c.Ordering > OrderingKey:
		return fmt.Errorf("ordering %d is unknown; use none or key", c.Ordering)
	case c.BlockOnDeadLetter && c.Ordering != OrderingKey:
		return fmt.Errorf("a dead letter can block its key only with the ordering key, and the ordering is %v",
			c.Ordering)
	case len(c.RetryDelays) > MaxRetryDelays:
		return fmt.Errorf("there are %d retry delays; the limit is %d", len(c.RetryDelays), MaxRetryDelays)
	case c.Lease != 0 && c.Lease < time.Millisecond:
		return fmt.Errorf("the lease time is %v; it must be at least 1ms", c.Lease)
	}
	for _, delay := range c.RetryDelays {
		if delay < 0 {
			return fmt.Errorf("a retry delay is %v; it must not be negative", delay)
		}
	}
	return nil
}
