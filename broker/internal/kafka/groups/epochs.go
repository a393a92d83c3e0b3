package groups

import (
	"math"

	"felix/broker/internal/shard"
	"felix/wal/record"
)

// minLeaderEpoch is the lowest leader epoch that the broker assigns. It exceeds the epochs that carry no information
// about a stream: -1, the 0 of clients that leave the field unset, and those of offsets copied from Apache Kafka.
const minLeaderEpoch = 1 << 20

// HistoryEpoch returns the leader epoch that Kafka clients see for all records and offsets of a stream. It
// increases when the stream is recreated or rolled back, but not when a leader changes.
func HistoryEpoch(stream *shard.Stream) int32 {
	return int32(min(minLeaderEpoch+stream.Origin().Epoch, math.MaxInt32))
}

// IsOtherHistory reports whether a client's leader epoch shows that its offsets refer to other records than those of
// the current epoch.
func IsOtherHistory(clientEpoch, currentEpoch int32) bool {
	return clientEpoch >= minLeaderEpoch && clientEpoch != currentEpoch
}

// ResolveOffset converts a client's position in a stream. In a durable stream, 0 stands for the first offset that the
// stream has ever had. A negative offset becomes one that is beyond every shard's end.
func ResolveOffset(stream *shard.Stream, offset int64) record.Offset {
	if offset == 0 && stream.Config.Durable {
		return stream.FirstOffset()
	}
	return record.Offset(offset)
}
