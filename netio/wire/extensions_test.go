package wire

import (
	"encoding/hex"
	"reflect"
	"strings"
	"testing"

	"felix/wal/record"
)

// TestExtensionFramesMatchGolden checks the binary frames of the felix extensions in both
// directions. Each line of the golden file holds a name and a frame in hexadecimal.
func TestExtensionFramesMatchGolden(t *testing.T) {
	tenant, namespace, stream := []byte("t"), []byte("n"), []byte("s")
	values := map[string]any{
		"call_request": &Call{
			Kind: CallRequest, ID: 7, Limit: 500,
			Tenant: tenant, Namespace: namespace, Stream: stream, Payload: []byte("ping"),
		},
		"call_reply": &Call{Kind: CallReply, ID: 7, Payload: []byte("pong")},
		"call_failure": &Call{
			Kind: CallFailure, ID: 7, Code: CodeOverloaded, Retry: RetryAfter, RetryAfterMillis: 20,
			Reason: []byte("busy"), Payload: []byte("later"),
		},
		"call_serve": &Call{
			Kind: CallServe, ID: 7, Limit: 16,
			Tenant: tenant, Namespace: namespace, Stream: stream, Payload: []byte{},
		},
		"settles": &settleFrame{done: 9, settles: []Settle{
			{Op: SettleAck, Resent: true, Shard: 2, DeliveryID: 3, From: 4, RecordCount: 5, DelayMillis: 6},
			{Op: SettleNack}, {Op: SettleDeadLetter}, {Op: SettleExtend}, {Op: SettleStart},
			{Op: SettleRelease}, {Op: SettleSetPrefetchLimit}, {Op: SettleLeave}, {Op: SettleClose},
		}},
		"consumer_delivery": &ConsumerHeader{DeliveryID: 1, Sequence: 2, Shard: 3, Attempts: 4, Redelivered: true},
		"consumer_response": &ConsumerHeader{SettledFrames: 5},
		"consumer_notice":   &ConsumerHeader{IsNotice: true, Shard: 3, RevokedBelowSequence: 9},
		"publish_shard": &Publish{
			Flags: FlagPublishBatch | FlagPublishShard, Shard: 2, Shards: 8, HasAttributes: true,
			Tenant: tenant, Namespace: namespace, Stream: stream,
			Count: 1, Records: record.AppendWithAttributes(nil, "", false, nil, []byte("x")),
		},
		"cache_event": &CacheEvent{Key: "k", Value: []byte("v"), HasValue: true, Offset: 5, ExpiresAtMillis: 9},
	}
	lines := strings.Split(strings.TrimSpace(string(mustRead(t, "testdata/extensions.golden"))), "\n")
	if len(lines) != len(values) {
		t.Fatalf("golden file has %d frames, want %d", len(lines), len(values))
	}
	for _, line := range lines {
		name, frameHex, _ := strings.Cut(line, " ")
		t.Run(name, func(t *testing.T) {
			golden, err := hex.DecodeString(frameHex)
			if err != nil {
				t.Fatal(err)
			}
			checkGoldenFrame(t, values[name], golden)
		})
	}
}

// A settleFrame holds the arguments of AppendSettles.
type settleFrame struct {
	done    uint64
	settles []Settle
}

// checkGoldenFrame checks that value encodes to golden and that golden decodes to value.
func checkGoldenFrame(t *testing.T, value any, golden []byte) {
	t.Helper()
	h, body, _, ok, err := SplitFrame(golden, MaxFrameBytes)
	if !ok {
		t.Fatalf("SplitFrame: incomplete or invalid frame: %v", err)
	}
	var encoded []byte
	var decoded any
	switch v := value.(type) {
	case *Call:
		encoded = AppendCall(nil, v)
		got := new(Call)
		err = got.Parse(body)
		decoded = got
	case *settleFrame:
		encoded = AppendSettles(nil, v.done, v.settles)
		got := new(settleFrame)
		got.settles, got.done, err = ParseSettles(nil, body)
		decoded = got
	case *ConsumerHeader:
		encoded = AppendConsumerHeader(nil, *v)
		got := new(ConsumerHeader)
		err = got.Parse(body)
		decoded = got
	case *Publish:
		encoded = AppendPublish(nil, v)
		got := new(Publish)
		err = got.Parse(h.Flags, body)
		decoded = got
	case *CacheEvent:
		encoded = v.AppendFrame(nil)
		got := new(CacheEvent)
		err = got.ParseFrame(h.Flags, body)
		decoded = got
	default:
		t.Fatalf("unsupported value of type %T", value)
	}
	checkBytes(t, encoded, golden)
	if err != nil || !reflect.DeepEqual(decoded, value) {
		t.Errorf("decoded %+v, %v, want %+v", decoded, err, value)
	}
}
