package wire

import (
	"fmt"
	"maps"
	"slices"
	"unicode/utf8"

	"felix/wal/record"
)

// Message is a JSON message, the payload of a frame without flags. It is implemented by pointers to
// the message structs of this package, including *Unknown.
type Message interface {
	// MessageType returns the value of the message's "type" field.
	MessageType() string
	// encodeOrDecode encodes or decodes every field except "type", in wire order.
	encodeOrDecode(f *fieldCodec)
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
	TypeStreamGrow   = "stream_grow"
	TypeStreamDelete = "stream_delete"

	TypeStreamList     = "stream_list"
	TypeStreamPage     = "stream_page"
	TypeStreamListWait = "stream_list_wait"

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
	TypeCounterDelete        = "counter_delete"
	TypeCounterList          = "counter_list"
	TypeCounterPage          = "counter_page"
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

	TypeTransact       = "transact"
	TypeTransactResult = "transact_result"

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
	TypeGroupConfigure      = "group_configure"
	TypeGroupDeadRead       = "group_dead_read"
	TypeGroupDeadRecords    = "group_dead_records"
	TypeGroupConsume        = "group_consume"

	TypeNamedOpen     = "named_open"
	TypeNamedCommit   = "named_commit"
	TypeNamedReset    = "named_reset"
	TypeNamedDelete   = "named_delete"
	TypeNamedPosition = "named_position"
	TypeNamedList     = "named_list"
	TypeNamedPage     = "named_page"
)

// Scope identifies a stream by tenant, namespace and name.
type Scope struct {
	TenantID, Namespace, Stream string
	// Incarnation, if nonzero, is the incarnation of the stream to which the request's offsets
	// belong. It requires FeatureIncarnations.
	Incarnation record.Incarnation
}

func (s *Scope) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &s.TenantID)
	f.stringField("namespace", &s.Namespace)
	f.stringField("stream", &s.Stream)
	f.omitZeroUintField("incarnation", &s.Incarnation)
}

// Unknown is a message whose type this package does not recognize. It keeps the fields needed for
// an Unsupported response.
type Unknown struct {
	Type         string
	RequestID    uint64
	HasRequestID bool // false if request_id is absent or is not an unsigned 64-bit integer
}

func (m *Unknown) MessageType() string { return m.Type }

func (m *Unknown) encodeOrDecode(f *fieldCodec) {
	f.lenientRequestIDField(&m.RequestID, &m.HasRequestID)
}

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
	newMessageOf[Auth], newMessageOf[AuthOK], newMessageOf[OK], newMessageOf[Error],
	newMessageOf[Unsupported], newMessageOf[Extension],
	newMessageOf[Topology], newMessageOf[TopologyView], newMessageOf[NotLeader], newMessageOf[Goodbye],

	newMessageOf[PublishMessage], newMessageOf[PublishBatch], newMessageOf[PublishWidth], newMessageOf[PublishIdempotent],
	newMessageOf[PublishOK], newMessageOf[PublishError], newMessageOf[PublishRefused],
	newMessageOf[ProducerInit], newMessageOf[ProducerInitOK],

	newMessageOf[Subscribe], newMessageOf[Subscribed], newMessageOf[SubscribeCursorError], newMessageOf[EventStreamHello],
	newMessageOf[Event], newMessageOf[EventBatch], newMessageOf[SubscriptionLagged], newMessageOf[ShardMoved],
	newMessageOf[StreamDeleted], newMessageOf[Deliver], newMessageOf[SubscriptionEnded],

	newMessageOf[StreamCreate], newMessageOf[StreamDelete], newMessageOf[StreamShards], newMessageOf[StreamShardsView],
	newMessageOf[StreamGrow], newMessageOf[ShardOwners], newMessageOf[ShardOwnersView],
	newMessageOf[StreamList], newMessageOf[StreamPage], newMessageOf[StreamListWait],
	newMessageOf[StreamRead], newMessageOf[StreamRecords], newMessageOf[OffsetForTime], newMessageOf[OffsetValue],
	newMessageOf[ShardInspect], newMessageOf[ShardInspectInfo], newMessageOf[SubscriptionsList],
	newMessageOf[SubscriptionsListInfo],

	newMessageOf[CachePut], newMessageOf[CacheOK], newMessageOf[CacheGet], newMessageOf[CacheDelete], newMessageOf[CacheValue],
	newMessageOf[CachePutIf], newMessageOf[CacheDeleteIf], newMessageOf[CacheConditionResult],
	newMessageOf[CounterAdd], newMessageOf[CounterGet], newMessageOf[CounterValue],
	newMessageOf[CounterDelete], newMessageOf[CounterList], newMessageOf[CounterPage],
	newMessageOf[CacheShards], newMessageOf[CacheShardsView],
	newMessageOf[CacheWatch], newMessageOf[CacheWatchStarted], newMessageOf[CacheEvent], newMessageOf[CacheWatchLagged],

	newMessageOf[PublishIf], newMessageOf[Commit], newMessageOf[CommitOK], newMessageOf[StateGet], newMessageOf[StateValue],
	newMessageOf[Transact], newMessageOf[TransactResult],

	newNamedRequest(TypeNamedOpen), newNamedRequest(TypeNamedCommit), newNamedRequest(TypeNamedReset),
	newNamedRequest(TypeNamedDelete), newMessageOf[NamedPosition], newMessageOf[NamedList], newMessageOf[NamedPage],

	newMessageOf[GroupPoll], newMessageOf[GroupRecords], newMessageOf[GroupExtend], newMessageOf[GroupExtended],
	newGroupSettle(TypeGroupAck), newGroupSettle(TypeGroupNack), newGroupSettle(TypeGroupDeadLetter),
	newGroupSettle(TypeGroupDiscard), newGroupSettle(TypeGroupRedrive),
	newGroupRequest(TypeGroupDeadLetters), newMessageOf[GroupDeadLetterList],
	newGroupRequest(TypeGroupDescribe), newMessageOf[GroupInfo],
	newMessageOf[GroupConfigure], newMessageOf[GroupDeadRead], newMessageOf[GroupDeadRecords],
	newGroupRequest(TypeGroupDelete), newMessageOf[GroupDeleted],
	newMessageOf[GroupSeek], newMessageOf[GroupPosition], newMessageOf[GroupConsume],
)

// EmptyMessages returns a new empty message of every known type, sorted by type. It lets tests cover
// all messages without keeping a list of their own.
func EmptyMessages() []Message {
	var messages []Message
	for _, messageType := range slices.Sorted(maps.Keys(messageConstructors)) {
		messages = append(messages, messageConstructors[messageType]())
	}
	return messages
}

// indexByType returns a map from message type to the constructor of that type.
func indexByType(constructors ...func() Message) map[string]func() Message {
	m := make(map[string]func() Message, len(constructors))
	for _, newMessage := range constructors {
		m[newMessage().MessageType()] = newMessage
	}
	return m
}

// newMessageOf returns a pointer to a new zero T as a Message.
func newMessageOf[T any, P interface {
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
	return ParseExpectedMessage(body, func(string) bool { return true })
}

// ParseExpectedMessage is like ParseMessageWithID, but decodes the fields of a known message only if
// isExpected accepts its type. Otherwise it returns an empty message of that type. A broker uses it so
// that a client cannot make it build the long lists of a response message.
func ParseExpectedMessage(body []byte, isExpected func(messageType string) bool) (m Message, requestID uint64, err error) {
	if !utf8.Valid(body) {
		return nil, 0, &MessageError{Problem: "body is not valid UTF-8"}
	}
	f := fieldCodec{input: objectIndexPool.Get().(*jsonObjectIndex)}
	defer f.input.release()
	if problem := f.input.parse(body); problem != "" {
		return nil, 0, &MessageError{Problem: problem}
	}
	messageType := f.readType()
	if f.errorText != "" {
		return nil, 0, &MessageError{Problem: f.errorText}
	}
	if newMessage := messageConstructors[messageType]; newMessage == nil {
		m = &Unknown{Type: messageType}
		m.encodeOrDecode(&f)
	} else {
		m = newMessage()
		if isExpected(messageType) {
			m.encodeOrDecode(&f)
		}
	}
	problem := f.errorText
	f.errorText = ""
	var hasID bool
	f.lenientRequestIDField(&requestID, &hasID)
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
	if f.errorText != "" {
		return dst, fmt.Errorf("%s; encode binary data as hex or base64", f.errorText)
	}
	return out, nil
}

// appendMessage encodes m and appends it to dst as a complete frame.
func (f *fieldCodec) appendMessage(dst []byte, m Message) []byte {
	start := len(dst)
	dst = AppendHeader(dst, Header{})
	f.output = append(dst, `{"type":`...)
	f.output = appendJSONString(f.output, m.MessageType())
	m.encodeOrDecode(f)
	f.output = append(f.output, '}')
	PutHeader(f.output[start:], Header{Length: frameLength(len(f.output) - start)})
	return f.output
}
