package bucket

import (
	"cmp"
	"time"
)

// Off is the URL of a broker that intentionally has no object store, although its cluster has used one.
const Off = "off"

// Settings configures the use of the object store. WithDefaults replaces zero fields.
type Settings struct {
	// URL names the bucket and the prefix. If it is empty, the broker uses no object store.
	URL string
	// BackupInterval is the time between the starts of two rounds of the continuous backup.
	BackupInterval time.Duration
	// BackupRetention is how far back a restore can go.
	BackupRetention time.Duration
	// Grace is the age below which an object is never deleted.
	Grace time.Duration
	// SweepInterval is the time between two searches for objects that can be deleted.
	SweepInterval time.Duration
	// TierObjectBytes is the size at which a tiered shard's new records are uploaded.
	TierObjectBytes int64
	// TierUploadAfter is the age at which a tiered shard's new records are uploaded, whatever their size.
	TierUploadAfter time.Duration
	// CacheBytes limits the memory for reads of tiered records. Zero selects a share of the memory budget.
	CacheBytes int64
}

// WithDefaults returns s with the defaults of its zero fields, except for CacheBytes.
func (s Settings) WithDefaults() Settings {
	s.BackupInterval = cmp.Or(s.BackupInterval, 8*time.Second)
	s.BackupRetention = cmp.Or(s.BackupRetention, 24*time.Hour)
	s.Grace = cmp.Or(s.Grace, time.Hour)
	s.SweepInterval = cmp.Or(s.SweepInterval, time.Hour)
	s.TierObjectBytes = cmp.Or(s.TierObjectBytes, 32<<20)
	s.TierUploadAfter = cmp.Or(s.TierUploadAfter, time.Hour)
	return s
}
