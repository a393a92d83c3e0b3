package wire

import (
	"fmt"
	"unicode/utf8"

	"felix/wal/record"
)

// Message is a JSON message, the payload of a frame without flags. It is implemented by pointers to
// the message structs of this package, including *Unknown.
type Message interface {
	// MessageType returns the value of the message's "type" field.
	MessageType() string
	// fields encodes or decodes every field except "type", in wire order.
	fields(f *fieldCodec)
}

// The values of the "type" field of a JSON message.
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

// Scope identifies a stream by tenant, namespace and name.
type Scope struct {
	TenantID, Namespace, Stream string
	// Incarnation, if nonzero, is the incarnation of the stream to which the request's offsets
	// belong. It requires FeatureIncarnations.
	Incarnation record.Incarnation
}

// Path returns "tenant/namespace/stream", for logs and errors. It is not called String because the
// messages that embed a Scope would inherit that method.
func (s Scope) Path() string { return s.TenantID + "/" + s.Namespace + "/" + s.Stream }

func (s *Scope) fields(f *fieldCodec) {
	f.str("tenant_id", &s.TenantID)
	f.str("namespace", &s.Namespace)
	f.str("stream", &s.Stream)
	optNonzero(f, "incarnation", &s.Incarnation)
}

// Unknown is a message whose type this package does not recognize. It keeps the fields needed for
// an Unsupported response.
type Unknown struct {
	Type         string
	RequestID    uint64
	HasRequestID bool // false if request_id is absent or is not an unsigned 64-bit integer
}

func (m *Unknown) MessageType() string { return m.Type }

func (m *Unknown) fields(f *fieldCodec) { f.lenientRequestID(&m.RequestID, &m.HasRequestID) }

// Unsupported returns the response to m for a peer that offered FeatureUnsupported.
func (m *Unknown) Unsupported() *Unsupported {
	return &Unsupported{RequestType: m.Type, RequestID: m.RequestID, HasRequestID: m.HasRequestID}
}

// A MessageError reports a malformed JSON message. It wraps ErrMalformed. Type and RequestID are
// set if they could be decoded, so that the error response can identify the request.
type MessageError struct {
	Type         string // empty when the body is not an object with a type
	RequestID    uint64
	HasRequestID bool
	Problem      string // description of the error, without the message type
}

func (e *MessageError) Error() string {
	if e.Type == "" {
		return "wire: malformed message: " + e.Problem
	}
	return fmt.Sprintf("wire: malformed message %q: %s", truncateForError(e.Type), e.Problem)
}

// Unwrap returns ErrMalformed.
func (e *MessageError) Unwrap() error { return ErrMalformed }

// messageConstructors maps each known message type to a function that returns an empty message of
// that type.
var messageConstructors = indexByType(
	newOf[Auth], newOf[AuthOK], newOf[OK], newOf[Error], newOf[Unsupported], newOf[Extension],
	newOf[Topology], newOf[TopologyView], newOf[NotLeader], newOf[Goodbye],

	newOf[PublishMessage], newOf[PublishBatch], newOf[PublishWidth], newOf[PublishIdempotent],
	newOf[PublishOK], newOf[PublishError], newOf[PublishRefused],
	newOf[ProducerInit], newOf[ProducerInitOK],

	newOf[Subscribe], newOf[Subscribed], newOf[SubscribeCursorError], newOf[EventStreamHello],
	newOf[Event], newOf[EventBatch], newOf[SubscriptionLagged], newOf[ShardMoved],
	newOf[StreamDeleted], newOf[Deliver], newOf[SubscriptionEnded],

	newOf[StreamCreate], newOf[StreamDelete], newOf[StreamShards], newOf[StreamShardsView],
	newOf[ShardOwners], newOf[ShardOwnersView],
	newOf[StreamRead], newOf[StreamRecords], newOf[OffsetForTime], newOf[OffsetValue],
	newOf[ShardInspect], newOf[ShardInspectInfo], newOf[SubscriptionsList], newOf[SubscriptionsListInfo],

	newOf[CachePut], newOf[CacheOK], newOf[CacheGet], newOf[CacheDelete], newOf[CacheValue],
	newOf[CachePutIf], newOf[CacheDeleteIf], newOf[CacheConditionResult],
	newOf[CounterAdd], newOf[CounterGet], newOf[CounterValue],
	newOf[CacheShards], newOf[CacheShardsView],
	newOf[CacheWatch], newOf[CacheWatchStarted], newOf[CacheEvent], newOf[CacheWatchLagged],

	newOf[PublishIf], newOf[Commit], newOf[CommitOK], newOf[StateGet], newOf[StateValue],

	newOf[GroupPoll], newOf[GroupRecords], newOf[GroupExtend], newOf[GroupExtended],
	newGroupSettle(TypeGroupAck), newGroupSettle(TypeGroupNack), newGroupSettle(TypeGroupDeadLetter),
	newGroupSettle(TypeGroupDiscard), newGroupSettle(TypeGroupRedrive),
	newGroupRequest(TypeGroupDeadLetters), newOf[GroupDeadLetterList],
	newGroupRequest(TypeGroupDescribe), newOf[GroupInfo],
	newGroupRequest(TypeGroupDelete), newOf[GroupDeleted],
	newOf[GroupSeek], newOf[GroupPosition], newOf[GroupConsume],
)

// indexByType returns a map from message type to the constructor of that type.
func indexByType(constructors ...func() Message) map[string]func() Message {
	m := make(map[string]func() Message, len(constructors))
	for _, newMessage := range constructors {
		m[newMessage().MessageType()] = newMessage
	}
	return m
}

// newOf returns a pointer to a new zero T as a Message.
func newOf[T any, P interface {
	*T
	Message
}]() Message {
	return P(new(T))
}

// ParseMessage decodes the JSON payload of a frame without flags. It returns *Unknown for an
// unrecognized message type. Every error is a *MessageError. The message does not alias body.
func ParseMessage(body []byte) (Message, error) {
	m, _, err := ParseMessageWithID(body)
	return m, err
}

// ParseMessageWithID is like ParseMessage, but also returns the message's request ID, or 0 if it
// has none. It is useful on streams that multiplex requests.
func ParseMessageWithID(body []byte) (m Message, requestID uint64, err error) {
	if !utf8.Valid(body) {
		return nil, 0, &MessageError{Problem: "body is not valid UTF-8"}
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

// AppendMessage appends m to dst as a complete frame, with the fields in the same order as the
// published clients write them. Invalid UTF-8 in strings is replaced with U+FFFD, so use
// AppendRequest for messages that contain application-supplied strings. For an *Unknown, only the
// type and request ID are written.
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

// appendMessage encodes m and appends it to dst as a complete frame.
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
