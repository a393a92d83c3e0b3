package api

import "time"

// A StorageReport describes the disk use of every broker. It is the response of GET /v1/storage and
// POST /v1/storage/purge.
type StorageReport struct {
	Brokers []BrokerStorage `json:"brokers"` // sorted by name
	Total   StorageUsage    `json:"total"`   // sum over the brokers that responded
	// Purge is the latest purge that the responding broker has initiated since
	// it started. It is absent if there was none.
	Purge *Purge `json:"purge,omitempty"`
	// RetentionPaused is true from a restore, or a recovery or rebuild of the catalog, until
	// POST /v1/storage/resume-retention. Retention then deletes no records, and neither compaction nor a purge
	// removes records by key.
	RetentionPaused bool `json:"retention_paused,omitempty"`
}

// BrokerStorage describes the disk use of one broker.
type BrokerStorage struct {
	Name string `json:"name"`
	// Error explains why the broker did not respond. Its other fields are then empty.
	Error     string        `json:"error,omitempty"`
	FreeBytes int64         `json:"free_bytes"` // free space on the file system of the data directory
	Lanes     []LaneStorage `json:"lanes"`      // the data lanes that have a log on this broker
	Total     StorageUsage  `json:"total"`      // sum over the lanes
	Scrub     ScrubStatus   `json:"scrub"`      // progress of the scrubber
}

// ScrubStatus describes the scrubber of one broker, which verifies all of its lanes in the background.
type ScrubStatus struct {
	// RemainingBytes is the size of the files that the current pass has yet to check. It is 0 between passes.
	RemainingBytes int64 `json:"remaining_bytes"`
	// Completed is the time since which every lane has completed a pass. It is absent until then.
	Completed time.Time `json:"completed,omitzero"`
	// CorruptSegments is the number of corrupt files that were found since the logs were opened.
	CorruptSegments uint64 `json:"corrupt_segments"`
	// UnrepairedRanges is the number of ranges of records in those files that are still corrupt.
	UnrepairedRanges int `json:"unrepaired_ranges"`
}

// LaneStorage describes the disk use of a lane on one broker.
type LaneStorage struct {
	ID    uint64       `json:"id"`
	Usage StorageUsage `json:"usage"`
}

// StorageUsage divides the size of a lane's files, or of several lanes' files, into three parts.
type StorageUsage struct {
	// DiskBytes is the size of all files. It is the sum of the next three fields.
	DiskBytes int64 `json:"disk_bytes"`
	// LiveBytes is the size of the data that can still be read, with its index and framing.
	LiveBytes int64 `json:"live_bytes"`
	// ReclaimableBytes is the size of the deleted data that defragmentation has not removed yet.
	ReclaimableBytes int64 `json:"reclaimable_bytes"`
	// ReservedBytes is the space that is allocated in advance for new writes and for defragmentation.
	ReservedBytes int64 `json:"reserved_bytes"`
	// DefragWrittenBytes is the amount that defragmentation has written since the log was opened.
	DefragWrittenBytes uint64 `json:"compaction_written_bytes"`
}

// Add adds other to u.
func (u *StorageUsage) Add(other StorageUsage) {
	u.DiskBytes += other.DiskBytes
	u.LiveBytes += other.LiveBytes
	u.ReclaimableBytes += other.ReclaimableBytes
	u.ReservedBytes += other.ReservedBytes
	u.DefragWrittenBytes += other.DefragWrittenBytes
}

// Values of [Purge.State], in the order in which a purge passes through them.
const (
	PurgeKeys       = "keys"       // compacted streams discard superseded records
	PurgeChangelogs = "changelogs" // shards discard overwritten cache values and old group state
	PurgeLanes      = "lanes"      // lanes remove deleted data from their files
	PurgeDone       = "done"       // every broker has finished
	PurgeIncomplete = "incomplete" // the purge has ended, but at least one broker failed
)

// A Purge is the forced removal of all deleted data from the disks of all brokers.
type Purge struct {
	Initiator string `json:"initiator"` // the broker that received the request
	// Started is the time of the request. The purge removes the data that was deleted before.
	Started time.Time `json:"started"`
	// State is "keys", "changelogs" or "lanes" while the purge runs. It ends as "done", or as
	// "incomplete" if any broker has an error.
	State   string        `json:"state"`
	Brokers []BrokerPurge `json:"brokers"` // the members at the time of the request, sorted by name
}

// Ended reports whether the purge has stopped running, successfully or not.
func (c *Purge) Ended() bool {
	return c.State == PurgeDone || c.State == PurgeIncomplete
}

// A BrokerPurge is the outcome of a [Purge] on one broker.
type BrokerPurge struct {
	Name string `json:"name"`
	Done bool   `json:"done"` // the broker has finished without an error
	// Error is the broker's first failure. Deleted data may remain on its disk.
	Error string `json:"error,omitempty"`
}
