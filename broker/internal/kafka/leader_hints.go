package kafka

import (
	"encoding/binary"
	"slices"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
)

// This file builds the leader hints of KIP-951; see "Leader changes" in the package documentation.

// The numbers of the tagged fields that hold hints.
const (
	produceTagCurrentLeader = 0
	fetchTagCurrentLeader   = 1
	tagNodeEndpoints        = 0
)

// A leaderHint names the leader of a partition.
type leaderHint struct{ ID, Epoch int32 }

var noLeaderHint = leaderHint{noBrokerID, noLeaderEpoch}

// leaderHints collects the hints of one response. The zero value is ready for use.
type leaderHints struct {
	brokers *brokerList // nil before the first rejection
	Leaders []broker    // the brokers that the hints name
}

// Add returns the hint for a shard that has rejected a request with code, or noLeaderHint. sh may be nil. clientEpoch
// is the epoch of the request, or noLeaderEpoch. It does not block.
func (h *leaderHints) Add(t *topology, sh *shard.Shard, code int16, clientEpoch int32) leaderHint {
	if sh == nil || code != codeNotLeaderOrFollower {
		return noLeaderHint
	}
	if h.brokers == nil {
		h.brokers = t.Brokers()
	}
	leader, epoch, ok := h.brokers.leaderAndEpochOf(sh)
	// After a hint without a higher epoch, franz-go retries at the same broker instead of waiting for metadata.
	if !ok || epoch <= max(clientEpoch, groups.HistoryEpoch(sh.Stream())) {
		return noLeaderHint
	}
	if !slices.Contains(h.Leaders, leader) {
		h.Leaders = append(h.Leaders, leader)
	}
	return leaderHint{leader.ID, epoch}
}

// AppendTags appends the tagged fields of a partition, in which the hint has the number tag.
func (h leaderHint) AppendTags(dst []byte, tag byte) []byte {
	if h == noLeaderHint {
		return appendEmptyTags(dst, true)
	}
	const fieldCount, fieldBytes = 1, 4 + 4 + 1
	dst = append(dst, fieldCount, tag, fieldBytes)
	dst = binary.BigEndian.AppendUint32(dst, uint32(h.ID))
	dst = binary.BigEndian.AppendUint32(dst, uint32(h.Epoch))
	return appendEmptyTags(dst, true)
}

// AppendEndpoints appends the tagged fields of a Produce or Fetch response, which hold the addresses of the leaders.
func (h *leaderHints) AppendEndpoints(dst []byte, flexible bool) []byte {
	if len(h.Leaders) == 0 {
		return appendEmptyTags(dst, flexible)
	}
	field := appendLength(nil, len(h.Leaders), 4, true)
	for _, b := range h.Leaders {
		field = binary.BigEndian.AppendUint32(field, uint32(b.ID))
		field = appendNullableString(field, &b.Host, true)
		field = binary.BigEndian.AppendUint32(field, uint32(b.Port))
		field = appendNullableString(field, b.Rack, true)
		field = appendEmptyTags(field, true)
	}
	const fieldCount = 1
	dst = append(dst, fieldCount, tagNodeEndpoints)
	dst = binary.AppendUvarint(dst, uint64(len(field)))
	return append(dst, field...)
}
