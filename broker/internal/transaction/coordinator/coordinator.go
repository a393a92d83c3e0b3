package coordinator

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/tableset"
	"felix/broker/internal/shard"
)

// The errors of requests, in addition to those of package txn. They may be wrapped.
var (
	ErrNotCoordinator = fmt.Errorf("%w: this broker does not coordinate the transactional ID", txn.ErrUnavailable)
	ErrLoading        = fmt.Errorf("%w: it is loading its transactions", txn.ErrUnavailable)
	ErrDiskFull       = errcode.ErrTxnDiskFull
	ErrInvalidName    = fmt.Errorf("a transactional ID must have 1 to %d bytes of UTF-8", txn.MaxNameBytes)
	ErrInvalidTimeout = errcode.ErrTxnTimeout
	ErrInvalidState   = errcode.ErrTxnState
	ErrNotFound       = errcode.ErrTxnNotFound
	ErrCommitted      = errcode.ErrTxnCommitted
	ErrOldConnection  = errors.New("the request may belong to an earlier transaction; repeat it on a new connection")
)

const (
	// MaxParticipants limits the shards and groups of one transaction.
	MaxParticipants = 1 << 15
	// NativeKeyLifetime is how long an idle native key is kept.
	NativeKeyLifetime = 5 * time.Minute

	// shardCount is part of the stored format, because it determines the shard of each key.
	shardCount = 8
	// conflictWait is how long a request waits for markers and for its tenant's write rate.
	conflictWait = 2 * time.Second
	// writeWait is how long a request waits for the log.
	writeWait = 5 * time.Second
)

var storeConfig = model.StreamConfig{Name: "transactions", Kind: model.KindCache, Shards: shardCount}

// Settings holds the settings of all transactions.
type Settings struct {
	// MaxTimeout is the longest timeout that a producer may request.
	MaxTimeout time.Duration
	// IDRetention is how long the transactional ID of a Kafka client is kept after its last transaction.
	IDRetention time.Duration
}

// DefaultSettings returns Kafka's retention, and a maximum that allows the default timeout of Flink's sink.
func DefaultSettings() Settings {
	return Settings{MaxTimeout: time.Hour, IDRetention: 7 * 24 * time.Hour}
}

// Config configures a Coordinator. All fields are required.
type Config struct {
	Settings
	Catalog *catalog.Catalog
	Hosts   []*shard.Host
	Tenants *quota.Table
	Now     func() time.Time     // the wall clock
	Elapsed func() time.Duration // a monotonic clock
	Log     *slog.Logger
}

// A Coordinator serves the transactional IDs of the shards that this broker leads, and forwards calls for other IDs.
type Coordinator struct {
	config    Config
	tables    *tableset.Set[*table]
	resources map[txn.Kind]txn.Resource
	tasks     sync.WaitGroup // the resolver and the senders of markers

	committed, aborted, timedOut, resolved atomic.Uint64 // see Stats
	open                                   atomic.Int64
}

var _ txn.Coordinator = (*Coordinator)(nil)

// New returns a Coordinator and attaches it to the hosts. It must be called before the broker receives calls from its
// peers. The Coordinator serves no ID until Run is called.
func New(config Config) *Coordinator {
	c := &Coordinator{config: config, resources: make(map[txn.Kind]txn.Resource)}
	c.tables = tableset.New(tableset.Config[*table]{
		Catalog: config.Catalog, Store: storeConfig, Load: c.load,
		ErrNotServed: ErrNotCoordinator, ErrLoading: ErrLoading,
		OnLoadFailed: func(shard int, err error) {
			config.Log.Warn("cannot load transactions; retrying", "shard", shard, "error", err)
		},
	})
	for _, h := range config.Hosts {
		h.RegisterOffCore(shard.TransactionService, shard.Service{State: c})
	}
	return c
}

// Register sets the manager of a kind of participants. It must be called before Run.
func (c *Coordinator) Register(kind txn.Kind, r txn.Resource) { c.resources[kind] = r }

// Run serves the shards that this broker leads, and resolves the transactions that its participants keep open. It
// returns after ctx has ended and all background work has stopped.
func (c *Coordinator) Run(ctx context.Context) {
	c.tasks.Go(func() { c.runResolver(ctx) })
	c.tables.Run(ctx)
	c.tasks.Wait()
}

// Settings returns the settings of all transactions.
func (c *Coordinator) Settings() Settings { return c.config.Settings }

// IsInUse reports whether this broker's catalog has the internal cache, which the first transactional ID creates.
func (c *Coordinator) IsInUse() bool { return c.tables.Store() != nil }

// Stats holds the counters of one broker.
type Stats struct {
	Committed, Aborted uint64 // decisions of this coordinator
	TimedOut           uint64 // the part of Aborted that exceeded the timeout
	Resolved           uint64 // markers that the resolver has applied to local participants
	Open               int64  // current transactions that are undecided or lack a marker
}

// Stats returns the counters. It does not block.
func (c *Coordinator) Stats() Stats {
	return Stats{
		Committed: c.committed.Load(), Aborted: c.aborted.Load(), TimedOut: c.timedOut.Load(),
		Resolved: c.resolved.Load(), Open: c.open.Load(),
	}
}

// shardIndex is part of the stored format.
func shardIndex(key txn.Key) uint32 { return crc32.ChecksumIEEE(key.AppendTo(nil)) % shardCount }

// checkKey validates a key.
func (c *Coordinator) checkKey(key txn.Key) error {
	if key.Name == "" || len(key.Name) > txn.MaxNameBytes || !utf8.ValidString(key.Name) {
		return ErrInvalidName
	}
	return nil
}

// Locate returns the shard whose leader coordinates key. If the cache does not exist yet, Locate creates it and blocks
// until that is done.
func (c *Coordinator) Locate(ctx context.Context, key txn.Key) (*shard.Shard, error) {
	if err := c.checkKey(key); err != nil {
		return nil, err
	}
	store, err := c.tables.EnsureStore(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: create the storage of transactions: %v", txn.ErrUnavailable, err)
	}
	return store.Shards()[shardIndex(key)], nil
}

// catchUp waits until this broker's catalog has all acknowledged changes.
func (c *Coordinator) catchUp(ctx context.Context) error {
	if err := c.config.Catalog.CatchUp(ctx); err != nil {
		return fmt.Errorf("%w: update the catalog: %v", txn.ErrUnavailable, err)
	}
	return nil
}

// namespaceRevision returns the revision that created the key's namespace, and whether that namespace exists.
func (c *Coordinator) namespaceRevision(key txn.Key) (uint64, bool) {
	namespace, err := c.config.Catalog.Namespace(key.Tenant, key.Namespace)
	return namespace.Revision, err == nil
}
