package unstable

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/kafka/adminapi"
)

// MaxShards is the largest number of shards of a stream, and of partitions of a topic.
const MaxShards = model.MaxShards

// A SettingReview describes how felix treats one topic setting of another cluster.
type SettingReview = adminapi.SettingReview

// ReviewTopicSettings reviews a topic's settings with the Kafka listener's own rules. The error reports valid values
// that the listener rejects in combination.
func ReviewTopicSettings(values map[string]string) (map[string]SettingReview, error) {
	return adminapi.ReviewTopicSettings(values)
}
