package groupapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file maps the settings of a share group to those of its native groups.

// The settings of a group that can be changed.
const (
	settingOffsetReset   = "share.auto.offset.reset"
	settingLockDuration  = "share.record.lock.duration.ms"
	settingDeliveryLimit = "share.delivery.count.limit"
	settingMaxLocks      = "share.partition.max.record.locks"
)

// maxShareSettingBytes limits the value of a setting.
const maxShareSettingBytes = 64

// describeShareDefaults returns all settings of a group with their defaults, sorted by name. A read-only setting accepts
// only its default.
func describeShareDefaults(limits queue.Limits, sessions groups.Settings) (configs []adminapi.DescribedConfig) {
	add := func(name string, kind kmsg.ConfigType, value any, isReadOnly bool) {
		configs = append(configs, adminapi.DescribedConfig{
			Name: name, Value: new(fmt.Sprint(value)), ConfigType: kind, ReadOnly: isReadOnly,
			Source: kmsg.ConfigSourceDefaultConfig, IsDefault: true,
		})
	}
	add(settingOffsetReset, kmsg.ConfigTypeString, "latest", false)
	add(settingDeliveryLimit, kmsg.ConfigTypeInt, limits.MaxAttempts, false)
	add("share.heartbeat.interval.ms", kmsg.ConfigTypeInt, sessions.HeartbeatInterval().Milliseconds(), true)
	add("share.isolation.level", kmsg.ConfigTypeString, "read_committed", true)
	add(settingMaxLocks, kmsg.ConfigTypeInt, limits.MaxInFlight, false)
	add(settingLockDuration, kmsg.ConfigTypeInt, limits.Visibility.Milliseconds(), false)
	add("share.renew.acknowledge.enable", kmsg.ConfigTypeBoolean, true, true)
	add("share.session.timeout.ms", kmsg.ConfigTypeInt, sessions.ConsumerSessionTimeout.Milliseconds(), true)
	return configs
}

// isoDuration matches the ISO 8601 durations that Kafka accepts after "by_duration:", except for those with signs.
var isoDuration = regexp.MustCompile(`(?i)^P(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?$`)

// parseOffsetReset parses a value of share.auto.offset.reset. maxAge is negative unless the value has a duration.
func parseOffsetReset(value string) (start record.Start, maxAge time.Duration, isValid bool) {
	latest := record.Start{Kind: record.StartLatest}
	switch value {
	case "", "latest":
		return latest, -1, true
	case "earliest":
		return record.Start{Kind: record.StartEarliest}, -1, true
	}
	text, hasPrefix := strings.CutPrefix(value, "by_duration:")
	parts := isoDuration.FindStringSubmatch(text)
	if !hasPrefix || parts == nil || strings.Join(parts[1:], "") == "" {
		return latest, -1, false
	}
	var seconds float64
	for i, unit := range [...]float64{24 * 3600, 3600, 60, 1} {
		number, _ := strconv.ParseFloat(parts[i+1], 64) // A missing part is 0.
		seconds += number * unit
	}
	const maxSeconds = math.MaxInt32 // 68 years
	return latest, time.Duration(min(seconds, maxSeconds) * float64(time.Second)), true
}

// applyShareSettings sets the fields of config for the given settings, which are valid. An empty value resets a field.
func applyShareSettings(config *queuestate.Config, settings map[string]string) {
	for name, value := range settings {
		number, _ := strconv.Atoi(value)
		switch name {
		case settingLockDuration:
			config.Lease = time.Duration(number) * time.Millisecond
		case settingDeliveryLimit:
			config.MaxAttempts = uint16(number)
		case settingMaxLocks:
			config.MaxInFlight = uint32(number)
		}
	}
}

// createNativeGroup creates the native group of a share group with the given settings, in the shards that lack it.
func (a *ShareGroups) createNativeGroup(
	ctx context.Context, stream *shard.Stream, group string, settings map[string]string,
) error {
	var config queuestate.Config
	applyShareSettings(&config, settings)
	start, maxAge, _ := parseOffsetReset(settings[settingOffsetReset])
	position := service.GroupPosition{Start: start, FallsBackToStart: true}
	if maxAge >= 0 {
		position.Time = time.UnixMicro(max(a.Now().Add(-maxAge).UnixMicro(), 1))
	}
	return a.Service.Group(stream, group).Create(ctx, config, position)
}

// shareSettings holds the settings of one group during a request.
type shareSettings struct {
	groups.ShareSettings
	caller   groupCaller
	limits   queue.Limits
	defaults []adminapi.DescribedConfig
}

// loadShareSettings authorizes a request for the settings of a group, and returns them. If allowsOtherProtocols is
// true, a group that is not a share group has the defaults. codes.OfAdmin converts the error.
func (a *ShareGroups) loadShareSettings(
	admin *adminapi.Request, group string, actions rbac.Action, allowsOtherProtocols bool,
) (s shareSettings, err error) {
	s.caller, err = a.shareGroupCaller(group, actions)
	if err == nil {
		err = s.caller.ignoreACLs()
	}
	if err != nil {
		return s, s.convert(err)
	}
	store, err := a.Coordinator.Locate(admin.Ctx, s.caller.Key)
	if err != nil {
		return s, s.convert(err)
	}
	s.limits = queue.LimitsOf(store)
	s.defaults = describeShareDefaults(s.limits, a.Coordinator.Settings())
	s.ShareSettings, err = a.Coordinator.ShareSettings(admin.Ctx, s.caller.Caller)
	if allowsOtherProtocols && err == groups.ErrNotShareGroup {
		return s, nil
	}
	return s, s.convert(err)
}

// convert gives an error of the coordinator the code for a request about settings.
func (s *shareSettings) convert(err error) error {
	switch code := s.caller.code(err); {
	case err == nil:
		return nil
	case errors.Is(err, groups.ErrNotShareGroup):
		return codes.Errorf(codes.InvalidRequest, "felix has settings only for share groups: %v", err)
	case errors.Is(err, groups.ErrUnavailable), errors.Is(err, groups.ErrWriteRate):
		return codes.Errorf(codes.RequestTimedOut, "%v", err)
	default:
		return codes.Errorf(code, "%v", err)
	}
}

// DescribeGroupSettings returns all settings of a group. Each has its own value and its default as synonyms.
func (a *ShareGroups) DescribeGroupSettings(admin *adminapi.Request, group string) ([]adminapi.DescribedConfig, error) {
	s, err := a.loadShareSettings(admin, group, observeGroupActions, true)
	if err != nil {
		return nil, err
	}
	type synonym = kmsg.DescribeConfigsResponseResourceConfigConfigSynonym
	for i := range s.defaults {
		config := &s.defaults[i]
		config.ConfigSynonyms = []synonym{{Name: config.Name, Value: config.Value, Source: config.Source}}
		if value, isSet := s.Values[config.Name]; isSet {
			config.Value, config.Source, config.IsDefault = &value, kmsg.ConfigSourceGroupConfig, false
			own := synonym{Name: config.Name, Value: config.Value, Source: config.Source}
			config.ConfigSynonyms = slices.Insert(config.ConfigSynonyms, 0, own)
		}
	}
	return s.defaults, nil
}

// AlterGroupSettings changes the settings of a share group and of its native groups; see adminapi.API. If it fails
// partway, repeating it changes the remaining topics.
func (a *ShareGroups) AlterGroupSettings(
	admin *adminapi.Request, group string, changes []adminapi.SettingChange, replaceAll, validateOnly bool,
) error {
	s, err := a.loadShareSettings(admin, group, rbac.GroupManage, false)
	if err != nil {
		return err
	}
	if !s.caller.MayUse("") {
		s.caller.audit("")
		return codes.Errorf(codes.GroupAuthorizationFailed,
			"the settings of share group %s also apply to the topics that it "+
				"uses later, so they require group.manage on the namespace; ask an administrator for it, or change the "+
				"group of one topic with `felix group create`", group)
	}
	values := make(map[string]string)
	for _, change := range changes {
		if _, isRepeated := values[change.Name]; isRepeated {
			return codes.Errorf(codes.InvalidRequest, "the request names the setting %.100s twice", change.Name)
		}
		if err := s.check(change); err != nil {
			return err
		}
		values[change.Name] = ""
		if change.Op == kmsg.IncrementalAlterConfigOpSet {
			values[change.Name] = *change.Value
		}
	}
	for name := range s.Values {
		if _, isNamed := values[name]; replaceAll && !isNamed {
			values[name] = ""
		}
	}
	if validateOnly || len(values) == 0 {
		return nil
	}
	event := catalog.AuditEvent{Tenant: s.caller.Tenant, Action: "request_group_configure", Object: s.caller.auditObject()}
	event.After, _ = json.Marshal(values) // A map of strings always has an encoding.
	a.Client.Session.Audit(event)
	for _, topic := range s.Topics {
		if err := a.configureNativeGroup(admin, group, topic, values); err != nil {
			return codes.Errorf(shardCallCode(err), "change group %s of topic %s: %v", group, topic, err)
		}
	}
	return s.convert(a.Coordinator.ChangeShareSettings(admin.Ctx, s.caller.Caller, values))
}

// configureNativeGroup applies changed settings to the native group of a topic, if that exists.
func (a *ShareGroups) configureNativeGroup(
	admin *adminapi.Request, group, topic string, values map[string]string,
) error {
	required, part := shareRequirement(rbac.GroupManage), service.GroupSubresource(group)
	stream, err := a.Client.Session.Lookup(required, part, a.Client.TenantBytes, a.Client.NamespaceBytes, []byte(topic))
	if connection.CheckTopicName(topic) != nil || err == nil && (stream == nil || !stream.Config.Durable) {
		return nil // A member may subscribe to any name.
	}
	if err != nil {
		return err
	}
	ctx, cancel := admin.ShardContext()
	defer cancel()
	native := a.Service.Group(stream, group)
	if exists, err := native.IsCreated(ctx); !exists {
		return err
	}
	_, err = native.Configure(ctx, nil, func(config *queuestate.Config) { applyShareSettings(config, values) })
	return err
}

// check returns an error unless the change is valid.
func (s *shareSettings) check(change adminapi.SettingChange) error {
	i := slices.IndexFunc(s.defaults, func(config adminapi.DescribedConfig) bool { return config.Name == change.Name })
	switch {
	case i < 0:
		return codes.Errorf(codes.InvalidConfig,
			"felix has no group setting %.100s; describe the group to list its settings",
			change.Name)
	case change.Op == kmsg.IncrementalAlterConfigOpDelete:
		return nil
	case change.Op != kmsg.IncrementalAlterConfigOpSet:
		return codes.Errorf(codes.InvalidConfig, "the group setting %s is not a list; set or delete it", change.Name)
	case change.Value == nil:
		return codes.Errorf(codes.InvalidRequest, "the value of %s is null; give a value", change.Name)
	}
	value := *change.Value
	invalid := func(format string, args ...any) error {
		return codes.Errorf(codes.InvalidConfig, "invalid group setting %s=%.100s: %s",
			change.Name, value, fmt.Sprintf(format, args...))
	}
	maxima := map[string]int64{
		settingLockDuration:  min(s.limits.MaxVisibility.Milliseconds(), math.MaxInt32),
		settingDeliveryLimit: math.MaxInt16, // the largest delivery count in a response
		settingMaxLocks:      int64(s.limits.MaxInFlight),
	}
	number, err := strconv.ParseInt(value, 10, 32)
	_, _, isOffsetReset := parseOffsetReset(value)
	switch {
	case value == "" || len(value) > maxShareSettingBytes:
		return invalid("use 1 to %d bytes", maxShareSettingBytes)
	case s.defaults[i].ReadOnly && value != *s.defaults[i].Value:
		return invalid("all share groups of felix have the value %s", *s.defaults[i].Value)
	case change.Name == settingOffsetReset && !isOffsetReset:
		return invalid("use earliest, latest, or by_duration: with a duration such as PT1H")
	case maxima[change.Name] > 0 && (err != nil || number < 1 || number > maxima[change.Name]):
		return invalid("use a number from 1 to %d", maxima[change.Name])
	}
	return nil
}
