package adminapi

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/wal"
)

// This file translates between Kafka's topic settings and shard.Settings. Some, such as retention, have
// fields of their own, which native clients may change too. All other settings are stored in TopicConfig.
//
// Tools compare the values that they read with those that they wrote. Where validation or a field changes the text, as
// with retention.ms=500, TopicConfig also gets the line "written.retention.ms=1000;500". It holds the resulting value and
// the escaped text, and applies only while the setting still has that value. Native changes therefore need not remove
// the line.

// The topic settings that felix acts on.
const (
	settingCleanupPolicy     = catalog.SettingCleanupPolicy
	settingCompressionType   = "compression.type"
	settingFlushMessages     = "flush.messages"
	settingFlushMillis       = "flush.ms"
	settingLocalBytes        = "local.retention.bytes"
	settingLocalMillis       = "local.retention.ms"
	settingMaxMessageBytes   = "max.message.bytes"
	settingMinInSyncReplicas = "min.insync.replicas"
	settingRemoteDelete      = "remote.log.delete.on.disable"
	settingRemoteNoCopy      = "remote.log.copy.disable"
	settingRemoteStorage     = "remote.storage.enable"
	settingRetentionBytes    = "retention.bytes"
	settingRetentionMillis   = "retention.ms"
	settingTimestampType     = "message.timestamp.type"
)

// logAppendTime is the value of settingTimestampType that sets model.Settings.LogAppendTime.
const logAppendTime = "LogAppendTime"

// A topicSetting describes one of Kafka's topic settings.
type topicSetting struct {
	name string
	kind kmsg.ConfigType
	// defaultValue is reported while a topic has no value. See API.topicDefaults for the exceptions.
	defaultValue string
	min, max     int64          // the range of a number
	pattern      *regexp.Regexp // matches the valid values of a string, or the elements of a list
	// onlyDefault, if not empty, is the reason why felix rejects every value but the default.
	onlyDefault string
}

const maxLongText = "9223372036854775807"

func longSetting(name, defaultValue string, min int64) topicSetting {
	return topicSetting{name: name, kind: kmsg.ConfigTypeLong, defaultValue: defaultValue, min: min, max: math.MaxInt64}
}

func intSetting(name, defaultValue string, min, max int64) topicSetting {
	return topicSetting{name: name, kind: kmsg.ConfigTypeInt, defaultValue: defaultValue, min: min, max: max}
}

func boolSetting(name string) topicSetting {
	return textSetting(name, kmsg.ConfigTypeBoolean, "false", "true|false")
}

func textSetting(name string, kind kmsg.ConfigType, defaultValue, pattern string) topicSetting {
	compiled := regexp.MustCompile("^(" + pattern + ")$")
	return topicSetting{name: name, kind: kind, defaultValue: defaultValue, pattern: compiled}
}

func (s topicSetting) fixedBecause(reason string) topicSetting {
	s.onlyDefault = reason
	return s
}

// topicSettings lists the public topic settings of Apache Kafka 4.4, with its types and ranges, sorted by name.
var topicSettings = []topicSetting{
	textSetting(settingCleanupPolicy, kmsg.ConfigTypeList, "delete", "compact|delete"),
	intSetting("compression.gzip.level", "-1", -1, 9),
	intSetting("compression.lz4.level", "9", 1, 17),
	textSetting(settingCompressionType, kmsg.ConfigTypeString, "producer",
		"uncompressed|zstd|lz4|snappy|gzip|producer"),
	intSetting("compression.zstd.level", "3", -131072, 22),
	longSetting(catalog.SettingDeleteRetention, "86400000", 0),
	boolSetting("errors.deadletterqueue.group.enable"),
	longSetting("file.delete.delay.ms", "60000", 0),
	longSetting(settingFlushMessages, maxLongText, 1),
	longSetting(settingFlushMillis, maxLongText, 0),
	textSetting("follower.replication.throttled.replicas", kmsg.ConfigTypeList, "", `\*|\d+:\d+`),
	intSetting("index.interval.bytes", "4096", 0, math.MaxInt32),
	textSetting("leader.replication.throttled.replicas", kmsg.ConfigTypeList, "", `\*|\d+:\d+`),
	longSetting(settingLocalBytes, "-2", -2),
	longSetting(settingLocalMillis, "-2", -2),
	longSetting(catalog.SettingMaxCompactionLag, maxLongText, 1),
	intSetting("max.decompressed.message.bytes", "2147483639", 1, 2147483639),
	intSetting(settingMaxMessageBytes, "", 0, math.MaxInt32),
	longSetting(model.SettingMaxAheadMillis, maxLongText, 0),
	longSetting("message.timestamp.before.max.ms", maxLongText, 0).
		fixedBecause("felix does not reject records because of old timestamps"),
	textSetting(settingTimestampType, kmsg.ConfigTypeString, "CreateTime", "CreateTime|LogAppendTime"),
	{name: catalog.SettingMinDirtyRatio, kind: kmsg.ConfigTypeDouble, defaultValue: "0.5", max: 1},
	longSetting(catalog.SettingMinCompactionLag, "0", 0),
	intSetting(settingMinInSyncReplicas, "", 1, math.MaxInt32),
	boolSetting("preallocate"),
	longSetting("remote.copy.lag.bytes", "-1", -1),
	longSetting("remote.copy.lag.ms", "0", -1),
	boolSetting(settingRemoteNoCopy),
	boolSetting(settingRemoteDelete),
	boolSetting(settingRemoteStorage),
	longSetting(settingRetentionBytes, "", math.MinInt64),
	longSetting(settingRetentionMillis, "", -1),
	intSetting(model.SettingSegmentBytes, strconv.Itoa(model.DefaultSegmentBytes), 1<<20, math.MaxInt32),
	intSetting("segment.index.bytes", "10485760", 4, math.MaxInt32),
	longSetting("segment.jitter.ms", "0", 0),
	longSetting(model.SettingSegmentMillis, strconv.Itoa(model.DefaultSegmentMillis), 1),
	boolSetting("unclean.leader.election.enable"),
}

// findTopicSetting returns the named setting, or an error that wraps codes.ErrInvalidConfig.
func findTopicSetting(name string) (*topicSetting, error) {
	i := slices.IndexFunc(topicSettings, func(s topicSetting) bool { return s.name == name })
	if i < 0 {
		return nil, fmt.Errorf("%w: Unknown topic config name: %.100s", codes.ErrInvalidConfig, name)
	}
	return &topicSettings[i], nil
}

// normalize validates a value and returns its canonical form. The error wraps codes.ErrInvalidConfig.
func (s *topicSetting) normalize(value string) (string, error) {
	reject := func(format string, args ...any) (string, error) {
		return "", fmt.Errorf("%w %s=%.100q: %s", codes.ErrInvalidConfig, s.name, value, fmt.Sprintf(format, args...))
	}
	if len(value) > model.MaxTopicConfigBytes {
		return reject("use at most %d bytes", model.MaxTopicConfigBytes)
	}
	text := strings.TrimSpace(value)
	switch s.kind {
	case kmsg.ConfigTypeInt, kmsg.ConfigTypeLong:
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil || n < s.min || n > s.max {
			return reject("use an integer from %d to %d", s.min, s.max)
		}
		text = strconv.FormatInt(n, 10)
	case kmsg.ConfigTypeDouble:
		n, err := strconv.ParseFloat(text, 64)
		if err != nil || math.IsNaN(n) || n < float64(s.min) || n > float64(s.max) {
			return reject("use a number from %d to %d", s.min, s.max)
		}
	case kmsg.ConfigTypeList:
		elements := splitList(text)
		if slices.ContainsFunc(elements, func(e string) bool { return !s.pattern.MatchString(e) }) {
			return reject("use a list whose elements match %s", s.pattern)
		}
		text = strings.Join(elements, ",")
	default:
		if s.kind == kmsg.ConfigTypeBoolean {
			text = strings.ToLower(text)
		}
		if !s.pattern.MatchString(text) {
			return reject("use a value that matches %s", s.pattern)
		}
	}
	if s.onlyDefault != "" && text != s.defaultValue {
		return reject("%s; use %s, or omit the setting", s.onlyDefault, s.defaultValue)
	}
	return text, nil
}

// splitList returns the distinct elements of a comma-separated list, in their order.
func splitList(text string) (elements []string) {
	if strings.TrimSpace(text) == "" {
		return nil
	}
	for element := range strings.SplitSeq(text, ",") {
		elements = append(elements, strings.TrimSpace(element))
	}
	return connection.Distinct(elements)
}

// topicValues holds the normalized values of the settings that a topic has set, by name.
type topicValues map[string]string

// A SettingChange is one operation of a request that creates a topic or changes its settings.
type SettingChange struct {
	Name  string
	Op    kmsg.IncrementalAlterConfigOp
	Value *string
}

// apply validates and applies a change. After an error, v is unchanged.
func (v topicValues) apply(change SettingChange) error {
	if change.Op == kmsg.IncrementalAlterConfigOpDelete { // as in Kafka, the name may be unknown
		delete(v, change.Name)
		return nil
	}
	setting, err := findTopicSetting(change.Name)
	if err != nil {
		return err
	}
	if change.Value == nil {
		return fmt.Errorf("%w %s: the value is null; give a value, or omit the setting", codes.ErrInvalidConfig,
			setting.name)
	}
	value, err := setting.normalize(*change.Value)
	if err != nil {
		return err
	}
	if change.Op != kmsg.IncrementalAlterConfigOpSet {
		if setting.kind != kmsg.ConfigTypeList {
			return fmt.Errorf("%w %s: it is not a list; set its whole value", codes.ErrInvalidConfig, setting.name)
		}
		current, isSet := v[setting.name]
		if !isSet {
			current = setting.defaultValue
		}
		elements, operands := splitList(current), splitList(value)
		switch change.Op {
		case kmsg.IncrementalAlterConfigOpAppend:
			elements = connection.Distinct(append(elements, operands...))
		case kmsg.IncrementalAlterConfigOpSubtract:
			elements = slices.DeleteFunc(elements, func(e string) bool { return slices.Contains(operands, e) })
		}
		value = strings.Join(elements, ",")
	}
	v[setting.name] = value
	return nil
}

// applyAll applies the changes to v, and stores the result in settings.
func (v topicValues) applyAll(changes []SettingChange, settings *model.Settings) error {
	written := writtenValuesOf(*settings)
	for _, change := range changes {
		if err := v.apply(change); err != nil {
			return err
		}
		written[change.Name] = v[change.Name]
		if change.Op == kmsg.IncrementalAlterConfigOpSet {
			written[change.Name] = *change.Value
		}
	}
	if err := v.storeIn(settings); err != nil {
		return err
	}
	stored := settings.TopicConfig.Map()
	stored[model.WrittenByKafka] = "kafka"
	for name, value := range topicValuesOf(*settings) {
		if _, isSet := v[name]; isSet && written[name] != value {
			stored[model.WrittenTextPrefix+name] = value + ";" + url.PathEscape(written[name])
		}
	}
	settings.TopicConfig = model.NewTopicConfig(stored)
	if size := len(settings.TopicConfig); size > model.MaxTopicConfigBytes {
		return fmt.Errorf("%w: the settings have %d bytes together; use at most %d",
			codes.ErrInvalidConfig, size, model.MaxTopicConfigBytes)
	}
	return nil
}

// writtenValuesOf is like topicValuesOf, but returns the text that a Kafka client has written for each setting that has
// not changed since.
func writtenValuesOf(settings model.Settings) map[string]string {
	values, stored := topicValuesOf(settings), settings.TopicConfig.Map()
	for name, value := range values {
		escaped, isCurrent := strings.CutPrefix(stored[model.WrittenTextPrefix+name], value+";")
		if text, err := url.PathUnescape(escaped); isCurrent && err == nil {
			values[name] = text
		}
	}
	return values
}

// ignoresRetention reports whether the cleanup policy lacks delete, so that no retention limit applies.
func (v topicValues) ignoresRetention() bool {
	policy, isSet := v[settingCleanupPolicy]
	return isSet && !strings.Contains(policy, "delete")
}

// integer returns the value of a numeric setting, or false if it is not set.
func (v topicValues) integer(name string) (int64, bool) {
	n, err := strconv.ParseInt(v[name], 10, 64)
	return n, err == nil
}

// requestsFsync reports whether the topic asks for an fsync before every acknowledgement.
func (v topicValues) requestsFsync() bool {
	return v[settingFlushMessages] == "1" || v[settingFlushMillis] == "0"
}

// maxRetentionAge is the longest age limit, as in the REST API. A longer retention.ms sets no limit.
const maxRetentionAge = 100 * 365 * 24 * time.Hour

// storeIn writes the values to the settings of a stream. While the policy lacks delete, retention.ms and
// retention.bytes have no effect, and stay in TopicConfig until its cleanup policy changes.
func (v topicValues) storeIn(settings *model.Settings) error {
	stored := maps.Clone(v)
	minLag, _ := v.integer(catalog.SettingMinCompactionLag)
	if maxLag, isSet := v.integer(catalog.SettingMaxCompactionLag); isSet && maxLag < minLag {
		return fmt.Errorf("%w %s=%d: use at least %s, which is %d",
			codes.ErrInvalidConfig, catalog.SettingMaxCompactionLag, maxLag, catalog.SettingMinCompactionLag, minLag)
	}
	settings.Compaction = catalog.ParseCompaction(v)
	for name, value := range catalog.FormatCompaction(settings.Compaction) {
		if value != "" && value == stored[name] {
			delete(stored, name)
		}
	}
	retention := &settings.Retention
	retention.MaxAge, retention.MaxSizeBytes = model.UnlimitedAge, model.UnlimitedSize
	if v.ignoresRetention() {
		retention.SettledGroups = ""
	} else {
		switch millis, isSet := v.integer(settingRetentionMillis); {
		case !isSet:
			retention.MaxAge = 0
		case millis >= 0 && millis <= maxRetentionAge.Milliseconds():
			retention.MaxAge = max(time.Duration(millis)*time.Millisecond, time.Second)
		}
		switch size, isSet := v.integer(settingRetentionBytes); {
		case !isSet:
			retention.MaxSizeBytes = 0
		case size >= 0:
			retention.MaxSizeBytes = max(size, 1)
		}
		delete(stored, settingRetentionMillis)
		delete(stored, settingRetentionBytes)
	}
	if err := v.checkTiering(settings.Tiering); err != nil {
		return err
	}
	settings.Tiering = stored.extractTiering()
	settings.MaxMessageBytes = 0
	if size, isSet := v.integer(settingMaxMessageBytes); isSet {
		settings.MaxMessageBytes = int(max(size, 1))
		delete(stored, settingMaxMessageBytes)
	}
	settings.LogAppendTime = v[settingTimestampType] == logAppendTime
	if settings.LogAppendTime {
		delete(stored, settingTimestampType)
	}
	settings.Compression = model.Compression(v[settingCompressionType])
	delete(stored, settingCompressionType)
	if v.requestsFsync() {
		settings.FsyncMode = wal.OnCommit
	}
	settings.TopicConfig = model.NewTopicConfig(stored)
	return nil
}

// checkTiering rejects Kafka's two ways to end tiering, where ignoring them would upload or keep records against the
// client's request. current is the topic's tiering before the change.
func (v topicValues) checkTiering(current model.Tiering) error {
	isEnabled := v[settingRemoteStorage] == "true"
	switch {
	case isEnabled && v[settingRemoteNoCopy] == "true":
		return fmt.Errorf("%w %s=true: set %s=false instead, which stops the uploads and keeps the records readable",
			codes.ErrInvalidConfig, settingRemoteNoCopy, settingRemoteStorage)
	case (isEnabled || current.IsUsed()) && v[settingRemoteDelete] == "true":
		return fmt.Errorf("%w %s=true: felix keeps uploaded records when tiering ends; omit the setting, and use DeleteRecords",
			codes.ErrInvalidConfig, settingRemoteDelete)
	}
	return nil
}

// extractTiering returns the tiering that v describes, and removes the values that addTiering restores. As in Kafka, the
// local limits have no effect without remote storage. Both -1 and -2 set no limit beyond the total retention.
func (v topicValues) extractTiering() model.Tiering {
	if v[settingRemoteStorage] != "true" {
		return model.Tiering{}
	}
	t := model.Tiering{IsEnabled: true}
	delete(v, settingRemoteStorage)
	if millis, isSet := v.integer(settingLocalMillis); isSet && millis >= 0 && millis <= maxRetentionAge.Milliseconds() {
		t.LocalMaxAge = max(time.Duration(millis)*time.Millisecond, time.Second)
		delete(v, settingLocalMillis)
	}
	if size, isSet := v.integer(settingLocalBytes); isSet && size >= 0 {
		t.LocalMaxBytes = max(size, 1)
		delete(v, settingLocalBytes)
	}
	return t
}

// addTiering is the inverse of extractTiering.
func (v topicValues) addTiering(t model.Tiering) {
	if t.IsEnabled {
		v[settingRemoteStorage] = "true"
	}
	if t.LocalMaxAge > 0 {
		v[settingLocalMillis] = strconv.FormatInt(t.LocalMaxAge.Milliseconds(), 10)
	}
	if t.LocalMaxBytes > 0 {
		v[settingLocalBytes] = strconv.FormatInt(t.LocalMaxBytes, 10)
	}
}

// topicValuesOf is the inverse of topicValues.storeIn. If a native client has changed the retention or the
// fsync mode since, the result describes the change and not the values that were stored.
func topicValuesOf(settings model.Settings) topicValues {
	v, retention := topicValues(settings.TopicConfig.Map()), settings.Retention
	maps.DeleteFunc(v, func(name, _ string) bool { return strings.HasPrefix(name, model.WrittenTextPrefix) })
	for name, value := range catalog.FormatCompaction(settings.Compaction) {
		if value != "" {
			v[name] = cmp.Or(v[name], value)
		}
	}
	v.addTiering(settings.Tiering)
	if settings.MaxMessageBytes > 0 {
		v[settingMaxMessageBytes] = strconv.Itoa(settings.MaxMessageBytes)
	}
	if settings.LogAppendTime {
		v[settingTimestampType] = logAppendTime
	}
	if settings.Compression != "" {
		v[settingCompressionType] = string(settings.Compression)
	}
	if settings.FsyncMode != wal.OnCommit {
		maps.DeleteFunc(v, func(name, value string) bool { return topicValues{name: value}.requestsFsync() })
	}
	if settings.Compaction.Policy == model.CleanupCompact {
		return v
	}
	if v.ignoresRetention() { // the policy is the empty list
		if retention == (model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize}) {
			return v
		}
		v[settingCleanupPolicy] = string(model.CleanupDelete)
		delete(v, settingRetentionMillis)
		delete(v, settingRetentionBytes)
	}
	millis, size := formatRetention(retention)
	if retention.MaxAge != 0 {
		v[settingRetentionMillis] = millis
	}
	if retention.MaxSizeBytes != 0 {
		v[settingRetentionBytes] = size
	}
	return v
}

// formatRetention returns the values of retention.ms and retention.bytes, which are -1 for no limit.
func formatRetention(retention model.Retention) (millis, size string) {
	limits := retention.Effective(model.Retention{})
	return strconv.FormatInt(cmp.Or(limits.MaxAge.Milliseconds(), -1), 10),
		strconv.FormatInt(cmp.Or(limits.MaxBytes, -1), 10)
}
