package model

// A storage ID has the shard's index in its low 10 bits, followed by 33 bits for the stream's ID, 19 bits
// for the generation, CleanedLogIDBit and ChangelogIDBit.
const (
	generationShift = 43
	// MaxGeneration limits the attempts to move one shard.
	MaxGeneration = 1<<19 - 1
)

// ChangelogIDBit is set in a stream shard's ID to form the ID under which the lane stores that
// shard's changelog.
const ChangelogIDBit = 1 << 63

// CleanedLogIDBit likewise selects the log that holds the records of a shard after compaction by key.
const CleanedLogIDBit = 1 << 62

// LogIDBits are the bits that distinguish the logs of one shard.
const LogIDBits = ChangelogIDBit | CleanedLogIDBit

// LogIDs returns the IDs of all logs that the shard with the given storage ID can have, starting with id itself.
func LogIDs(id uint64) [3]uint64 { return [...]uint64{id, id | CleanedLogIDBit, id | ChangelogIDBit} }

// LaneStateID is the storage ID of a lane's own state. No shard has it.
const LaneStateID = 1

// ShardID returns the ID of a shard regardless of its moves. It is unique because stream IDs are
// never reused and a stream has at most MaxShards shards.
func ShardID(stream uint64, index uint32) uint64 { return stream*MaxShards + uint64(index) }

// StorageID returns the ID under which a lane stores one generation of a shard. A shard that returns
// to a lane therefore never meets the remains of its earlier stay.
func StorageID(stream uint64, index, generation uint32) uint64 {
	return ShardID(stream, index) | uint64(generation)<<generationShift
}

// ParseStorageID reverses StorageID. It ignores ChangelogIDBit and CleanedLogIDBit.
// Stream 0 stands for the lane's own state.
func ParseStorageID(id uint64) (stream uint64, index, generation uint32) {
	shard := id & (1<<generationShift - 1)
	return shard / MaxShards, uint32(shard % MaxShards), uint32(id >> generationShift & MaxGeneration)
}

// Mix64 hashes consecutive IDs to well-distributed 63-bit values, with the finalizer of splitmix64.
func Mix64(x uint64) uint64 {
	x ^= x >> 30
	x *= 0xbf58476d1ce4e5b9
	x ^= x >> 27
	x *= 0x94d049bb133111eb
	return (x ^ x>>31) >> 1 // the top bit stays clear, so adding an index cannot overflow
}
