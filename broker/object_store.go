package broker

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/backends"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard"
)

// ObjectStoreConfig configures the object store that holds the continuous backup and the history of tiered streams. It
// requires cluster version 16, and should be the same on all brokers. See docs/operations/object-storage.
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
	// Grace is the age below which an object is never deleted [object_store_grace]. An upload may take half of
	// this time. The default is 1 h.
	Grace time.Duration
	// SweepInterval is the time between two searches for objects that can be deleted
	// [object_store_sweep_interval]. The default is 1 h.
	SweepInterval time.Duration
	// TierObjectBytes is the size at which a tiered shard's new records are uploaded [tier_object_bytes]. The default
	// is 32 MiB.
	TierObjectBytes int64
	// TierUploadAfter is the age at which a tiered shard's new records are uploaded, whatever their size
	// [tier_upload_after]. The default is 1 h.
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

// openBucket sets b.bucket if the broker has an object store. It makes no request.
func (b *Broker) openBucket() error {
	c := b.config.ObjectStore
	if !c.isEnabled() {
		return nil
	}
	store, err := backends.Open(c.URL, b.uptime)
	if err != nil {
		return err
	}
	b.bucket = bucket.New(bucket.Config{
		Store: store, Settings: bucket.Settings(c), Random: bucket.Random, Elapsed: b.uptime, Log: b.log,
	})
	return nil
}

// bucketStatus also describes a broker without an object store. It does not block.
func (b *Broker) bucketStatus() bucket.Status {
	switch {
	case b.bucket != nil:
		return b.bucket.Status()
	case b.config.ObjectStore.URL == bucket.Off:
		return b.statusWithStoreOff()
	}
	return bucket.StatusWithoutStore(b.catalog.Bucket())
}

// statusWithStoreOff reports a problem for as long as this broker leads a shard with records that only the store has.
func (b *Broker) statusWithStoreOff() bucket.Status {
	for stream := range b.catalog.EachStream {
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
