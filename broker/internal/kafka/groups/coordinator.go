package groups

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"sync"
	"time"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/tableset"
	"felix/broker/internal/shard"
	"felix/core/pace"
)

// The errors of requests, in addition to those of the rebalance protocols.
var (
	ErrNotCoordinator = errors.New("this broker does not coordinate the group")
	ErrLoading        = errors.New("the coordinator is loading its groups")
	// ErrUnavailable is wrapped by failures of the storage. A write may or may not have been applied.
	ErrUnavailable    = errors.New("the group's coordinator is unavailable")
	ErrInvalidName    = fmt.Errorf("a group's name must have 1 to %d bytes", MaxNameBytes)
	ErrNotFound       = errcode.ErrGroupNotFound
	ErrNotEmpty       = errcode.ErrGroupNotEmpty
	ErrQuotaReached   = errcode.ErrGroupQuota
	ErrWriteRate      = errcode.ErrGroupWriteRate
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
	// sweepInterval is how often idle groups and the state of deleted streams are removed.
	sweepInterval = 5 * time.Second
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
	// ConsumerSessionTimeout is the session timeout of all members that use the consumer protocol or a share group.
	ConsumerSessionTimeout time.Duration
	// OffsetRetention is how long an offset whose record has been deleted is kept, after both its commit and the
	// departure of the group's last member. Other offsets do not expire.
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

// Config configures a Coordinator. All fields are required, unless their comment says otherwise.
type Config struct {
	Settings
	Catalog *catalog.Catalog
	Tenants *quota.Table
	Now     func() time.Time     // the wall clock, for the retention of offsets
	Elapsed func() time.Duration // a monotonic clock, for sessions
	Log     *slog.Logger
	// Transactions is needed only by CommitInTransaction.
	Transactions txn.Coordinator
}

// A Coordinator serves the groups of the shards that this broker leads.
type Coordinator struct {
	config Config
	tables *tableset.Set[*table]
	// evictionMu serializes evictIdleGroups. It is locked before any table.
	evictionMu sync.Mutex
}

// New returns a Coordinator. It serves no group until Run is called.
func New(config Config) *Coordinator {
	c := &Coordinator{config: config}
	c.tables = tableset.New(tableset.Config[*table]{
		Catalog: config.Catalog, Store: storeConfig, Load: c.load,
		ErrNotServed: ErrNotCoordinator, ErrLoading: ErrLoading,
		OnLoadFailed: func(shard int, err error) {
			config.Log.Warn("cannot load Kafka consumer groups; retrying", "shard", shard, "error", err)
		},
	})
	return c
}

// Settings returns the settings of all groups.
func (c *Coordinator) Settings() Settings { return c.config.Settings }

// Run loads the groups of each shard that this broker starts to serve, and drops them when it stops. It returns
// when ctx ends.
func (c *Coordinator) Run(ctx context.Context) {
	var wg sync.WaitGroup
	mayStart := make(chan struct{})
	repeat := func(interval time.Duration, task func()) {
		wg.Go(func() {
			<-mayStart
			for pace.Sleep(ctx, max(interval, minExpiryInterval)) {
				task()
			}
		})
	}
	retention := c.config.OffsetRetention
	repeat(min(retention/8, maxExpiryInterval), func() { c.expireOffsets(ctx) })
	repeat(min(retention, sweepInterval), func() { c.evictIdleGroups(Key{}) })
	c.tables.AwaitStore(ctx)
	close(mayStart)
	c.tables.Run(ctx)
	wg.Wait()
}

// forEachGroup calls visit for each loaded subgroup, with its table locked.
func (c *Coordinator) forEachGroup(visit func(*group)) {
	for t := range c.tables.Loaded() {
		if !t.LockIfValid() {
			continue
		}
		for _, root := range t.groups {
			for g := range root.all() {
				visit(g)
			}
		}
		t.mu.Unlock()
	}
}

// A Key identifies a group. Name may contain any bytes.
type Key struct{ Tenant, Namespace, Name string }

// shardIndex is part of the stored format.
func (k Key) shardIndex() int { return int(crc32.ChecksumIEEE(k.appendPrefix(nil)) % shardCount) }

// A Caller is a client that acts on a group. The user of the Coordinator must apply MayUse to the offsets that the
// client commits, reads and deletes.
type Caller struct {
	Key
	// Principal selects the client's subgroup. It is empty for an anonymous client, which never starts a subgroup.
	Principal string
	// MayUse reports whether the client may act on the group for a topic, or for all topics of the namespace if
	// topic is empty. It is called with a lock held and must not block.
	MayUse func(topic string) bool
	// MayUseAnyTopic reports whether MayUse is true for at least one topic, which need not exist. It is called
	// like MayUse, but only if the client may use none of the group's topics, and may take longer.
	MayUseAnyTopic func() bool
	// MayUseGroup lets the client act on the group whatever its topics are, as one of Kafka's ACLs does.
	MayUseGroup bool
}

// Locate returns the shard whose leader coordinates the group. If the cache does not exist yet, Locate creates it and
// blocks until that is done. The error wraps ErrUnavailable.
func (c *Coordinator) Locate(ctx context.Context, key Key) (*shard.Shard, error) {
	store, err := c.tables.EnsureStore(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: create the storage of groups: %v", ErrUnavailable, err)
	}
	return store.Shards()[key.shardIndex()], nil
}

// lockTableOf returns the table of a group with its lock held; see tableset.Set.Lock.
func (c *Coordinator) lockTableOf(ctx context.Context, key Key) (*table, error) {
	if len(key.Name) > MaxNameBytes {
		return nil, ErrInvalidName
	}
	s, err := c.Locate(ctx, key)
	if err != nil {
		return nil, err
	}
	return c.tables.Lock(ctx, key.Tenant, s)
}

// awaitWrite waits for w, which may be nil, and converts its outcome to an error.
func awaitWrite(ctx context.Context, w *cache.ExclusiveWrite) error {
	if w == nil {
		return nil
	}
	switch o := w.WaitWithTimeout(ctx, writeWait); o {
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
