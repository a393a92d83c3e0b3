package tiering

const (
	// A disk should keep wantedFreePercent free, which is well above the 20 % at which a broker accepts no new replica.
	wantedFreePercent = 30
	// A small disk should keep up to half of its capacity free to reach wantedFreeBytes. That covers the writes of the
	// few seconds that pass until a leader has acted on the pressure of a follower.
	wantedFreeBytes = 4 << 30
	// minPressure makes each drop large enough to be worth a write for every shard.
	minPressure = 2
	// highPressure is the pressure from which shards upload small objects.
	highPressure = 50
)

// A Disk describes the file system of a broker's lanes.
type Disk struct {
	CapacityBytes, FreeBytes int64
	ReclaimableBytes         int64 // see wal.Stats
}

// Pressure returns the percentage of the uploaded local copies that should be dropped now. It is 0 while the disk has the
// wanted free space, and reaches 100 when a quarter of that space is used.
func (d Disk) Pressure() int {
	wanted := max(d.CapacityBytes/100*wantedFreePercent, min(d.CapacityBytes/2, wantedFreeBytes))
	// Reclaimable bytes show the effect of a drop at once. The lanes may free them slowly, so they count only in part.
	missing := wanted - d.FreeBytes - min(d.ReclaimableBytes, d.FreeBytes/4)
	if missing <= 0 {
		return 0
	}
	return int(min(max(400*missing/wanted, minPressure), 100))
}
