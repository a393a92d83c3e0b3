package api

import "time"

// Values of [Bucket.State] that need no action. In every other state, [Bucket.Reason] gives the cause and the remedy.
const (
	BucketDisabled = "disabled" // the cluster uses no object store
	BucketOwner    = "owner"    // the cluster owns the prefix and writes to it
)

// A Bucket describes a cluster's use of its object store. It is the response of GET /v1/bucket.
type Bucket struct {
	// State is the responding broker's relation to the prefix: "owner" in normal operation, and "disabled" without
	// an object store. The guide to object storage lists the other states.
	State string `json:"state"`
	// Reason explains why the broker does not write to the bucket, and gives the remedy.
	Reason string `json:"reason,omitempty"`
	// Location is the URL of the bucket and the prefix, without credentials.
	Location string `json:"location,omitempty"`
	// Timeline identifies this cluster's objects. It is omitted until the cluster has claimed the prefix.
	Timeline string `json:"timeline,omitempty"`
	// RestoredFrom is the timeline from whose backup the cluster was restored.
	RestoredFrom string `json:"restored_from,omitempty"`
	// InheritedTimelines lists the earlier timelines whose objects are kept until they are released.
	InheritedTimelines []string `json:"inherited_timelines,omitempty"`
	// Backup is the state of the continuous backup.
	Backup BucketBackup `json:"backup,omitzero"`
	// Sweep is the result of the last search for objects that can be deleted. It is omitted if the catalog's current
	// leader has not completed a search.
	Sweep *BucketSweep `json:"sweep,omitempty"`
	// DeletionTime is the time within which deleted data leaves the bucket, while backups and sweeps succeed.
	DeletionTime Seconds `json:"deletion_seconds,omitempty"`
	// Brokers lists the members by name. The entries of other brokers are a few seconds old.
	Brokers []BucketBroker `json:"brokers"`
}

// A BucketBackup is the state of the continuous backup.
type BucketBackup struct {
	// Time is the time up to which the newest restore point is complete. It is omitted if the broker knows no point.
	Time time.Time `json:"time,omitzero"`
	// Age is the age of that point, or the time for which the broker has waited for the first point.
	Age Seconds `json:"age_seconds"`
	// Interval is the effective time between two restore points.
	Interval Seconds `json:"interval_seconds"`
	// Retention is the configured time for which restore points are kept.
	Retention Seconds `json:"retention_seconds"`
	// Bytes is the amount that a restore of the newest point downloads.
	Bytes int64 `json:"bytes"`
	// BasesInProgress is the number of lanes that are uploading all their local data.
	BasesInProgress int `json:"bases_in_progress,omitempty"`
	// Error is the reason why the last attempt to store a restore point failed.
	Error string `json:"error,omitempty"`
}

// A BucketSweep describes the contents of the prefix after a search for objects that can be deleted.
type BucketSweep struct {
	Time           time.Time `json:"time"`                      // when the search began
	Objects        int64     `json:"objects"`                   // the number of objects
	Bytes          int64     `json:"bytes"`                     // the size of all objects
	InheritedBytes int64     `json:"inherited_bytes,omitempty"` // the size of the objects of earlier timelines
	Points         int       `json:"points"`                    // the number of restore points
	OldestPoint    time.Time `json:"oldest_point,omitzero"`     // the time of the oldest restore point
}

// A BucketBroker describes one broker's access to the object store.
type BucketBroker struct {
	Name string `json:"name"` // the name of the broker
	// State is the broker's relation to the prefix, or "unknown" if the broker has not reported.
	State string `json:"state"`
	// PendingBytes is the size of the records that await their upload, in the tiered shards that the broker leads.
	PendingBytes int64 `json:"pending_bytes"`
	// Errors lists the broker's current failures with the object store.
	Errors []string `json:"errors,omitempty"`
}

// A BucketBackupRequest is the body of POST /v1/bucket/backup.
type BucketBackupRequest struct {
	// Base uploads all local data again, so that the restore point depends on no earlier backup. It also starts a
	// check of the tiered objects whose records are on the disks, and the replacement of those that are corrupt.
	Base bool `json:"base,omitzero"`
}

// A BucketTakeOverRequest is the body of POST /v1/bucket/take-over.
type BucketTakeOverRequest struct {
	// Force takes the prefix even if its owner is still running, or is not the cluster that this cluster was
	// restored from.
	Force bool `json:"force,omitzero"`
}
