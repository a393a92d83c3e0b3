package wire

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"felix/wal/record"
)

// vector is one frame of testdata/vectors, from a pair of files or from a line of messages.jsonl.
type vector struct {
	Name            string         `json:"name"`
	Kind            string         `json:"kind"`
	Flags           Flags          `json:"flags"`
	PayloadJSON     string         `json:"payload_json"`
	PayloadHex      string         `json:"payload_hex"`
	FrameHex        string         `json:"frame_hex"`
	TenantID        string         `json:"tenant_id"`
	Namespace       string         `json:"namespace"`
	Stream          string         `json:"stream"`
	Payloads        []string       `json:"payloads_utf8"`
	Key             *string        `json:"key_utf8"`
	RequestID       uint64         `json:"request_id"`
	AckMode         string         `json:"ack_mode"`
	ProducerID      uint64         `json:"producer_id"`
	Sequence        uint64         `json:"sequence"`
	Status          string         `json:"status"`
	Message         *string        `json:"message"`
	Code            *string        `json:"code"`
	Retry           string         `json:"retry"`
	Detail          *detail        `json:"detail"`
	Owner           *owner         `json:"owner"`
	Offset          *record.Offset `json:"offset"`
	BaseOffset      record.Offset  `json:"base_offset"`
	SkippedBefore   uint64         `json:"skipped_before"`
	Publisher       string         `json:"publisher_utf8"`
	Timestamps      []uint64       `json:"timestamps_micros"`
	SubscriptionID  uint64         `json:"subscription_id"`
	frame           []byte
	header          Header
	body            []byte
	fromMessageFile bool
}

type detail struct {
	Reason           string `json:"reason"`
	RetryAfterMillis uint64 `json:"retry_after_ms"`
}

type owner struct {
	NodeID     string `json:"node_id"`
	Addr       string `json:"addr"`
	Generation uint64 `json:"generation"`
}

const vectorDir = "testdata/vectors"

func loadVectors(t testing.TB) []*vector {
	t.Helper()
	var vectors []*vector
	add := func(text []byte, where string) *vector {
		v := new(vector)
		if err := json.Unmarshal(text, v); err != nil {
			t.Fatalf("%s: %v", where, err)
		}
		var err error
		if v.frame, err = hex.DecodeString(v.FrameHex); err != nil {
			t.Fatalf("%s: frame_hex: %v", where, err)
		}
		var rest []byte
		var ok bool
		v.header, v.body, rest, ok, err = SplitFrame(v.frame, MaxFrameBytes)
		if !ok || err != nil || len(rest) != 0 {
			t.Fatalf("%s: SplitFrame: ok %v, %d bytes left, %v", where, ok, len(rest), err)
		}
		vectors = append(vectors, v)
		return v
	}
	paths, err := filepath.Glob(vectorDir + "/*.json")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		v := add(mustRead(t, path), path)
		onDisk := strings.TrimSpace(string(mustRead(t, strings.TrimSuffix(path, ".json")+".hex")))
		if onDisk != v.FrameHex {
			t.Fatalf("%s: frame_hex differs from the hex file", path)
		}
		if hex.EncodeToString(v.body) != v.PayloadHex {
			t.Fatalf("%s: payload_hex is not the part of frame_hex after the header", path)
		}
	}
	lines := bufio.NewScanner(bytes.NewReader(mustRead(t, vectorDir+"/messages.jsonl")))
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		add(lines.Bytes(), "messages.jsonl").fromMessageFile = true
	}
	if len(vectors) < 120 {
		t.Fatalf("%d vectors found, want at least 120: is %s complete?", len(vectors), vectorDir)
	}
	return vectors
}

func mustRead(t testing.TB, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func recordsOf(payloads ...string) []byte {
	var records []byte
	for _, p := range payloads {
		records = record.Append(records, []byte(p))
	}
	return records
}

func TestVectorsBinary(t *testing.T) {
	seen := map[FrameKind]int{}
	for _, v := range loadVectors(t) {
		if v.Kind == "" {
			continue
		}
		t.Run(v.Name, func(t *testing.T) {
			if v.header.Flags != v.Flags {
				t.Fatalf("header flags %#04x, described as %#04x", uint16(v.header.Flags), uint16(v.Flags))
			}
			seen[v.Flags.Kind()]++
			switch v.Kind {
			case "binary_publish_batch", "binary_acked_publish_batch":
				v.checkPublish(t)
			case "binary_publish_ack":
				v.checkAck(t)
			case "binary_shared_event_batch", "binary_event_batch":
				v.checkEvents(t)
			default:
				t.Fatalf("kind %q is not tested", v.Kind)
			}
		})
	}
	if seen[FramePublish] < 7 || seen[FrameAck] < 9 || seen[FrameEvents] < 8 {
		t.Errorf("binary vectors seen: %v", seen)
	}
}

func (v *vector) checkPublish(t *testing.T) {
	want := Publish{
		Flags: v.Flags, RequestID: v.RequestID, ProducerID: v.ProducerID, Sequence: v.Sequence,
		Tenant: []byte(v.TenantID), Namespace: []byte(v.Namespace), Stream: []byte(v.Stream),
		Count: uint32(len(v.Payloads)), Records: recordsOf(v.Payloads...),
	}
	if v.AckMode != "" {
		var ok bool
		if want.AckMode, ok = ParseAckMode(v.AckMode); !ok {
			t.Fatalf("ack_mode %q", v.AckMode)
		}
	}
	if want.Acked() != (v.AckMode != "") || want.HasKey() != (v.Key != nil) {
		t.Fatalf("flags %v do not fit ack_mode %q, key %v", v.Flags, v.AckMode, v.Key)
	}
	if v.Key != nil {
		want.Key = []byte(*v.Key)
	}
	var got Publish
	if err := got.Parse(v.header.Flags, v.body); err != nil {
		t.Fatal(err)
	}
	checkEqual(t, got, want)
	checkBytes(t, AppendPublish(nil, &want), v.frame)
	if n := want.FrameBytes(); n != len(v.frame) {
		t.Errorf("FrameBytes %d, want %d", n, len(v.frame))
	}
	if want.Acked() {
		if id, ok := PublishRequestID(v.body); !ok || id != v.RequestID {
			t.Errorf("PublishRequestID %d, %v, want %d", id, ok, v.RequestID)
		}
	}
}

func (v *vector) checkAck(t *testing.T) {
	want := Ack{RequestID: v.RequestID, Failed: v.Status == "error"}
	if v.Message != nil {
		want.Message = *v.Message
	}
	if v.Code != nil {
		code, ok := ParseCode(*v.Code)
		if !ok {
			t.Fatalf("code %q is unknown", *v.Code)
		}
		want.HasCode, want.Code, want.Retry = true, code, ParseRetry(v.Retry)
	}
	if v.Detail != nil {
		want.HasDetail, want.Reason, want.RetryAfterMillis = true, v.Detail.Reason, v.Detail.RetryAfterMillis
	}
	if v.Owner != nil {
		want.Owner = &ShardOwnerHint{NodeID: v.Owner.NodeID, Addr: v.Owner.Addr, Generation: v.Owner.Generation}
	}
	if v.Offset != nil {
		want.HasOffset, want.Offset = true, *v.Offset
	}
	var got Ack
	if err := got.Parse(v.header.Flags, v.body); err != nil {
		t.Fatal(err)
	}
	checkEqual(t, got, want)
	checkBytes(t, AppendAck(nil, &want), v.frame)
	if !want.Failed && want.Owner == nil {
		checkBytes(t, AppendAckOK(nil, want.RequestID, want.Offset, want.HasOffset), v.frame)
	}
}

func (v *vector) checkEvents(t *testing.T) {
	want := Events{Flags: v.Flags, SubscriptionID: v.SubscriptionID, BaseOffset: v.BaseOffset,
		SkippedOffsets: v.SkippedBefore, Count: uint32(len(v.Payloads))}
	if v.Publisher != "" {
		want.Publisher = []byte(v.Publisher)
	}
	if v.Timestamps == nil {
		want.Records = recordsOf(v.Payloads...)
	} else {
		for i, p := range v.Payloads {
			want.Records = AppendTimedRecord(want.Records, v.Timestamps[i], []byte(p))
		}
	}
	var got Events
	if err := got.Parse(v.header.Flags, v.body); err != nil {
		t.Fatal(err)
	}
	checkEqual(t, got, want)

	i := 0
	for e := range got.All() {
		wantEvent := EventRecord{Offset: v.BaseOffset + record.Offset(i), Payload: []byte(v.Payloads[i])}
		if v.Timestamps != nil {
			wantEvent.TimestampMicros = v.Timestamps[i]
		}
		checkEqual(t, e, wantEvent)
		i++
	}
	if i != len(v.Payloads) {
		t.Errorf("All gave %d events, want %d", i, len(v.Payloads))
	}
	if v.Flags.Has(FlagEventBatch) {
		return // the legacy layout is only decoded
	}
	checkBytes(t, AppendEvents(nil, &want), v.frame)
	if n := want.FrameBytes(); n != len(v.frame) {
		t.Errorf("FrameBytes %d, want %d", n, len(v.frame))
	}
	if v.Flags == EventsHeadFlags {
		frame := append(make([]byte, EventsHeadBytes), want.Records...)
		PutEventsHead(frame, EventsHeadFlags, want.BaseOffset, want.Count, len(want.Records))
		checkBytes(t, frame, v.frame)
	}
}

func checkEqual[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func checkBytes(t *testing.T, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("got  %x\nwant %x", got, want)
	}
}

var (
	updates = Scope{"t1", "default", "updates", 0}
	demo    = Scope{"t1", "default", "demo", 0}
	demoKey = CacheKey{CacheScope{"t1", "default", "primary"}, "demo-key"}
	profile = CacheKey{CacheScope{"t1", "default", "profiles"}, "k"}
	workers = GroupScope{Scope: updates, Group: "g"}
)

// messageVectors maps the name of each JSON test vector to its expected decoded message.
var messageVectors = map[string]Message{
	"auth_extended_features": &Auth{TenantID: "t1", Token: "demo-token", ClientFlags: 25, HasClientFlags: true,
		ClientFeatures: FeatureTopology | FeatureSecondWord | FeatureInspect, HasClientFeatures: true},
	"auth_with_capabilities": &Auth{TenantID: "t1", Token: "demo-token", ClientFlags: 25, HasClientFlags: true},
	"auth_ok":                &AuthOK{ServerFlags: 25},
	"auth_ok_extended_features": &AuthOK{ServerFlags: 25,
		ServerFeatures: FeatureTopology | FeatureSecondWord | FeatureInspect, HasServerFeatures: true},
	"ok":          &OK{},
	"error":       &Error{Message: "oops"},
	"error_coded": &Error{Message: "draining", Code: CodeDraining, Retry: RetryRetry, HasCode: true},
	"unsupported": &Unsupported{RequestType: "widget_get", RequestID: 9, HasRequestID: true},
	"extension":   &Extension{Name: "acme.widget", RequestID: 9, HasRequestID: true, Body: []byte(`{"a":1}`)},
	"topology":    &Topology{},
	"topology_view": &TopologyView{Brokers: []Broker{
		{NodeID: "b1", Addr: "10.0.0.1:5000"}}},
	"not_leader": &NotLeader{NodeID: "b2", Addr: "10.0.0.2:5000", Generation: 7},

	"publish": &PublishMessage{Scope: demo, Payload: []byte("hello")},
	"publish_batch": &PublishBatch{Scope: updates, Count: 2, Records: recordsOf("hello", ""), Key: []byte("k1"), HasKey: true,
		Shard: 2, HasShard: true, RequestID: 1, HasRequestID: true, Ack: AckPerBatch},
	"publish_width":     &PublishWidth{Scope: updates, Shards: 4, Routing: record.RoutingJumpHash},
	"producer_init":     &ProducerInit{RequestID: 1},
	"producer_init_ok":  &ProducerInitOK{RequestID: 1, ProducerID: 1<<64 - 1},
	"publish_ok":        &PublishOK{RequestID: 1},
	"publish_ok_offset": &PublishOK{RequestID: 1, Offset: 10, HasOffset: true},
	"publish_error":     &PublishError{RequestID: 1, Error: Error{Message: "stream not found"}},
	"publish_error_coded": &PublishError{RequestID: 1, Error: Error{Message: "busy", Code: CodeOverloaded, Retry: RetryAfter,
		HasCode: true, Reason: ReasonPublishQueueFull, RetryAfterMillis: 50, HasDetail: true}},
	"publish_idempotent": &PublishIdempotent{Scope: updates, Count: 1, Records: recordsOf("hello"),
		Key: []byte("k1"), HasKey: true,
		RequestID: 2, ProducerID: 1<<64 - 1},
	"publish_refused_gap": &PublishRefused{RequestID: 2,
		Reason: RefusalReason{Kind: RefusalSequenceGap, ExpectedSequence: 4}, Message: "gap"},
	"publish_refused_unknown": &PublishRefused{RequestID: 2,
		Reason: RefusalReason{Kind: RefusalUnknownProducer}, Message: "unknown"},
	"publish_refused_expired": &PublishRefused{RequestID: 2, Reason: RefusalReason{Kind: RefusalSequenceExpired}, Message: "old"},
	"publish_refused_reused": &PublishRefused{RequestID: 2,
		Reason: RefusalReason{Kind: RefusalSequenceReused}, Message: "reused"},
	"publish_refused_not_leader": &PublishRefused{RequestID: 2,
		Reason: RefusalReason{Kind: RefusalNotLeader, NodeID: "b2", Addr: "10.0.0.2:5000"}, Message: "b2 leads"},
	"publish_refused_offset_mismatch": &PublishRefused{RequestID: 2,
		Reason: RefusalReason{Kind: RefusalOffsetMismatch, Tail: 12}, Message: "tail"},

	"subscribe":        &Subscribe{Scope: demo},
	"subscribe_latest": &Subscribe{Scope: updates, Start: record.Start{Kind: record.StartLatest}},
	"subscribe_offset": &Subscribe{Scope: updates,
		Start: record.Start{Kind: record.StartOffset, Offset: 42}, Shard: 3, HasShard: true,
		QueueCapacity: 64, HasQueueCapacity: true},
	"subscribed": &Subscribed{SubscriptionID: 5},
	"subscribed_offsets": &Subscribed{SubscriptionID: 5, StartOffset: 42, HasStartOffset: true,
		LiveOffset: 50, HasLiveOffset: true,
		QueueCapacity: 64, HasQueueCapacity: true},
	"subscribe_cursor_error":        &SubscribeCursorError{Reason: record.CursorTooOld, RequestedOffset: 1, AvailableOffset: 9},
	"subscribe_cursor_error_future": &SubscribeCursorError{Reason: record.CursorInFuture, RequestedOffset: 99, AvailableOffset: 9},
	"event_stream_hello":            &EventStreamHello{SubscriptionID: 5},
	"event":                         &Event{Scope: demo, Payload: []byte("world")},
	"event_batch_json": &EventBatch{Scope: updates, Count: 1, Records: recordsOf("hello"),
		BaseOffset: 3, HasBaseOffset: true},
	"subscription_lagged": &SubscriptionLagged{SubscriptionID: 5, ResumeFrom: 60},
	"shard_moved": &ShardMoved{SubscriptionID: 5, ResumeFrom: 60, HasResumeFrom: true, NodeID: "b2", Addr: "10.0.0.2:5000",
		Generation: 7},
	"shard_moved_bare": &ShardMoved{SubscriptionID: 5, Generation: 7},
	"stream_deleted":   &StreamDeleted{SubscriptionID: 5},

	"stream_shards":           &StreamShards{Scope: updates, RequestID: 1},
	"stream_shards_view":      &StreamShardsView{Shards: 4, RequestID: 1},
	"stream_shards_view_jump": &StreamShardsView{Shards: 4, RequestID: 1, Routing: record.RoutingJumpHash},
	"shard_owners": &ShardOwners{TenantID: "t1", Namespace: "default", Name: "updates",
		Kind: ShardKindStream, RequestID: 1},
	"shard_owners_view": &ShardOwnersView{RequestID: 1, Owners: []ShardOwner{
		{Shard: 0},
		{Shard: 1, NodeID: "b2", Addr: "10.0.0.2:5000", Generation: 3},
		{Shard: 2, Generation: 3, Unavailable: ReasonNotAssigned}}},

	"stream_read": &StreamRead{Scope: updates, From: 3, RequestID: 2},
	"stream_records": &StreamRecords{Records: []StreamRecord{{Offset: 3, Payload: []byte("hello"),
		TimestampMicros: 1_700_000_000_000_000}},
		NextOffset: 4, RequestID: 2},
	"offset_for_time": &OffsetForTime{Scope: updates, AtMicros: 1_700_000_000_000_000, RequestID: 2},
	"offset_value":    &OffsetValue{Offset: 3, HasOffset: true, RequestID: 2},

	"shard_inspect": &ShardInspect{TenantID: "t1", Namespace: "default", Name: "updates", Kind: ShardKindStream, RequestID: 1},
	"shard_inspect_info": &ShardInspectInfo{RequestID: 1,
		View: ShardView{Shards: 1, Role: "leader", Phase: "active", Serving: true, Tail: 9, HasTail: true}},
	"shard_inspect_info_full": &ShardInspectInfo{RequestID: 1, View: ShardView{
		NodeID: "b1", Shards: 2, Role: "leader", Phase: "fencing", NotServingReason: "fencing", NotServingDetail: "waiting",
		Generation: 3, HasGeneration: true,
		AssignmentJSON: []byte(`{"generation":3,"leader":"b1","replicas":["b2"],"draining":true,"successor":"b3"}`),
		FenceJSON:      []byte(`{"took":["b1"],"pending":["b2"],"attempts":2,"retry_in_ms":100}`),
		LeaseJSON:      []byte(`{"held":true,"remaining_ms":900}`),
		Tail:           9, HasTail: true, Committed: 8, HasCommitted: true, AcceptedGeneration: 3, HasAcceptedGeneration: true,
		ReplicasJSON: []byte(`[{"node_id":"b2","role":"follower","next_offset":8,"lag":1,"fence":false,"state":"fencing"}]`)}},
	"subscriptions_list": &SubscriptionsList{RequestID: 1},
	"subscriptions_list_filtered": &SubscriptionsList{RequestID: 1, Limit: 10, HasLimit: true,
		Filter: SubscriptionFilter{TenantID: "t1", Namespace: "default", Stream: "updates",
			HasShard: true, Principal: "user:ann", Dropping: true},
		Cursor: SubscriptionCursor{Scope: updates, SubscriberID: 4}, HasCursor: true},
	"subscriptions_list_info": &SubscriptionsListInfo{RequestID: 1, Subscriptions: []SubscriptionEntry{{
		Scope: updates, SubscriberID: 4, SubscriptionID: 5, HasSubscriptionID: true, ConnectionID: 2, ClientAddr: "127.0.0.1:4000",
		Principal: "user:ann", OverflowPolicy: "drop_new", QueueCapacity: 512, Position: 9, HasPosition: true, Tail: 9, AgeMillis: 100}}},

	"cache_put":        &CachePut{CacheKey: demoKey, Value: []byte("cached"), TTLMillis: 1000, HasTTL: true},
	"cache_get":        &CacheGet{CacheKey: demoKey},
	"cache_value":      &CacheValue{CacheKey: demoKey, Value: []byte("cached"), HasValue: true},
	"cache_value_miss": &CacheValue{CacheKey: profile, RequestID: 1, HasRequestID: true},
	"cache_value_version": &CacheValue{CacheKey: profile, Value: []byte{}, HasValue: true,
		RequestID: 1, HasRequestID: true, Version: 8, HasVersion: true},
	"cache_ok":            &CacheOK{RequestID: 1},
	"cache_delete":        &CacheDelete{CacheKey: profile, RequestID: 1, HasRequestID: true},
	"cache_put_if_absent": &CachePutIf{CacheKey: profile, Value: []byte("v"), IfAbsent: true, RequestID: 1},
	"cache_put_if_version": &CachePutIf{CacheKey: profile, Value: []byte("v"), TTLMillis: 1000,
		HasTTL: true, Version: 8, RequestID: 1},
	"cache_delete_if":        &CacheDeleteIf{CacheKey: profile, Version: 8, RequestID: 1},
	"cache_condition_result": &CacheConditionResult{Version: 9, HasVersion: true, RequestID: 1},
	"counter_add":            &CounterAdd{CacheKey: profile, Delta: -3, RequestID: 1},
	"counter_get":            &CounterGet{CacheKey: profile, RequestID: 1},
	"counter_value":          &CounterValue{Value: -3, HasValue: true, RequestID: 1},
	"counter_value_absent":   &CounterValue{RequestID: 1},
	"cache_shards":           &CacheShards{CacheScope: profile.CacheScope, RequestID: 1},
	"cache_shards_view":      &CacheShardsView{Shards: 1, RequestID: 1},

	"cache_watch_prefix": &CacheWatch{CacheScope: profile.CacheScope, HasPrefix: true, HasShard: true,
		FromOffset: 3, HasFromOffset: true},
	"cache_watch_retained": &CacheWatch{CacheScope: profile.CacheScope, Key: "k", HasKey: true, Retained: true},
	"cache_watch_started":  &CacheWatchStarted{SubscriptionID: 6, ResumeOffset: 4, HasRetainedCount: true},
	"cache_event":          &CacheEvent{Key: "k", Value: []byte("v"), HasValue: true, Offset: 4},
	"cache_event_delete":   &CacheEvent{Key: "k", Offset: 5},
	"cache_watch_lagged":   &CacheWatchLagged{ResumeFrom: 6},

	"publish_if": &PublishIf{Scope: updates, Count: 1, Records: recordsOf("hello"), ExpectedOffset: 12, RequestID: 3},
	"commit": &Commit{Scope: updates, EntityKey: []byte("e1"), Event: []byte("ev"), RequestID: 1,
		ExpectedOffset: 4, HasExpectedOffset: true,
		Changes: []StateChange{{Key: "a", Value: []byte("1")}, {Key: "b", Delete: true}}},
	"commit_ok": &CommitOK{RequestID: 1, Offset: 4},
	"state_get": &StateGet{Scope: updates, EntityKey: []byte("e1"), Key: "a", RequestID: 2},
	"state_value": &StateValue{Value: []byte("1"), HasValue: true, Version: 4, HasVersion: true,
		AsOf: 4, HasAsOf: true, RequestID: 2},
	"state_value_absent": &StateValue{RequestID: 2},

	"group_poll": &GroupPoll{GroupScope: workers, MaxRecords: 10, RequestID: 1},
	"group_poll_named": &GroupPoll{GroupScope: workers, MaxRecords: 10, WaitMillis: 500, RequestID: 1,
		Consumer: "w1", HasConsumer: true,
		Reclaim: true, VisibilityMillis: 5000},
	"group_records": &GroupRecords{RequestID: 1, Records: []GroupRecord{
		{Offset: 3, Payload: []byte("hello"), Attempts: 1, SkippedBefore: 2, Publisher: "user:ann", TimestampMicros: 5},
		{Offset: 4, Payload: []byte{}, Attempts: 2}}},
	"group_ack": &GroupSettle{Type: TypeGroupAck, GroupScope: workers, Offset: 3, RequestID: 2},
	"group_nack": &GroupSettle{Type: TypeGroupNack, GroupScope: workers, Offset: 3,
		RequestID: 2, DelayMillis: 100, Attempts: 1},
	"group_dead_letter":      &GroupSettle{Type: TypeGroupDeadLetter, GroupScope: workers, Offset: 3, RequestID: 2},
	"group_discard":          &GroupSettle{Type: TypeGroupDiscard, GroupScope: workers, Offset: 3, RequestID: 2},
	"group_redrive":          &GroupSettle{Type: TypeGroupRedrive, GroupScope: workers, Offset: 3, RequestID: 2},
	"group_extend":           &GroupExtend{GroupScope: workers, Offset: 3, Attempts: 1, ExtendMillis: 1000, RequestID: 2},
	"group_extended":         &GroupExtended{VisibleMillis: 1000, RequestID: 2},
	"group_dead_letters":     &GroupRequest{Type: TypeGroupDeadLetters, GroupScope: workers, RequestID: 2},
	"group_dead_letter_list": &GroupDeadLetterList{Offsets: []record.Offset{3}, RequestID: 2},
	"group_seek": &GroupSeek{GroupScope: workers,
		Start: record.Start{Kind: record.StartEarliest}, OnlyIfNewGroup: true, RequestID: 2},
	"group_position": &GroupPosition{Offset: 3, Moved: true, RequestID: 2},
	"group_describe": &GroupRequest{Type: TypeGroupDescribe, GroupScope: workers, RequestID: 2},
	"group_info":     &GroupInfo{Committed: 3, HasCommitted: true, Tail: 9, InFlight: 1, RequestID: 2},
	"group_delete":   &GroupRequest{Type: TypeGroupDelete, GroupScope: workers, RequestID: 2},
	"group_deleted":  &GroupDeleted{Existed: true, RequestID: 2},
}

func TestVectorsJSON(t *testing.T) {
	missing := map[string]bool{}
	for name := range messageVectors {
		missing[name] = true
	}
	for _, v := range loadVectors(t) {
		if v.Kind != "" {
			continue
		}
		t.Run(v.Name, func(t *testing.T) {
			if v.header.Flags.Kind() != FrameMessage {
				t.Fatalf("flags %v", v.header.Flags)
			}
			if string(v.body) != v.PayloadJSON {
				t.Fatalf("the frame holds %s, payload_json is %s", v.body, v.PayloadJSON)
			}
			got, err := ParseMessage(v.body)
			if err != nil {
				t.Fatal(err)
			}
			var plain struct {
				Type string `json:"type"`
			}
			if err := json.Unmarshal(v.body, &plain); err != nil {
				t.Fatal(err)
			}
			if got.MessageType() != plain.Type {
				t.Errorf("MessageType %q, want %q", got.MessageType(), plain.Type)
			}
			want, hasStruct := messageVectors[v.Name]
			if !hasStruct {
				t.Fatalf("%s is not in messageVectors", plain.Type)
			}
			delete(missing, v.Name)
			checkEqual(t, got, want)
			checkBytes(t, AppendMessage(nil, want), v.frame)
		})
	}
	for name := range missing {
		t.Errorf("there is no vector %q", name)
	}
}

// Every message type must have a test vector, so that the encoding of all fields is checked.
func TestEveryMessageHasVector(t *testing.T) {
	// TestExtensionMessages covers these types.
	extensions := []string{
		TypeStreamList, TypeStreamPage, TypeStreamListWait,
		TypeGoodbye, TypeDeliver, TypeSubscriptionEnded, TypeStreamCreate, TypeStreamDelete, TypeGroupConsume,
		TypeCounterDelete, TypeCounterList, TypeCounterPage, TypeStreamGrow, TypeTransact, TypeTransactResult,
		TypeGroupConfigure, TypeGroupDeadRead, TypeGroupDeadRecords,
		TypeNamedOpen, TypeNamedCommit, TypeNamedReset, TypeNamedDelete, TypeNamedPosition, TypeNamedList, TypeNamedPage,
	}
	var seen []string
	for _, m := range messageVectors {
		seen = append(seen, m.MessageType())
	}
	for typ, newMessage := range messageConstructors {
		if !slices.Contains(seen, typ) && !slices.Contains(extensions, typ) {
			t.Errorf("no vector for %q", typ)
		}
		if got := newMessage().MessageType(); got != typ {
			t.Errorf("messageConstructors returns %q for %q", got, typ)
		}
	}
}

// The felix extensions have no published test vectors, so this test spells out their JSON.
func TestExtensionMessages(t *testing.T) {
	for text, m := range map[string]Message{
		`{"type":"goodbye","close_code":0,"message":"broker shutting down"}`: &Goodbye{Message: "broker shutting down"},
		`{"type":"deliver"}`: &Deliver{},
		`{"type":"subscription_ended","subscription_id":5}`:                                  &SubscriptionEnded{SubscriptionID: 5},
		`{"type":"stream_create","tenant_id":"t1","namespace":"default","stream":"updates"}`: &StreamCreate{Scope: updates},
		`{"type":"stream_create","tenant_id":"t1","namespace":"default","stream":"updates","shards":8,"in_memory":true,` +
			`"max_age_nanos":3,"max_bytes":4}`: &StreamCreate{Scope: updates, Shards: 8, InMemory: true,
			MaxAgeNanos: 3, MaxBytes: 4},
		`{"type":"stream_create","tenant_id":"t1","namespace":"default","stream":"updates","tiered":true,` +
			`"local_max_age_nanos":3,"local_max_bytes":4}`: &StreamCreate{
			Scope: updates, Tiered: true, LocalMaxAgeNanos: 3, LocalMaxBytes: 4,
		},
		`{"type":"auth","tenant_id":"t1","token":"","felix_features":["transactions","tiering"]}`: &Auth{
			TenantID: "t1", NamedFeatures: NamedTransactions | NamedTiering,
		},
		`{"type":"auth","tenant_id":"t1","token":"","felix_features":["transactions"]}`: &Auth{
			TenantID: "t1", NamedFeatures: NamedTransactions,
		},
		`{"type":"transact","producer":"p","sequence":2,"batches":[{"tenant_id":"t1","namespace":"default",` +
			`"stream":"updates","shard":1,"shards":4,"payloads":["AGE="]}],"acks":[{"tenant_id":"t1","namespace":"default",` +
			`"stream":"updates","shard":3,"group":"g","ranges":[{"delivery_id":9,"from":5,"count":2}]}],"request_id":1}`: &Transact{
			Producer: "p", Sequence: 2, RequestID: 1,
			Batches: []TransactBatch{{Scope: updates, Shard: 1, Shards: 4, Count: 1, Records: []byte("\x00\x00\x00\x02\x00a")}},
			Acks:    []TransactAck{{GroupScope{Scope: updates, Shard: 3, Group: "g"}, []ClaimRange{{9, 5, 2}}}},
		},
		`{"type":"stream_grow","tenant_id":"t1","namespace":"default","stream":"updates","shards":8}`: &StreamGrow{
			Scope: updates, Shards: 8},
		`{"type":"stream_list","tenant_id":"t","namespace":"n","pattern":"a*","after":"ab","request_id":1}`: &StreamList{
			StreamPattern: StreamPattern{"t", "n", "a*"}, After: "ab", RequestID: 1},
		`{"type":"stream_page","streams":[{"name":"a","shards":2,"incarnation":7,"in_memory":true}],"more":true,` +
			`"request_id":1}`: &StreamPage{Streams: []ListedStream{{"a", 2, 7, true}}, More: true, RequestID: 1},
		`{"type":"stream_list_wait","tenant_id":"t","namespace":"n","pattern":"*","digest":9}`: &StreamListWait{
			StreamPattern: StreamPattern{"t", "n", "*"}, Digest: 9},
		`{"type":"stream_delete","tenant_id":"t1","namespace":"default","stream":"updates"}`: &StreamDelete{Scope: updates},
		`{"type":"named_open","tenant_id":"t1","namespace":"default","stream":"updates","shard":1,"name":"n",` +
			`"subscriber":7,"start":"latest","request_id":1}`: &NamedRequest{
			Type: TypeNamedOpen, Scope: updates, Shard: 1, Name: "n", Subscriber: 7,
			Start: record.Start{Kind: record.StartLatest}, RequestID: 1},
		`{"type":"named_commit","tenant_id":"t1","namespace":"default","stream":"updates","shard":0,"name":"n",` +
			`"subscriber":7,"offset":4,"create":true,"request_id":1}`: &NamedRequest{
			Type: TypeNamedCommit, Scope: updates, Name: "n", Subscriber: 7, Offset: 4, Create: true, RequestID: 1},
		`{"type":"named_reset","tenant_id":"t1","namespace":"default","stream":"updates","shard":0,"name":"n",` +
			`"start":"latest","request_id":1}`: &NamedRequest{
			Type: TypeNamedReset, Scope: updates, Name: "n", Start: record.Start{Kind: record.StartLatest}, RequestID: 1},
		`{"type":"named_delete","tenant_id":"t1","namespace":"default","stream":"updates","shard":0,"name":"n",` +
			`"request_id":1}`: &NamedRequest{Type: TypeNamedDelete, Scope: updates, Name: "n", RequestID: 1},
		`{"type":"named_position","offset":4,"changed":true,"incarnation":9,"request_id":1}`:           &NamedPosition{4, true, 9, 1},
		`{"type":"named_list","tenant_id":"t1","namespace":"default","stream":"updates","cursor":"m"}`: &NamedList{updates, "m"},
		`{"type":"named_page","subscriptions":[{"name":"n","lag":1,"lost":2,"positions":[3]}],"next_cursor":"n"}`: &NamedPage{
			[]NamedSubscription{{"n", 1, 2, []record.Offset{3}}}, "n"},
		`{"type":"group_consume","tenant_id":"t1","namespace":"default","stream":"updates","group":"g","max_records":64,"held":2,` +
			`"visibility_ms":5,"member":7,"request_id":1}`: &GroupConsume{
			Scope: updates, Group: "g", MaxRecords: 64, HeldRecords: 2, VisibilityMillis: 5, MemberID: 7, RequestID: 1,
		},
		`{"type":"counter_delete","tenant_id":"t","namespace":"n","cache":"c","key":"k","request_id":1}`: &CounterDelete{
			CacheKey: CacheKey{CacheScope{"t", "n", "c"}, "k"}, RequestID: 1,
		},
		`{"type":"group_configure","tenant_id":"t","namespace":"n","stream":"s","group":"g",` +
			`"settings":{"order_by_key":true,` +
			`"block_on_dead_letter":true,"max_attempts":3,"retry_delays_ms":[1,2],"lease_ms":5,"max_in_flight":7},` +
			`"starts":[{"shard":1,"start":"latest"}]}`: &GroupConfigure{
			Scope: Scope{TenantID: "t", Namespace: "n", Stream: "s"}, Group: "g",
			Settings: GroupSettings{true, true, 3, []uint64{1, 2}, 5, 7},
			Starts:   []GroupStart{{1, record.Start{Kind: record.StartLatest}}},
		},
		`{"type":"group_dead_read","tenant_id":"t","namespace":"n","stream":"s","shard":1,"group":"g","from":4,` +
			`"request_id":2}`: &GroupDeadRead{
			GroupScope{Scope{TenantID: "t", Namespace: "n", Stream: "s"}, 1, "g"}, 4, 2,
		},
		`{"type":"group_dead_records","records":[{"offset":4,"payload":"eA==","timestamp_micros":5,"attempts":3,` +
			`"reason":"consumer","dead_lettered_micros":6,"lost":true}],"more":true,"incarnation":9,` +
			`"request_id":2}`: &GroupDeadRecords{
			[]GroupDeadRecord{
				{StreamRecord{Offset: 4, Payload: []byte("x"), TimestampMicros: 5}, 3, "consumer", 6, true},
			},
			true, 9, 2,
		},
		`{"type":"counter_list","tenant_id":"t","namespace":"n","cache":"c","prefix":"p","shard":2,"cursor":9,"request_id":1}`: &CounterList{
			CacheScope: CacheScope{"t", "n", "c"}, Prefix: "p", Shard: 2, Cursor: 9, RequestID: 1,
		},
		`{"type":"counter_page","counters":[{"key":"k","value":-1,"expires_at_ms":5}],"next_cursor":9,"request_id":1}`: &CounterPage{
			Counters: []ListedCounter{{Key: "k", Value: -1, ExpiresMillis: 5}}, NextCursor: 9, RequestID: 1,
		},
		`{"type":"auth","tenant_id":"t1","token":"","session":"ab"}`: &Auth{TenantID: "t1", SessionSecret: "ab"},
		`{"type":"auth_ok","server_flags":25,"session":"ab"}`:        &AuthOK{ServerFlags: 25, SessionSecret: "ab"},
	} {
		got, err := ParseMessage([]byte(text))
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		checkEqual(t, got, m)
		if frame := AppendMessage(nil, m); string(frame[HeaderBytes:]) != text {
			t.Errorf("written as %s, want %s", frame[HeaderBytes:], text)
		}
	}
}
