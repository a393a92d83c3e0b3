package wire

import (
	"fmt"
	"unicode/utf8"

	"felix/wal/record"
)

// Message is one JSON message. The types of this package that implement it are pointers to the structs in messages_*.go, and *Unknown.
type Message interface {
	// MessageType returns the field "type".
	MessageType() string
	// fields lists the other fields in the order in which they are written.
	fields(f *fieldCodec)
}

// The types of messages that this package reads.
const (
	TypeAuth                 = "auth"
	TypeAuthOK               = "auth_ok"
	TypeOK                   = "ok"
	TypeError                = "error"
	TypeUnsupported          = "unsupported"
	TypeExtension            = "extension"
	TypeTopology             = "topology"
	TypeTopologyView         = "topology_view"
	TypePublish              = "publish"
	TypePublishBatch         = "publish_batch"
	TypePublishWidth         = "publish_width"
	TypePublishIdempotent    = "publish_idempotent"
	TypePublishOK            = "publish_ok"
	TypePublishError         = "publish_error"
	TypePublishRefused       = "publish_refused"
	TypeProducerInit         = "producer_init"
	TypeProducerInitOK       = "producer_init_ok"
	TypeSubscribe            = "subscribe"
	TypeSubscribed           = "subscribed"
	TypeSubscribeCursorError = "subscribe_cursor_error"
	TypeEventStreamHello     = "event_stream_hello"
	TypeEvent                = "event"
	TypeEventBatch           = "event_batch"
	TypeSubscriptionLagged   = "subscription_lagged"
	TypeShardMoved           = "shard_moved"
	TypeStreamDeleted        = "stream_deleted"
	TypeStreamShards         = "stream_shards"
	TypeStreamShardsView     = "stream_shards_view"
	TypeShardOwners          = "shard_owners"
	TypeShardOwnersView      = "shard_owners_view"
	TypeNotLeader            = "not_leader"
	TypeStreamRead           = "stream_read"
	TypeStreamRecords        = "stream_records"
	TypeOffsetForTime        = "offset_for_time"
	TypeOffsetValue          = "offset_value"

	TypeShardInspect          = "shard_inspect"
	TypeShardInspectInfo      = "shard_inspect_info"
	TypeSubscriptionsList     = "subscriptions_list"
	TypeSubscriptionsListInfo = "subscriptions_list_info"

	TypeGoodbye           = "goodbye"
	TypeDeliver           = "deliver"
	TypeSubscriptionEnded = "subscription_ended"

	TypeStreamCreate = "stream_create"
	TypeStreamDelete = "stream_delete"

	TypeCachePut             = "cache_put"
	TypeCacheOK              = "cache_ok"
	TypeCacheGet             = "cache_get"
	TypeCacheDelete          = "cache_delete"
	TypeCacheValue           = "cache_value"
	TypeCachePutIf           = "cache_put_if"
	TypeCacheDeleteIf        = "cache_delete_if"
	TypeCacheConditionResult = "cache_condition_result"
	TypeCounterAdd           = "counter_add"
	TypeCounterGet           = "counter_get"
	TypeCounterValue         = "counter_value"
	TypeCacheShards          = "cache_shards"
	TypeCacheShardsView      = "cache_shards_view"
	TypeCacheWatch           = "cache_watch"
	TypeCacheWatchStarted    = "cache_watch_started"
	TypeCacheEvent           = "cache_event"
	TypeCacheWatchLagged     = "cache_watch_lagged"

	TypePublishIf  = "publish_if"
	TypeCommit     = "commit"
	TypeCommitOK   = "commit_ok"
	TypeStateGet   = "state_get"
	TypeStateValue = "state_value"

	TypeGroupPoll           = "group_poll"
	TypeGroupRecords        = "group_records"
	TypeGroupAck            = "group_ack"
	TypeGroupNack           = "group_nack"
	TypeGroupDeadLetter     = "group_dead_letter"
	TypeGroupDiscard        = "group_discard"
	TypeGroupRedrive        = "group_redrive"
	TypeGroupExtend         = "group_extend"
	TypeGroupExtended       = "group_extended"
	TypeGroupDeadLetters    = "group_dead_letters"
	TypeGroupDeadLetterList = "group_dead_letter_list"
	TypeGroupSeek           = "group_seek"
	TypeGroupPosition       = "group_position"
	TypeGroupDescribe       = "group_describe"
	TypeGroupInfo           = "group_info"
	TypeGroupDelete         = "group_delete"
	TypeGroupDeleted        = "group_deleted"
	TypeGroupConsume        = "group_consume"
)

// Scope names a stream.
type Scope struct {
	TenantID, Namespace, Stream string
	// Incarnation, unless it is 0, is the incarnation that the offsets in the request belong to. It
	// needs FeatureIncarnations.
	Incarnation record.Incarnation
}

// Path returns tenant/namespace/stream, for logs and errors. (It is not String, which the messages that embed a Scope would inherit.)
func (s Scope) Path() string { return s.TenantID + "/" + s.Namespace + "/" + s.Stream }

func (s *Scope) fields(f *fieldCodec) {
	f.str("tenant_id", &s.TenantID)
	f.str("namespace", &s.Namespace)
	f.str("stream", &s.Stream)
	optNonzero(f, "incarnation", &s.Incarnation)
}

// Unknown is a message of a type that has no struct here. It carries enough to answer `unsupported`.
type Unknown struct {
	Type         string
	RequestID    uint64
	HasRequestID bool // false too when request_id is not a number from 0 to 2^64-1
}

func (m *Unknown) MessageType() string { return m.Type }

func (m *Unknown) fields(f *fieldCodec) { f.lenientRequestID(&m.RequestID, &m.HasRequestID) }

// Unsupported returns the answer for a peer that offered FeatureUnsupported.
func (m *Unknown) Unsupported() *Unsupported {
	return &Unsupported{RequestType: m.Type, RequestID: m.RequestID, HasRequestID: m.HasRequestID}
}

// A MessageError is a JSON message that cannot be read. It wraps ErrMalformed. Type and RequestID are there as far as they could be read,
// so that the refusal can name the request.
type MessageError struct {
	Type         string // empty when the body is not an object with a type
	RequestID    uint64
	HasRequestID bool
	Problem      string // one sentence without the type
}

func (e *MessageError) Error() string {
	if e.Type == "" {
		return "wire: malformed message: " + e.Problem
	}
	return fmt.Sprintf("wire: malformed message %q: %s", truncateForError(e.Type), e.Problem)
}

// Unwrap returns ErrMalformed.
func (e *MessageError) Unwrap() error { return ErrMalformed }

// messageConstructors makes an empty message of each type that has a struct.
var messageConstructors = indexByType(
	newOf[Auth], newOf[AuthOK], newOf[OK], newOf[Error], newOf[Unsupported], newOf[Extension], newOf[Topology],
	newOf[TopologyView], newOf[PublishMessage], newOf[PublishBatch], newOf[PublishWidth],
	newOf[PublishIdempotent], newOf[PublishOK], newOf[PublishError], newOf[PublishRefused], newOf[ProducerInit],
	newOf[ProducerInitOK], newOf[Subscribe], newOf[Subscribed], newOf[SubscribeCursorError],
	newOf[EventStreamHello], newOf[Event], newOf[EventBatch], newOf[SubscriptionLagged], newOf[ShardMoved],
	newOf[StreamDeleted], newOf[StreamShards], newOf[StreamShardsView], newOf[ShardOwners],
	newOf[ShardOwnersView], newOf[NotLeader], newOf[StreamRead], newOf[StreamRecords], newOf[OffsetForTime],
	newOf[OffsetValue], newOf[ShardInspect], newOf[ShardInspectInfo], newOf[SubscriptionsList],
	newOf[SubscriptionsListInfo], newOf[Goodbye], newOf[Deliver], newOf[SubscriptionEnded],
	newOf[StreamCreate], newOf[StreamDelete],
	newOf[CachePut], newOf[CacheOK], newOf[CacheGet], newOf[CacheDelete], newOf[CacheValue], newOf[CachePutIf],
	newOf[CacheDeleteIf], newOf[CacheConditionResult], newOf[CounterAdd], newOf[CounterGet], newOf[CounterValue],
	newOf[CacheShards], newOf[CacheShardsView], newOf[CacheWatch], newOf[CacheWatchStarted], newOf[CacheEvent],
	newOf[CacheWatchLagged], newOf[PublishIf], newOf[Commit], newOf[CommitOK], newOf[StateGet], newOf[StateValue],
	newOf[GroupPoll], newOf[GroupRecords], newGroupSettle(TypeGroupAck), newGroupSettle(TypeGroupNack),
	newGroupSettle(TypeGroupDeadLetter), newGroupSettle(TypeGroupDiscard), newGroupSettle(TypeGroupRedrive), newOf[GroupExtend],
	newOf[GroupExtended], newGroupRequest(TypeGroupDeadLetters), newOf[GroupDeadLetterList], newOf[GroupSeek],
	newOf[GroupPosition], newGroupRequest(TypeGroupDescribe), newOf[GroupInfo], newGroupRequest(TypeGroupDelete), newOf[GroupDeleted],
	newOf[GroupConsume],
)

func indexByType(constructors ...func() Message) map[string]func() Message {
	m := make(map[string]func() Message, len(constructors))
	for _, newMessage := range constructors {
		m[newMessage().MessageType()] = newMessage
	}
	return m
}

func newOf[T any, P interface {
	*T
	Message
}]() Message {
	return P(new(T))
}

// ParseMessage reads the payload of a frame with flags 0. A type without a struct here gives *Unknown. Any error is a *MessageError. The
// message keeps nothing of body.
func ParseMessage(body []byte) (Message, error) {
	m, _, err := ParseMessageWithID(body)
	return m, err
}

// ParseMessageWithID is ParseMessage for a stream with many requests. It returns the request id besides, 0 when there is none.
func ParseMessageWithID(body []byte) (m Message, requestID uint64, err error) {
	if !utf8.Valid(body) {
		return nil, 0, &MessageError{Problem: "it is not UTF-8"}
	}
	f := fieldCodec{in: objectIndexPool.Get().(*objectIndex)}
	defer f.in.release()
	if problem := f.in.parse(body); problem != "" {
		return nil, 0, &MessageError{Problem: problem}
	}
	messageType := f.readType()
	if f.problem != "" {
		return nil, 0, &MessageError{Problem: f.problem}
	}
	m = &Unknown{Type: messageType}
	if newMessage := messageConstructors[messageType]; newMessage != nil {
		m = newMessage()
	}
	m.fields(&f)
	problem := f.problem
	f.problem = ""
	var hasID bool
	f.lenientRequestID(&requestID, &hasID)
	if problem != "" {
		return nil, requestID, &MessageError{Type: messageType, Problem: problem, RequestID: requestID, HasRequestID: hasID}
	}
	return m, requestID, nil
}

// AppendMessage appends the frame for m, header included, to dst. Fields stand in the order of the published encoders. Strings that are
// not UTF-8 are written with U+FFFD in place of what is wrong. Of Unknown, type and request id are written.
// Use AppendRequest for messages with strings that an application chose.
func AppendMessage(dst []byte, m Message) []byte {
	var f fieldCodec
	return f.appendMessage(dst, m)
}

// AppendRequest is like AppendMessage, but returns dst unchanged and an error if a string in m is
// not valid UTF-8. JSON cannot carry such a string, and replacing the invalid bytes would make
// distinct keys collide.
func AppendRequest(dst []byte, m Message) ([]byte, error) {
	f := fieldCodec{requireUTF8: true}
	out := f.appendMessage(dst, m)
	if f.problem != "" {
		return dst, fmt.Errorf("%s; encode binary data as hex or base64", f.problem)
	}
	return out, nil
}

func (f *fieldCodec) appendMessage(dst []byte, m Message) []byte {
	start := len(dst)
	dst = AppendHeader(dst, Header{})
	f.out = append(dst, `{"type":`...)
	f.out = appendJSONString(f.out, m.MessageType())
	m.fields(f)
	f.out = append(f.out, '}')
	PutHeader(f.out[start:], Header{Length: frameLength(len(f.out) - start)})
	return f.out
}
