package adminapi

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
)

// A SettingReview describes how felix treats one topic setting of another cluster.
type SettingReview struct {
	// Err is the reason why felix rejects the name or the value, or nil.
	Err error
	// IsDefault reports whether the value is felix's default. It is false if the default depends on the broker.
	IsDefault bool
	// HasEffect is false if felix only stores and reports the value.
	HasEffect bool
}

// effectiveSettings lists the settings that felix acts on, except for flush.messages and flush.ms.
var effectiveSettings = []string{
	settingCleanupPolicy, settingCompressionType, settingLocalBytes, settingLocalMillis, settingMaxMessageBytes,
	settingRemoteStorage, settingRetentionBytes, settingRetentionMillis, settingTimestampType,
	catalog.SettingDeleteRetention, catalog.SettingMaxCompactionLag, catalog.SettingMinCompactionLag,
	catalog.SettingMinDirtyRatio, model.SettingSegmentBytes, model.SettingSegmentMillis, model.SettingMaxAheadMillis,
}

// ReviewTopicSettings reviews each of a topic's settings, given by name. The error reports valid values that felix
// rejects in combination. The checks of the catalog, and those that depend on the cluster, are not included.
func ReviewTopicSettings(values map[string]string) (map[string]SettingReview, error) {
	reviews, accepted := map[string]SettingReview{}, topicValues{}
	for name, value := range values {
		if err := accepted.apply(SettingChange{Name: name, Value: &value}); err != nil {
			reviews[name] = SettingReview{Err: err}
			continue
		}
		setting, _ := findTopicSetting(name) // apply has found it
		reviews[name] = SettingReview{
			IsDefault: accepted[name] == setting.defaultValue,
			HasEffect: slices.Contains(effectiveSettings, name) || topicValues{name: accepted[name]}.requestsFsync(),
		}
	}
	return reviews, accepted.storeIn(new(model.Settings))
}
