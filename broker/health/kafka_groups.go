package health

import (
	"crypto/sha256"
	"fmt"
	"net/url"
	"strings"

	"felix/broker/rbac"
)

// A KafkaGroup is the state of a Kafka consumer group on one stream, as its coordinator reports it.
type KafkaGroup struct {
	StreamID uint64 `json:"stream_id"`
	Name     string `json:"name"`  // see KafkaGroupName
	State    string `json:"state"` // as in Kafka, for example "Stable" or "Empty"
	Members  int    `json:"members,omitempty"`
	// Offsets holds the committed offsets by shard index. It omits the shards without a committed offset.
	Offsets map[uint32]uint64 `json:"offsets,omitempty"`
}

// maxKafkaGroupNameBytes limits the escaped group ID in a name, and thereby the size of reports and labels.
const maxKafkaGroupNameBytes = 255

// KafkaGroupName returns the name under which the Kafka group with the given ID is listed. A client chooses
// the ID freely, so the ID is percent-encoded. The name is then printable ASCII without quotes or spaces, and
// different IDs keep different names. The end of a long ID is replaced with "..." and a hash of the ID.
func KafkaGroupName(id string) string {
	escaped := url.PathEscape(id)
	if len(escaped) > maxKafkaGroupNameBytes {
		hash := sha256.Sum256([]byte(id))
		suffix := fmt.Sprintf("...%x", hash[:8])
		escaped = escaped[:maxKafkaGroupNameBytes-len(suffix)] + suffix
	}
	return rbac.KafkaGroupPrefix + escaped
}

// IsKafkaGroup reports whether s measures the committed offsets of a Kafka consumer group.
func (s *Subscriber) IsKafkaGroup() bool {
	return s.IsGroup && strings.HasPrefix(s.DisplayName, rbac.KafkaGroupPrefix)
}

// FormatKafkaCommand returns the command line of the Kafka tool for an operation on the group with the
// given name. flags selects the operation and must begin with a space.
func FormatKafkaCommand(name, flags string) string {
	id := strings.TrimPrefix(name, rbac.KafkaGroupPrefix)
	if unescaped, err := url.PathUnescape(id); err == nil {
		id = unescaped
	}
	return Sanitize("kafka-consumer-groups.sh --bootstrap-server HOST:PORT --group " + shellQuote(id) + flags)
}
