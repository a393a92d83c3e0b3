package rbac

import (
	"strings"

	"felix/wal/record"
)

// KafkaGroupPrefix starts the name under which the REST API and the status list a Kafka consumer group. The
// name of a native group cannot contain a colon.
const KafkaGroupPrefix = "kafka:"

// GroupObject returns the object whose permissions apply to a consumer group of a stream. As in the Kafka
// listener, a rule names a Kafka group by its ID without KafkaGroupPrefix. If that ID is not a valid name, the
// object is the stream.
func GroupObject(tenant, namespace, stream, group string) Object {
	name, isKafka := strings.CutPrefix(group, KafkaGroupPrefix)
	if isKafka && record.CheckName("group", name) != nil {
		return ObjectAt(tenant, namespace, stream)
	}
	return ObjectAt(tenant, namespace, stream, name)
}
