package classic

import (
	"encoding/binary"
	"slices"
)

// ConsumerProtocolType is the protocol type of consumers, including Kafka Streams.
const ConsumerProtocolType = "consumer"

// maxTopics limits the topics that SubscribedTopics returns, and thereby its memory.
const maxTopics = 1 << 16

// minTopicBytes is the encoded size of the shortest valid topic name.
const minTopicBytes = 3

// SubscribedTopics returns the distinct topics in the subscriptions of a member. isComplete is false if the
// member is not a consumer, or if a subscription is malformed or has too many topics.
//
// Every version of a subscription begins, in big-endian order, with
//
//	i16 version, i32 number of topics, and for each topic: i16 length, name
func SubscribedTopics(protocolType string, protocols []Protocol) (topics []string, isComplete bool) {
	if protocolType != ConsumerProtocolType {
		return nil, false
	}
	var seen map[string]bool
	for _, p := range protocols {
		if len(p.Metadata) < 6 {
			return nil, false
		}
		rest := p.Metadata[6:]
		count := binary.BigEndian.Uint32(p.Metadata[2:])
		if seen == nil {
			// Growing the map would take half of the time. The other protocols normally have the same topics.
			expected := min(int(min(count, maxTopics)), len(rest)/minTopicBytes)
			seen = make(map[string]bool, expected)
			topics = slices.Grow(topics, expected)
		}
		for range count {
			if len(rest) < 2 || len(topics) == maxTopics {
				return nil, false
			}
			end := 2 + int(binary.BigEndian.Uint16(rest))
			if len(rest) < end {
				return nil, false
			}
			if !seen[string(rest[2:end])] {
				topic := string(rest[2:end])
				seen[topic] = true
				topics = append(topics, topic)
			}
			rest = rest[end:]
		}
	}
	return topics, true
}
