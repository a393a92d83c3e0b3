package classic

import (
	"encoding/binary"
	"iter"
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

// AssignedPartitions yields the topic and the index of each partition in the assignment of a consumer. It stops at the
// first malformed field, because the group's leader may send any bytes.
//
// Every version of an assignment begins, in big-endian order, with
//
//	i16 version, i32 number of topics, and for each topic: i16 length, name, i32 number of partitions, i32 indexes
func AssignedPartitions(assignment []byte) iter.Seq2[string, int32] {
	return func(yield func(string, int32) bool) {
		if len(assignment) < 6 {
			return
		}
		rest := assignment[6:]
		for range binary.BigEndian.Uint32(assignment[2:]) {
			if len(rest) < 2 {
				return
			}
			end := 2 + int(binary.BigEndian.Uint16(rest))
			if len(rest) < end+4 {
				return
			}
			topic, count := string(rest[2:end]), binary.BigEndian.Uint32(rest[end:])
			rest = rest[end+4:]
			for range count {
				if len(rest) < 4 || !yield(topic, int32(binary.BigEndian.Uint32(rest))) {
					return
				}
				rest = rest[4:]
			}
		}
	}
}
