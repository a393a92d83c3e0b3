package metadata

import (
	"encoding/binary"
	"slices"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
)

// This file builds the leader hints of KIP-951; see "Leader changes" in the package documentation.

// The numbers of the tagged fields that hold hints.
const (
	ProduceTagCurrentLeader = 0
	FetchTagCurrentLeader   = 1
	tagNodeEndpoints        = 0
)

// A LeaderHint names the leader of a partition.
type LeaderHint struct{ ID, Epoch int32 }

var NoLeaderHint = LeaderHint{NoBrokerID, NoLeaderEpoch}

// LeaderHints collects the hints of one response. The zero value is ready for use.
type LeaderHints struct {
	brokers *BrokerList // nil before the first rejection
	Leaders []Broker    // the brokers that the hints name
}

// Add returns the hint for a shard that has rejected a request with code, or NoLeaderHint. sh may be nil. clientEpoch
// is the epoch of the request, or NoLeaderEpoch. It does not block.
func (h *LeaderHints) Add(t *Topology, sh *shard.Shard, code int16, clientEpoch int32) LeaderHint {
	if sh == nil || code != codes.NotLeaderOrFollower {
		return NoLeaderHint
	}
	if h.brokers == nil {
		h.brokers = t.Brokers()
	}
	leader, epoch, ok := h.brokers.leaderAndEpochOf(sh)
	// After a hint without a higher epoch, franz-go retries at the same broker instead of waiting for metadata.
	if !ok || epoch <= max(clientEpoch, groups.HistoryEpoch(sh.Stream())) {
		return NoLeaderHint
	}
	if !slices.Contains(h.Leaders, leader) {
		h.Leaders = append(h.Leaders, leader)
	}
	return LeaderHint{leader.ID, epoch}
}

// AppendTags appends the tagged fields of a partition, in which the hint has the number tag.
func (h LeaderHint) AppendTags(dst []byte, tag byte) []byte {
	if h == NoLeaderHint {
		return connection.AppendEmptyTags(dst, true)
	}
	const fieldCount, fieldBytes = 1, 4 + 4 + 1
	dst = append(dst, fieldCount, tag, fieldBytes)
	dst = binary.BigEndian.AppendUint32(dst, uint32(h.ID))
	dst = binary.BigEndian.AppendUint32(dst, uint32(h.Epoch))
	return connection.AppendEmptyTags(dst, true)
}

// AppendEndpoints appends the tagged fields of a Produce or Fetch response, which hold the addresses of the leaders.
func (h *LeaderHints) AppendEndpoints(dst []byte, flexible bool) []byte {
	if len(h.Leaders) == 0 {
		return connection.AppendEmptyTags(dst, flexible)
	}
	field := connection.AppendLength(nil, len(h.Leaders), 4, true)
	for _, b := range h.Leaders {
		field = binary.BigEndian.AppendUint32(field, uint32(b.ID))
		field = connection.AppendNullableString(field, &b.Host, true)
		field = binary.BigEndian.AppendUint32(field, uint32(b.Port))
		field = connection.AppendNullableString(field, b.Rack, true)
		field = connection.AppendEmptyTags(field, true)
	}
	const fieldCount = 1
	dst = append(dst, fieldCount, tagNodeEndpoints)
	dst = binary.AppendUvarint(dst, uint64(len(field)))
	return append(dst, field...)
}
