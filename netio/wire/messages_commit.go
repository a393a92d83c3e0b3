package wire

import "felix/wal/record"

// PublishIf publishes a batch only if the shard's next offset equals ExpectedOffset. The response
// is PublishOK on success and PublishRefused on a mismatch.
type PublishIf struct {
	Scope
	Count          uint32
	Records        []byte // Count length-prefixed records; iterate with record.All
	Key            []byte
	HasKey         bool // distinguishes an empty key from no key
	Shard          uint32
	HasShard       bool // if set, Shard overrides routing by key
	ExpectedOffset record.Offset
	RequestID      uint64
	// HasAttributes is set if every record starts with its key and headers (see record.SplitAttributes). It
	// needs FeatureRecordAttributes.
	HasAttributes bool
	IdempotencyKey
}

func (m *PublishIf) MessageType() string { return TypePublishIf }

func (m *PublishIf) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.recordArrayField("payloads", &m.Count, &m.Records)
	f.optionalBase64Field("key", &m.Key, &m.HasKey)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.uintField("expected_offset", &m.ExpectedOffset)
	f.uintField("request_id", &m.RequestID)
	f.optionalBoolField("attributed", &m.HasAttributes)
	m.IdempotencyKey.encodeOrDecode(f)
}

// Commit atomically publishes an event and updates the key-value state of the event's shard.
type Commit struct {
	Scope
	EntityKey         []byte // selects the shard, like the routing key of a publish
	Event             []byte
	Changes           []StateChange
	RequestID         uint64
	ExpectedOffset    record.Offset // if present, commit only if the event would get this offset
	HasExpectedOffset bool
	Shard             uint32
	HasShard          bool // if set, Shard overrides routing by EntityKey
	IdempotencyKey
}

// StateChange sets or deletes a state key as part of a Commit.
type StateChange struct {
	Key    string
	Value  []byte
	Delete bool // delete the key and ignore Value
}

func (m *Commit) MessageType() string { return TypeCommit }

func (m *Commit) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.base64Field("entity_key", &m.EntityKey)
	f.base64Field("event", &m.Event)
	f.objectArrayField("changes", &m.Changes, len(`{"op":"delete","key":""}`), (*StateChange).encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
	f.optionalUintField("expected_offset", &m.ExpectedOffset, &m.HasExpectedOffset)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	m.IdempotencyKey.encodeOrDecode(f)
}

func (c *StateChange) encodeOrDecode(f *fieldCodec) {
	op := "put"
	if c.Delete {
		op = "delete"
	}
	f.stringField("op", &op)
	c.Delete = op == "delete"
	if !c.Delete && op != "put" {
		f.fail("op", `must be "put" or "delete"`)
	}
	f.stringField("key", &c.Key)
	if !c.Delete {
		f.base64Field("value", &c.Value)
	}
}

// CommitOK is the success response to Commit.
type CommitOK struct {
	RequestID uint64
	Offset    record.Offset // offset of the event, which is also the version of every key written
	Shard     uint32        // shard of the event; needs FeatureExactResults
	HasShard  bool
}

func (m *CommitOK) MessageType() string { return TypeCommitOK }

func (m *CommitOK) encodeOrDecode(f *fieldCodec) {
	f.uintField("request_id", &m.RequestID)
	f.uintField("offset", &m.Offset)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
}

// StateGet requests the value of a state key written by Commit.
type StateGet struct {
	Scope
	EntityKey []byte // selects the shard, like Commit.EntityKey
	Key       string
	RequestID uint64
	Shard     uint32
	HasShard  bool // if set, Shard overrides routing by EntityKey
}

func (m *StateGet) MessageType() string { return TypeStateGet }

func (m *StateGet) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.base64Field("entity_key", &m.EntityKey)
	f.stringField("key", &m.Key)
	f.uintField("request_id", &m.RequestID)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
}

// StateValue is the response to StateGet.
type StateValue struct {
	Value      []byte
	HasValue   bool          // false if the key has no value
	Version    record.Offset // offset of the commit that wrote the value
	HasVersion bool
	AsOf       record.Offset // offset of the last commit that the response reflects
	HasAsOf    bool          // false if there has been no commit
	RequestID  uint64
}

func (m *StateValue) MessageType() string { return TypeStateValue }

func (m *StateValue) encodeOrDecode(f *fieldCodec) {
	f.optionalBase64Field("value", &m.Value, &m.HasValue)
	f.writeNullIfAbsent("value", m.HasValue)
	f.optionalUintField("version", &m.Version, &m.HasVersion)
	f.optionalUintField("as_of", &m.AsOf, &m.HasAsOf)
	f.uintField("request_id", &m.RequestID)
}
