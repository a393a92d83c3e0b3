package wire

import "felix/wal/record"

// This file defines the messages of FeatureGroupSettings, a felix extension.

// GroupSettings holds the settings of a consumer group. A zero field selects the broker's setting.
type GroupSettings struct {
	OrderByKey        bool
	BlockOnDeadLetter bool
	MaxAttempts       uint16
	RetryDelaysMillis []uint64
	LeaseMillis       uint64
	MaxInFlight       uint32
}

func (s *GroupSettings) encodeOrDecode(f *fieldCodec) {
	f.optionalBoolField("order_by_key", &s.OrderByKey)
	f.optionalBoolField("block_on_dead_letter", &s.BlockOnDeadLetter)
	f.omitZeroUintField("max_attempts", &s.MaxAttempts)
	f.optionalUintArrayField("retry_delays_ms", &s.RetryDelaysMillis)
	f.omitZeroUintField("lease_ms", &s.LeaseMillis)
	f.omitZeroUintField("max_in_flight", &s.MaxInFlight)
}

// GroupConfigure replaces the settings of a consumer group in all shards of a stream, and creates the
// group in the shards that lack it. Any broker serves it. The response is OK.
type GroupConfigure struct {
	Scope
	Group    string
	Settings GroupSettings
	// Starts gives the position of a new group. In the other shards, it starts at the oldest record.
	Starts []GroupStart
}

// GroupStart is the position at which GroupConfigure creates a group in one shard.
type GroupStart struct {
	Shard uint32
	Start record.Start // required; must not be StartDefault
}

func (m *GroupConfigure) MessageType() string { return TypeGroupConfigure }

func (m *GroupConfigure) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.stringField("group", &m.Group)
	f.objectField("settings", m.Settings.encodeOrDecode)
	f.objectArrayField("starts", &m.Starts, len(`{"shard":0,"start":"latest"}`), (*GroupStart).encodeOrDecode)
}

func (s *GroupStart) encodeOrDecode(f *fieldCodec) {
	f.uintField("shard", &s.Shard)
	f.startPositionField("start", &s.Start)
	if s.Start.Kind == record.StartDefault {
		f.fail("start", "is missing")
	}
}

// GroupDetails is the part of a GroupInfo that needs FeatureGroupSettings.
type GroupDetails struct {
	Lag         uint64 // number of records that were never delivered, including KeyBlocked
	Delayed     uint64 // number of records that wait for their delivery time or for a retry
	KeyBlocked  uint64 // number of records that wait for an earlier record of their key
	LostRecords uint64 // number of records that were removed before they were settled; needs FeatureGroupLoss
	// EffectiveLeaseMillis is the group's lease time, or the broker's if the group has none.
	EffectiveLeaseMillis uint64
	Settings             GroupSettings
}

func (d *GroupDetails) encodeOrDecode(f *fieldCodec) {
	f.uintField("lag", &d.Lag)
	f.uintField("delayed", &d.Delayed)
	f.uintField("key_blocked", &d.KeyBlocked)
	f.omitZeroUintField("lost", &d.LostRecords)
	f.uintField("effective_lease_ms", &d.EffectiveLeaseMillis)
	f.objectField("settings", d.Settings.encodeOrDecode)
}

// GroupDeadRead requests a page of the dead letters of a group in one shard, with their records. The
// response is GroupDeadRecords.
type GroupDeadRead struct {
	GroupScope
	From      record.Offset // the lowest offset to return
	RequestID uint64
}

func (m *GroupDeadRead) MessageType() string { return TypeGroupDeadRead }

func (m *GroupDeadRead) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.uintField("from", &m.From)
	f.uintField("request_id", &m.RequestID)
}

// GroupDeadRecords is the response to GroupDeadRead.
type GroupDeadRecords struct {
	Records     []GroupDeadRecord // in ascending offset order
	More        bool              // further dead letters follow the last record
	Incarnation record.Incarnation
	RequestID   uint64
}

// GroupDeadRecord is a dead letter with its record.
type GroupDeadRecord struct {
	StreamRecord
	Attempts           uint16
	Reason             string // "attempts", "consumer" or "too_large"
	DeadLetteredMicros uint64 // Unix microseconds
	Lost               bool   // corruption has destroyed the record; only Offset is set
}

func (m *GroupDeadRecords) MessageType() string { return TypeGroupDeadRecords }

func (m *GroupDeadRecords) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("records", &m.Records,
		len(`{"offset":0,"payload":"","timestamp_micros":0}`), (*GroupDeadRecord).encodeOrDecode)
	f.optionalBoolField("more", &m.More)
	f.omitZeroUintField("incarnation", &m.Incarnation)
	f.uintField("request_id", &m.RequestID)
}

func (r *GroupDeadRecord) encodeOrDecode(f *fieldCodec) {
	r.StreamRecord.encodeOrDecode(f)
	f.omitZeroUintField("attempts", &r.Attempts)
	f.optionalStringField("reason", &r.Reason)
	f.omitZeroUintField("dead_lettered_micros", &r.DeadLetteredMicros)
	f.optionalBoolField("lost", &r.Lost)
}
