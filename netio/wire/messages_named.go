package wire

import "felix/wal/record"

// NamedRequest changes the stored position of a named subscription in one shard. Type selects the
// operation: TypeNamedOpen, TypeNamedCommit, TypeNamedReset or TypeNamedDelete. The response is
// NamedPosition.
type NamedRequest struct {
	Type string
	Scope
	Shard uint32
	Name  string
	// Subscriber is a random ID of at least MinSubscriberID, for TypeNamedOpen and TypeNamedCommit. Only
	// the subscriber that has opened a position last may commit it.
	Subscriber uint32
	// Start is the position of a new name for TypeNamedOpen, and the new position for TypeNamedReset.
	Start record.Start
	// Offset is the offset of the first unfinished record, for TypeNamedCommit.
	Offset record.Offset
	// Create lets TypeNamedCommit create a missing position, in a shard that was added to the stream.
	Create    bool
	RequestID uint64
}

// MinSubscriberID is the lowest valid NamedRequest.Subscriber.
const MinSubscriberID = 2

// newNamedRequest returns a constructor for NamedRequest messages of the given type.
func newNamedRequest(messageType string) func() Message {
	return func() Message { return &NamedRequest{Type: messageType} }
}

func (m *NamedRequest) MessageType() string { return m.Type }

func (m *NamedRequest) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("shard", &m.Shard)
	f.stringField("name", &m.Name)
	if m.Type == TypeNamedOpen || m.Type == TypeNamedCommit {
		f.uintField("subscriber", &m.Subscriber)
	}
	switch m.Type {
	case TypeNamedOpen, TypeNamedReset:
		f.startPositionField("start", &m.Start)
		if m.Start.Kind == record.StartDefault {
			f.fail("start", "is missing")
		}
	case TypeNamedCommit:
		f.uintField("offset", &m.Offset)
		f.optionalBoolField("create", &m.Create)
	}
	f.uintField("request_id", &m.RequestID)
}

// NamedPosition is the response to NamedRequest.
type NamedPosition struct {
	Offset      record.Offset // the stored position; retention may have deleted the record
	Changed     bool          // the request has created, moved or deleted the position
	Incarnation record.Incarnation
	RequestID   uint64
}

func (m *NamedPosition) MessageType() string { return TypeNamedPosition }

func (m *NamedPosition) encodeOrDecode(f *fieldCodec) {
	f.uintField("offset", &m.Offset)
	f.boolField("changed", &m.Changed)
	f.uintField("incarnation", &m.Incarnation)
	f.uintField("request_id", &m.RequestID)
}

// NamedList requests a page of a stream's named subscriptions. The response is NamedPage.
type NamedList struct {
	Scope
	Cursor string // NamedPage.NextCursor of the previous page; empty for the first page
}

func (m *NamedList) MessageType() string { return TypeNamedList }

func (m *NamedList) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.optionalStringField("cursor", &m.Cursor)
}

// NamedPage is the response to NamedList.
type NamedPage struct {
	Subscriptions []NamedSubscription // sorted by name
	NextCursor    string              // empty on the last page
}

// NamedSubscription describes a named subscription in a NamedPage.
type NamedSubscription struct {
	Name        string
	Lag         uint64          // retained records at or after the positions
	LostRecords uint64          // records that were deleted before they were committed
	Positions   []record.Offset // in shard order
}

func (m *NamedPage) MessageType() string { return TypeNamedPage }

func (m *NamedPage) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("subscriptions", &m.Subscriptions, len(`{"name":"","lag":0,"lost":0,"positions":[]}`),
		(*NamedSubscription).encodeOrDecode)
	f.optionalStringField("next_cursor", &m.NextCursor)
}

func (s *NamedSubscription) encodeOrDecode(f *fieldCodec) {
	f.stringField("name", &s.Name)
	f.uintField("lag", &s.Lag)
	f.uintField("lost", &s.LostRecords)
	f.uintArrayField("positions", &s.Positions)
}
