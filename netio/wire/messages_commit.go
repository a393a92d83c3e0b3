package wire

import "felix/wal/record"

// PublishIf publishes a batch if its first record gets the expected offset. It is answered with PublishOK.
type PublishIf struct {
	Scope
	Count          uint32
	Records        []byte // Count records as `(u32 len, payload)*`, as in Publish; AllRecords
	Key            []byte
	HasKey         bool // an empty key is a key
	Shard          uint32
	HasShard       bool // the shard beats the key
	ExpectedOffset record.Offset
	RequestID      uint64
	HasAttributes  bool // every record begins with its attributes (record.Split); needs FeatureAttributes
	IdempotencyKey
}

func (m *PublishIf) MessageType() string { return TypePublishIf }

func (m *PublishIf) fields(f *fieldCodec) {
	m.Scope.fields(f)
	f.records("payloads", &m.Count, &m.Records)
	f.optBytes("key", &m.Key, &m.HasKey)
	optNum(f, "shard", &m.Shard, &m.HasShard)
	num(f, "expected_offset", &m.ExpectedOffset)
	num(f, "request_id", &m.RequestID)
	f.optBool("attributed", &m.HasAttributes)
	m.IdempotencyKey.fields(f)
}

// Commit publishes one event and changes keyed state of its shard, both or neither.
type Commit struct {
	Scope
	EntityKey         []byte // picks the shard as the key of a publish does
	Event             []byte
	Changes           []StateChange
	RequestID         uint64
	ExpectedOffset    record.Offset // that the event must get
	HasExpectedOffset bool
	Shard             uint32
	HasShard          bool // the shard beats the key
	IdempotencyKey
}

// StateChange is one entry of a Commit.
type StateChange struct {
	Key    string
	Value  []byte
	Delete bool // the key; Value does not count
}

func (m *Commit) MessageType() string { return TypeCommit }

func (m *Commit) fields(f *fieldCodec) {
	m.Scope.fields(f)
	f.bytes("entity_key", &m.EntityKey)
	f.bytes("event", &m.Event)
	objectList(f, "changes", &m.Changes, len(`{"op":"delete","key":""}`), (*StateChange).fields)
	num(f, "request_id", &m.RequestID)
	optNum(f, "expected_offset", &m.ExpectedOffset, &m.HasExpectedOffset)
	optNum(f, "shard", &m.Shard, &m.HasShard)
	m.IdempotencyKey.fields(f)
}

func (c *StateChange) fields(f *fieldCodec) {
	op := "put"
	if c.Delete {
		op = "delete"
	}
	f.str("op", &op)
	if c.Delete = op == "delete"; !c.Delete && op != "put" {
		f.fail("op", `must be "put" or "delete"`)
	}
	f.str("key", &c.Key)
	if !c.Delete {
		f.bytes("value", &c.Value)
	}
}

// CommitOK answers Commit.
type CommitOK struct {
	RequestID uint64
	Offset    record.Offset // of the event, and the version of every key that was written
	Shard     uint32        // of the event; needs FeatureExactResults
	HasShard  bool
}

func (m *CommitOK) MessageType() string { return TypeCommitOK }

func (m *CommitOK) fields(f *fieldCodec) {
	num(f, "request_id", &m.RequestID)
	num(f, "offset", &m.Offset)
	optNum(f, "shard", &m.Shard, &m.HasShard)
}

// StateGet asks for a value that commits wrote.
type StateGet struct {
	Scope
	EntityKey []byte // picks the shard as that of the commits did
	Key       string
	RequestID uint64
	Shard     uint32
	HasShard  bool // the shard beats the key
}

func (m *StateGet) MessageType() string { return TypeStateGet }

func (m *StateGet) fields(f *fieldCodec) {
	m.Scope.fields(f)
	f.bytes("entity_key", &m.EntityKey)
	f.str("key", &m.Key)
	num(f, "request_id", &m.RequestID)
	optNum(f, "shard", &m.Shard, &m.HasShard)
}

// StateValue answers StateGet.
type StateValue struct {
	Value      []byte
	HasValue   bool          // false: there is none
	Version    record.Offset // of the commit that wrote it
	HasVersion bool
	AsOf       record.Offset // of the last commit that the answer reflects
	HasAsOf    bool          // false: there was none
	RequestID  uint64
}

func (m *StateValue) MessageType() string { return TypeStateValue }

func (m *StateValue) fields(f *fieldCodec) {
	f.optBytes("value", &m.Value, &m.HasValue)
	f.writeNullIfAbsent("value", m.HasValue)
	optNum(f, "version", &m.Version, &m.HasVersion)
	optNum(f, "as_of", &m.AsOf, &m.HasAsOf)
	num(f, "request_id", &m.RequestID)
}
