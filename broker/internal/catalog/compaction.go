package catalog

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"felix/broker/internal/base/model"
)

// This file validates the settings of compaction by key, and converts them from and to Kafka's topic settings.
// Only Settings.Compaction has an effect. TopicConfig also holds a value if FormatCompaction would not return
// the client's text, such as "delete,compact" or an explicit default, because Kafka tools compare that text.

// MaxCompactionDuration limits the durations of model.Compaction, so that sums of them cannot overflow.
const MaxCompactionDuration = 100 * 365 * 24 * time.Hour

// The names of the Kafka topic settings that correspond to model.Compaction.
const (
	SettingCleanupPolicy    = "cleanup.policy"
	SettingMinCompactionLag = "min.compaction.lag.ms"
	SettingMaxCompactionLag = "max.compaction.lag.ms"
	SettingDeleteRetention  = "delete.retention.ms"
	SettingMinDirtyRatio    = "min.cleanable.dirty.ratio"
)

// checkCompaction calls reject for each problem with the compaction settings of a stream.
func checkCompaction(cfg *model.StreamConfig, settings model.Settings, reject func(string, ...any)) {
	c := settings.Compaction
	switch {
	case !c.IsEnabled() && c.Policy != "" && c.Policy != model.CleanupDelete:
		reject(`the cleanup policy is %.40q; use "delete", "compact" or "compact,delete"`, c.Policy)
	case c.IsEnabled() && (!cfg.Durable || cfg.Kind == model.KindCache):
		reject("the cleanup policy is %q, but only durable streams are compacted; create a durable stream", c.Policy)
	case c.Policy == model.CleanupCompact && hasOwnLimit(settings.Retention):
		reject(`the cleanup policy "compact" would ignore the stream's retention limit; remove the limit, ` +
			`or use the policy "compact,delete", under which retention also deletes current values`)
	}
	checkRange := func(name string, d time.Duration) {
		if d < 0 || d > MaxCompactionDuration {
			reject("the %s is %v; use 0 to %v", name, d, MaxCompactionDuration)
		}
	}
	checkRange("minimum compaction lag", c.MinLag)
	checkRange("maximum compaction lag", c.MaxLag)
	checkRange("delete retention", c.EffectiveDeleteRetention())
	if c.MaxLag > 0 && c.MaxLag < c.MinLag {
		reject("the maximum compaction lag is %v; use at least the minimum compaction lag of %v", c.MaxLag, c.MinLag)
	}
	if !(c.MinDirtyRatio <= 1) { // also true for NaN
		reject("the minimum dirty ratio is %v; use a number from 0 to 1", c.MinDirtyRatio)
	}
}

// hasOwnLimit reports whether r deletes records even on a broker without default limits.
func hasOwnLimit(r model.Retention) bool {
	limits := r.Effective(model.Retention{})
	return limits.MaxAge != 0 || limits.MaxBytes != 0 || r.SettledGroups != ""
}

// ParseCompaction converts valid Kafka topic settings, given by name. A maximum lag of MaxCompactionDuration or
// more sets no limit. The other durations are capped at that value.
func ParseCompaction(values map[string]string) (c model.Compaction) {
	c.Policy = model.CleanupPolicy(values[SettingCleanupPolicy])
	if strings.Contains(string(c.Policy), ",") {
		c.Policy = model.CleanupCompactDelete
	}
	duration := func(name string) (d time.Duration, isSet bool) {
		millis, err := strconv.ParseInt(values[name], 10, 64)
		return time.Duration(min(millis, MaxCompactionDuration.Milliseconds())) * time.Millisecond, err == nil
	}
	c.MinLag, _ = duration(SettingMinCompactionLag)
	if lag, _ := duration(SettingMaxCompactionLag); lag < MaxCompactionDuration {
		c.MaxLag = lag
	}
	if retention, isSet := duration(SettingDeleteRetention); isSet {
		c.DeleteRetention = cmp.Or(retention, -1)
	}
	if ratio, err := strconv.ParseFloat(values[SettingMinDirtyRatio], 64); err == nil {
		c.MinDirtyRatio = cmp.Or(ratio, -1)
	}
	return c
}

// FormatCompaction is the inverse of ParseCompaction. The value of a setting that c leaves unset is "".
func FormatCompaction(c model.Compaction) map[string]string {
	millis := func(d time.Duration) string {
		if d == 0 {
			return ""
		}
		return strconv.FormatUint(CeilMillis(d), 10)
	}
	var ratio string
	if c.MinDirtyRatio != 0 {
		ratio = strconv.FormatFloat(c.EffectiveMinDirtyRatio(), 'g', -1, 64)
	}
	return map[string]string{
		SettingCleanupPolicy:    string(c.Policy),
		SettingMinCompactionLag: millis(c.MinLag),
		SettingMaxCompactionLag: millis(c.MaxLag),
		SettingDeleteRetention:  millis(c.DeleteRetention),
		SettingMinDirtyRatio:    ratio,
	}
}

// CeilMillis returns a duration of model.Compaction in milliseconds, or 0 if it is negative. It rounds up, because
// a maximum lag of 0 would mean no limit.
func CeilMillis(d time.Duration) uint64 {
	return uint64((max(d, 0) + time.Millisecond - 1).Milliseconds())
}

// withoutStaleValues returns config without the compaction settings that contradict c.
func withoutStaleValues(config model.TopicConfig, c model.Compaction) model.TopicConfig {
	stored := config.Map()
	meaning := FormatCompaction(ParseCompaction(stored))
	for name, value := range FormatCompaction(c) {
		if meaning[name] != value {
			delete(stored, name)
		}
	}
	if c.Policy == model.CleanupDelete || c.Policy == model.CleanupCompactDelete {
		// TopicConfig holds these two only while the policy ignores them.
		delete(stored, "retention.ms")
		delete(stored, "retention.bytes")
	}
	return model.NewTopicConfig(stored)
}
