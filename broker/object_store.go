package broker

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/catalog"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/backends"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
)

// ObjectStoreConfig configures the object store that holds the continuous backup and the history of tiered streams. It
// should be the same on all brokers. See docs/operations/object-storage.
type ObjectStoreConfig struct {
	// URL names an existing bucket or directory, and a prefix that no other cluster uses [object_store]:
	//
	//	s3://BUCKET/PREFIX[?region=REGION][&endpoint=URL]
	//	azblob://CONTAINER/PREFIX?account=NAME[&endpoint=URL]
	//	file:///DIRECTORY
	//
	// Credentials come from the environment or from the machine's identity. By default there is no store, which is
	// reported as a problem if the cluster has used one. The value "off" states that this is intended.
	URL string
	// BackupInterval is the time between two restore points [backup_interval]. The default is 8 s,
	// and grows to at most 12.5 s with fewer than four lanes, which limits the number of uploads.
	BackupInterval time.Duration
	// BackupRetention is how far back a restore can go [backup_retention]. The default is 24 h.
	BackupRetention time.Duration
	// Grace is the age below which an object is never deleted. An upload may take half of
	// this time. The default is 1 h.
	Grace time.Duration
	// SweepInterval is the time between two searches for objects that can be deleted. The default is 1 h.
	SweepInterval time.Duration
	// TierObjectBytes is the size at which a tiered shard's new records are uploaded. The default
	// is 32 MiB.
	TierObjectBytes int64
	// TierUploadAfter is the age at which a tiered shard's new records are uploaded, whatever their size
	// [tier_upload: after]. The default is 1 h.
	TierUploadAfter time.Duration
	// CacheBytes limits the memory for reads of tiered records [tier_cache_bytes]. It is not part of
	// Config.MemoryBudget. The default is a sixteenth of that budget, from 32 MiB to 512 MiB.
	CacheBytes int64
}

func (c ObjectStoreConfig) isEnabled() bool { return c.URL != "" && c.URL != bucket.Off }

func (c ObjectStoreConfig) check() error {
	if !c.isEnabled() {
		return nil
	}
	switch _, err := objstore.ParseURL(c.URL); {
	case err == nil:
		return nil
	case strings.ContainsAny(c.URL, "@?#="): // the URL may contain credentials
		return fmt.Errorf("object_store is invalid; %w", err)
	default:
		return fmt.Errorf("object_store is %q; %w", c.URL, err)
	}
}

// objectStorage holds the components that use the object store. They are all nil if the broker has no store.
type objectStorage struct {
	*environment
	catalog *catalog.Catalog // set by attach
	monitor *monitor.Monitor // set before start

	bucket    *bucket.Bucket
	tierCache *tiercache.Cache
	archiver  *continuous.Archiver
	sweeper   *sweeper.Sweeper
	offloader *tiering.Offloader
}

// open creates the bucket and the cache of tiered records. It makes no request.
func (o *objectStorage) open() error {
	c := o.config.ObjectStore
	if !c.isEnabled() {
		return nil
	}
	store, err := backends.Open(c.URL, o.uptime)
	if err != nil {
		return err
	}
	o.bucket = bucket.New(bucket.Config{
		Store: store, Settings: bucket.Settings(c), Random: bucket.Random, Elapsed: o.uptime, Log: o.log,
	})
	o.tierCache = tiercache.New(o.bucket.Store(), o.tierCacheBytes(), o.config.Now)
	return nil
}

// attach connects the bucket to the catalog, which records its ownership.
func (o *objectStorage) attach(c *catalog.Catalog) {
	o.catalog = c
	if o.bucket != nil {
		o.bucket.Attach(c, &c.Bucket)
	}
}

// createWorkers creates the archiver, the sweeper and the offloader from the services of b.
func (o *objectStorage) createWorkers(b *Broker) {
	if o.bucket == nil {
		return
	}
	o.archiver = continuous.New(b.archiverConfig())
	o.sweeper = o.newSweeper(b.node)
	o.offloader = o.newOffloader(b.cores.hosts, b.disk, b.node)
}

// start runs the bucket and the workers.
func (o *objectStorage) start(tasks *taskGroup) {
	if o.bucket == nil {
		return
	}
	tasks.start(o.bucket.Run)
	tasks.start(o.sweeper.Run)
	tasks.start(o.sweeper.NewScrubber(o.config.Log.ScrubInterval, o.config.Log.ScrubBytesPerSec).Run)
	tasks.start(o.offloader.Run)
	tasks.start(o.archiver.Run)
}

// close releases the store. The tasks and the cores must have stopped.
func (o *objectStorage) close() {
	if o.bucket != nil {
		o.tierCache.Close()
		o.bucket.Store().Close()
	}
}

// status also describes a broker without an object store. It does not block.
func (o *objectStorage) status() bucket.Status {
	switch {
	case o.bucket != nil:
		return o.bucket.Status()
	case o.config.ObjectStore.URL == bucket.Off:
		return o.statusWithStoreOff()
	}
	return bucket.StatusWithoutStore(o.catalog.Bucket.Record())
}

// statusWithStoreOff reports a problem for as long as this broker leads a shard with records that only the store has.
func (o *objectStorage) statusWithStoreOff() bucket.Status {
	for stream := range o.catalog.Streams.Each {
		if i := slices.IndexFunc(stream.Shards(), servesRemoteRecords); i >= 0 {
			log := stream.Shards()[i].Log()
			return bucket.Status{State: bucket.StateUnconfigured, Reason: fmt.Sprintf(
				"object_store is %s, so %s is unreadable below offset %d; set object_store, or trim the shard to that offset",
				bucket.Off, log.Name(), log.RemoteEnd())}
		}
	}
	return bucket.Status{State: bucket.StateDisabled}
}

func servesRemoteRecords(s *shard.Shard) bool {
	return s.Stream().Config.Durable && s.ServedLocally() && s.Log().RemoteEnd() > 0
}
