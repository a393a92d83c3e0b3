package coordinator

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/fair"
	"felix/broker/internal/kv"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/broker/internal/shard"
)

// The errors of requests, in addition to those of the rebalance protocols.
var (
	ErrNotCoordinator = errors.New("this broker does not coordinate the group")
	ErrLoading        = errors.New("the coordinator is loading its groups")
	// ErrUnavailable is wrapped by failures of the storage. A write may or may not have been applied.
	ErrUnavailable    = errors.New("the group's coordinator is unavailable")
	ErrInvalidName    = fmt.Errorf("a group's name must have 1 to %d bytes", MaxNameBytes)
	ErrNotFound       = errors.New("the group does not exist")
	ErrNotEmpty       = errors.New("the group has members")
	ErrQuotaReached   = errors.New("the tenant has reached its quota of groups or storage, or its share of memory")
	ErrWriteRate      = errors.New("the groups of the tenant exceed their rate of disk writes; retry")
	ErrSubscribed     = errors.New("the group subscribes to the topic")
	ErrLargeMetadata  = fmt.Errorf("the metadata of an offset may have at most %d bytes", MaxMetadataBytes)
	ErrSessionTimeout = errors.New("the session timeout is outside the broker's range")
)

// A ForbiddenError reports that the caller lacks the permission for a topic of the group. The topic must not be
// revealed to the client.
type ForbiddenError struct {
	Topic string // empty if the group requires the permission for the whole namespace
}

func (e *ForbiddenError) Error() string { return "the client lacks a permission for the group" }

const (
	// MaxNameBytes limits the name of a group, which is part of the key of each offset.
	MaxNameBytes = 512
	// MaxMetadataBytes limits the metadata of an offset, as Kafka's offset.metadata.max.bytes does.
	MaxMetadataBytes = 4096
	// MaxMembershipBytes limits the members of one group, with their subscriptions and assignments.
	MaxMembershipBytes = 16 << 20
	// MaxSessionTimeout is the default of Kafka's group.max.session.timeout.ms.
	MaxSessionTimeout = 30 * time.Minute

	// shardCount is part of the stored format, because it determines the shard of each group.
	shardCount = 8
	// refreshInterval is how often a broker checks which shards it serves. Requests do not wait for that check.
	refreshInterval = 250 * time.Millisecond
	// sweepInterval is how often expired offsets and the state of deleted streams are removed.
	sweepInterval = 5 * time.Second
	// loadWait is how long a request waits for a load before it fails with ErrLoading.
	loadWait = 2 * time.Second
	// writeRateWait is how long a request waits for its tenant's rate of group writes.
	writeRateWait = 2 * time.Second
	// writeWait is how long a request waits for the log. It corresponds to Kafka's offsets.commit.timeout.ms.
	writeWait = 5 * time.Second
)

var storeConfig = model.StreamConfig{Name: "kafka-groups", Kind: model.KindCache, Shards: shardCount}

// Settings holds the settings of all groups.
type Settings struct {
	// InitialRebalanceDelay is how long the first rebalance of an empty group waits for further members.
	InitialRebalanceDelay time.Duration
	// MinSessionTimeout is the shortest session timeout that a member may request.
	MinSessionTimeout time.Duration
	// ConsumerSessionTimeout is the session timeout of all members that use the consumer protocol.
	ConsumerSessionTimeout time.Duration
	// OffsetRetention is how long an offset is kept after both its commit and the departure of the group's last
	// member.
	OffsetRetention time.Duration
}

// DefaultSettings returns Kafka's defaults, except for the initial delay, which is 3 s in Kafka.
func DefaultSettings() Settings {
	return Settings{
		InitialRebalanceDelay:  100 * time.Millisecond,
		MinSessionTimeout:      6 * time.Second,
		ConsumerSessionTimeout: 45 * time.Second,
		OffsetRetention:        7 * 24 * time.Hour,
	}
}

// Config configures a Coordinator. All fields are required.
type Config struct {
	Settings
	Catalog *catalog.Catalog
	Tenants *quota.Table
	Now     func() time.Time     // the wall clock, for the retention of offsets
	Elapsed func() time.Duration // a monotonic clock, for sessions
	Log     *slog.Logger
}

// A Coordinator serves the groups of the shards that this broker leads.
type Coordinator struct {
	config     Config
	store      atomic.Pointer[shard.Stream] // nil until this broker knows the cache
	storeFound chan struct{}                // closed when store is set
	slots      [shardCount]slot
}

// A slot holds the table of one shard.
type slot struct {
	table atomic.Pointer[table] // nil unless loaded
	// refreshRequests is unbuffered. Its receiver updates table after each receive, so a sender knows that an update
	// has finished once its second send completes.
	refreshRequests chan struct{}
	// lockQueue lets one request of each tenant wait for the table's lock. A request then waits for at most two
	// operations of each other tenant, however many connections that tenant has.
	lockQueue *fair.Semaphore
}

// New returns a Coordinator. It serves no group until Run is called.
func New(config Config) *Coordinator {
	c := &Coordinator{config: config, storeFound: make(chan struct{})}
	for i := range c.slots {
		c.slots[i].refreshRequests = make(chan struct{})
		c.slots[i].lockQueue = fair.NewSemaphore(fair.Limits{SlotsPerOwner: 1})
	}
	return c
}

// Run loads the groups of each shard that this broker starts to serve, and drops them when it stops. It returns
// when ctx ends.
func (c *Coordinator) Run(ctx context.Context) {
	ticker := time.NewTicker(time.Second)
	for c.knownStore() == nil && ctx.Err() == nil {
		select {
		case <-ticker.C:
		case <-c.storeFound:
		case <-ctx.Done():
		}
	}
	ticker.Stop()
	var wg sync.WaitGroup
	for i := range c.slots {
		wg.Go(func() { c.maintain(ctx, i) })
	}
	wg.Wait()
}

// knownStore returns the cache, or nil if this broker's catalog does not have it.
func (c *Coordinator) knownStore() *shard.Stream {
	if c.store.Load() == nil {
		found := c.config.Catalog.InternalStream(storeConfig.Name)
		if found != nil && c.store.CompareAndSwap(nil, found) {
			close(c.storeFound)
		}
	}
	return c.store.Load()
}

// maintain keeps the table of one shard up to date until ctx ends.
func (c *Coordinator) maintain(ctx context.Context, index int) {
	slot := &c.slots[index]
	ticker := time.NewTicker(refreshInterval)
	defer ticker.Stop()
	lastWarning := ""
	for ctx.Err() == nil {
		if err := c.refresh(ctx, index); err != nil && err.Error() != lastWarning {
			lastWarning = err.Error()
			c.config.Log.Warn("cannot load Kafka consumer groups; retrying", "shard", index, "error", err)
		}
		select {
		case <-ticker.C:
		case <-slot.refreshRequests:
		case <-ctx.Done():
		}
	}
	if t := slot.table.Swap(nil); t != nil {
		t.close()
	}
}

// refresh drops a table that is no longer valid, and loads the shard if this broker serves it.
func (c *Coordinator) refresh(ctx context.Context, index int) error {
	slot := &c.slots[index]
	if t := slot.table.Load(); t != nil {
		if t.store.IsValid() {
			t.sweepIfDue()
			return nil
		}
		slot.table.Store(nil)
		t.close()
	}
	s := c.store.Load().Shards()[index]
	if !s.ServedLocally() {
		return nil
	}
	t, err := c.load(ctx, s)
	if err == nil {
		slot.table.Store(t)
	} else if ctx.Err() == nil && s.ServedLocally() {
		return err
	}
	return nil
}

// A Key identifies a group. Name may contain any bytes.
type Key struct{ Tenant, Namespace, Name string }

// shardIndex is part of the stored format.
func (k Key) shardIndex() int { return int(crc32.ChecksumIEEE(k.appendPrefix(nil)) % shardCount) }

// A Caller is a client that acts on a group.
type Caller struct {
	Key
	// MayUse reports whether the client may act on the group for a topic, or for all topics of the namespace if
	// topic is empty. It is called with a lock held and must not block.
	MayUse func(topic string) bool
	// MayUseAnyTopic reports whether MayUse is true for at least one topic, which need not exist. It is called
	// like MayUse, but only for a group without topics, and may take longer.
	MayUseAnyTopic func() bool
}

// Locate returns the shard whose leader coordinates the group. If the cache does not exist yet, Locate creates it and
// blocks until that is done. The error wraps ErrUnavailable.
func (c *Coordinator) Locate(ctx context.Context, key Key) (*shard.Shard, error) {
	if c.knownStore() == nil {
		if _, err := c.config.Catalog.EnsureInternalStream(ctx, storeConfig); err != nil {
			return nil, fmt.Errorf("%w: create the storage of groups: %v", ErrUnavailable, err)
		}
	}
	return c.knownStore().Shards()[key.shardIndex()], nil
}

// lockTableOf is like lockTable for the shard of a group.
func (c *Coordinator) lockTableOf(ctx context.Context, key Key) (*table, error) {
	if len(key.Name) > MaxNameBytes {
		return nil, ErrInvalidName
	}
	s, err := c.Locate(ctx, key)
	if err != nil {
		return nil, err
	}
	return c.lockTable(ctx, key.Tenant, s)
}

// lockTable returns the valid table of a shard with its lock held. It waits up to loadWait for a load. The error
// is ErrNotCoordinator or ErrLoading.
func (c *Coordinator) lockTable(ctx context.Context, tenant string, s *shard.Shard) (*table, error) {
	slot := &c.slots[s.Index()]
	var timeout <-chan time.Time
	for requests := 0; ; requests++ {
		if t := slot.table.Load(); t != nil {
			release, err := slot.lockQueue.Acquire(ctx, fair.Owner{Name: tenant})
			if err != nil {
				return nil, ErrNotCoordinator
			}
			isLocked := t.lockIfValid()
			release()
			if isLocked {
				return t, nil
			}
		}
		switch {
		case !s.Current().ServedLocally():
			return nil, ErrNotCoordinator
		case requests == 2: // a whole refresh has run since the first request
			return nil, ErrLoading
		case requests == 0:
			timeout = time.After(loadWait)
		}
		select {
		case slot.refreshRequests <- struct{}{}:
		case <-timeout:
			return nil, ErrLoading
		case <-ctx.Done():
			return nil, ErrNotCoordinator
		}
	}
}

// awaitWrite waits for w, which may be nil, and converts its outcome to an error.
func awaitWrite(ctx context.Context, w *kv.ExclusiveWrite) error {
	if w == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, writeWait)
	defer cancel()
	switch o := w.Wait(ctx); o {
	case model.Succeeded:
		return nil
	case model.NotLeader, model.LeaderLost:
		return ErrNotCoordinator
	default:
		return fmt.Errorf("%w: %v", ErrUnavailable, o)
	}
}

// newID returns a random ID in the format of a UUID, like the suffix of Kafka's member IDs.
func newID() string {
	var b [16]byte
	rand.Read(b[:]) // never returns an error
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
