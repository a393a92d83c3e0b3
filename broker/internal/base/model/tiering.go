package model

import "time"

// Tiering configures the upload of a durable stream's records to the object store. Retention then limits all records,
// and the local limits apply to the copies of uploaded records on the brokers' disks.
type Tiering struct {
	IsEnabled bool `json:"enabled,omitempty"`
	// LocalMaxAge is the age at which an uploaded record leaves the disks. Zero means no limit.
	LocalMaxAge time.Duration `json:"local_max_age_ns,omitempty"`
	// LocalMaxBytes is the stored size of each shard beyond which uploaded records leave the disks. Zero means no limit.
	LocalMaxBytes int64 `json:"local_max_bytes,omitempty"`
	// WasEnabled is set by the catalog when tiering is disabled. That stops the uploads and the local limits, but the
	// uploaded records stay in the object store, and stay readable, until retention deletes them.
	WasEnabled bool `json:"was_enabled,omitempty"`
}

// IsUsed reports whether the stream can have records in the object store.
func (t Tiering) IsUsed() bool {
	return t.IsEnabled || t.WasEnabled
}
