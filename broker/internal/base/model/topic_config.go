package model

import (
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/wal"
)

// MaxTopicConfigBytes is the maximum length of a TopicConfig. All of Kafka's topic settings fit at once.
const MaxTopicConfigBytes = 2048

// A TopicConfig holds Kafka topic settings as lines of the form name=value, sorted by name. It is a string
// so that Settings stays comparable and immutable. Only ActiveSegment and MaxAheadMillis interpret it.
type TopicConfig string

// WrittenTextPrefix begins the names in a TopicConfig that are not settings. Such a line keeps the text that a Kafka
// client has written for the setting whose name follows, if the stream's settings cannot reproduce that text.
const WrittenTextPrefix = "written."

// WrittenByKafka is the name of a line that every request of a Kafka client for a topic's settings stores, so that the
// TopicConfig is not empty. Like all lines with WrittenTextPrefix, it needs no cluster version.
const WrittenByKafka = WrittenTextPrefix + "by"

// The names and the defaults of the settings that limit the active segment of a Kafka partition.
const (
	SettingSegmentMillis, DefaultSegmentMillis = "segment.ms", 7 * 24 * 60 * 60 * 1000
	SettingSegmentBytes, DefaultSegmentBytes   = "segment.bytes", 1 << 30
)

// SettingMaxAheadMillis is the name of the setting that limits the timestamps of Kafka producers.
const SettingMaxAheadMillis = "message.timestamp.after.max.ms"

// MaxAheadMillis returns how far the timestamp of a Kafka record may be ahead of the broker's clock, or math.MaxInt64
// without a limit. It does not allocate.
func (c TopicConfig) MaxAheadMillis() int64 {
	if !strings.Contains(string(c), SettingMaxAheadMillis) {
		return math.MaxInt64 // This search is much faster than positiveInteger.
	}
	return c.positiveInteger(SettingMaxAheadMillis, math.MaxInt64)
}

// IsTopic reports whether a Kafka client has created the stream with CreateTopics or has changed its settings.
// Earlier releases did not store WrittenByKafka, but gave a topic with the policy "compact" explicitly unlimited
// retention.
func (s *Settings) IsTopic() bool {
	unlimited := Retention{MaxAge: UnlimitedAge, MaxSizeBytes: UnlimitedSize}
	return s.TopicConfig != "" || s.Compaction.Policy == CleanupCompact && s.Retention == unlimited
}

// ActiveSegment returns the greatest age and size that the active segment of a partition would have in Kafka.
func (c TopicConfig) ActiveSegment() wal.Retention {
	const maxMillis = 100 * 365 * 24 * 60 * 60 * 1000 // so that sums of durations cannot overflow
	millis := min(c.positiveInteger(SettingSegmentMillis, DefaultSegmentMillis), maxMillis)
	return wal.Retention{
		MaxAge:   time.Duration(millis) * time.Millisecond,
		MaxBytes: c.positiveInteger(SettingSegmentBytes, DefaultSegmentBytes),
	}
}

// positiveInteger returns the value of a setting, or defaultValue if the setting is missing.
func (c TopicConfig) positiveInteger(name string, defaultValue int64) int64 {
	for line := range strings.FieldsSeq(string(c)) {
		if text, isFound := strings.CutPrefix(line, name+"="); isFound {
			n, _ := strconv.ParseInt(text, 10, 64) // The Kafka listener has validated the text.
			return max(n, 1)
		}
	}
	return defaultValue
}

// Lines returns the settings in the form name=value, without the lines that begin with WrittenTextPrefix.
func (c TopicConfig) Lines() []string {
	isWrittenText := func(line string) bool { return strings.HasPrefix(line, WrittenTextPrefix) }
	return slices.DeleteFunc(strings.Fields(string(c)), isWrittenText)
}

// NewTopicConfig encodes settings. Names must not contain "=". Names and values must not contain white space.
func NewTopicConfig(settings map[string]string) TopicConfig {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		b.WriteString(name + "=" + settings[name] + "\n")
	}
	return TopicConfig(b.String())
}

// Map returns the settings by name, in a new map.
func (c TopicConfig) Map() map[string]string {
	settings := make(map[string]string)
	for line := range strings.Lines(string(c)) {
		name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		settings[name] = value
	}
	return settings
}
