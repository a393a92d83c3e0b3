package model

// The low 43 bits of a storage ID identify the shard. They are followed by 19 bits for the generation, CleanedLogIDBit
// and ChangelogIDBit. The shard's index selects one of two layouts, so adding shards changes no existing ID:
//
//	narrow, for an index below MaxNarrowShards:  10 bits of index, 32 bits of stream ID, wideIDBit clear
//	wide, for all other indexes:                 14 bits of index, 28 bits of stream ID, wideIDBit set
const (
	narrowIndexBits = 10
	wideIndexBits   = 14
	wideIDBit       = 1 << 42
	generationShift = 43
	// MaxNarrowShards is the number of shards of a stream whose storage IDs have the narrow layout.
	MaxNarrowShards = 1 << narrowIndexBits
	// MaxStreamID is the highest ID of any stream.
	MaxStreamID = wideIDBit>>narrowIndexBits - 1
	// MaxWideStreamID is the highest ID of a stream that can have more than MaxNarrowShards shards.
	MaxWideStreamID = wideIDBit>>wideIndexBits - 1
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
// never reused and a stream has at most MaxShards shards. ParseStorageID reverses it.
func ShardID(stream uint64, index uint32) uint64 {
	if index < MaxNarrowShards {
		return stream<<narrowIndexBits | uint64(index)
	}
	return wideIDBit | stream<<wideIndexBits | uint64(index)
}

// StorageID returns the ID under which a lane stores one generation of a shard. A shard that returns
// to a lane therefore never meets the remains of its earlier stay.
func StorageID(stream uint64, index, generation uint32) uint64 {
	return ShardID(stream, index) | uint64(generation)<<generationShift
}

// ParseStorageID reverses StorageID. It ignores ChangelogIDBit and CleanedLogIDBit.
// Stream 0 stands for the lane's own state.
func ParseStorageID(id uint64) (stream uint64, index, generation uint32) {
	indexBits := narrowIndexBits
	if id&wideIDBit != 0 {
		indexBits = wideIndexBits
	}
	shard := id & (wideIDBit - 1)
	return shard >> indexBits, uint32(shard & (1<<indexBits - 1)), uint32(id >> generationShift & MaxGeneration)
}

// Mix64 hashes consecutive IDs to well-distributed 63-bit values, with the finalizer of splitmix64.
func Mix64(x uint64) uint64 {
	x ^= x >> 30
	x *= 0xbf58476d1ce4e5b9
	x ^= x >> 27
	x *= 0x94d049bb133111eb
	return (x ^ x>>31) >> 1 // the top bit stays clear, so adding an index cannot overflow
}
