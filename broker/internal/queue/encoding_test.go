package queue

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/route/routetest"
	"felix/broker/internal/shard/shardtest"
	"felix/core/golden"
	"felix/wal/record"
)

// A frameSample is a request, and the same request with its result. Every forwarded field is set.
type frameSample struct{ request, response relayable }

func newFrameSample[T any, P interface {
	*T
	relayable
}](request T, setResult func(P)) frameSample {
	*P(&request).Head() = Header{Group: "g", MustExist: true}
	response := request
	P(&response).Head().Status = Status{model.Pending, 41, 42, 43, 44, 45, 46}
	setResult(&response)
	return frameSample{P(&request), P(&response)}
}

func frameSamples() map[string]frameSample {
	settlement := Settlement{Op: Nack, MemberID: 21, DeliveryID: 22, From: 23, To: 25, Delay: 26, Resent: true}
	return map[string]frameSample{
		"poll": newFrameSample(Poll{
			MemberID: 11, Lease: time.Second, MaxRecords: 14, MaxBytes: 15, ClaimedOffer: 16,
			Wait: true, Prefetch: true, HoldsOtherRecords: true,
		}, func(r *Poll) {
			r.PollResult = PollResult{
				DeliveryID: 46, DeliverySequence: 47, FirstNewOffset: 48, OfferedRecords: 49, SoloDeliveryPending: true,
				Claims: []queuestate.RecordRange{{From: 51, To: 53, Attempts: 2, LostBefore: 54}}, MemoryBytes: 2,
			}
			r.forwardedRecords = []Record{
				{model.Record{Offset: 51, Payload: []byte("a"), AppendMicros: 53, Publisher: "ann"}, 2, 54, false},
				{model.Record{Offset: 52, Payload: []byte("b"), Publisher: "ann", HasAttributes: true}, 2, 0, true},
			}
		}),
		"settle": newFrameSample(Settle{
			Op: DeadLetter, Offset: 11, DeliveryID: 12, Attempts: 13, Delay: 14, Resent: true, isOversized: true,
		}, func(r *Settle) { r.GrantedDelay = 15 }),
		"settle_batch": newFrameSample(SettleBatch{Settlements: []Settlement{{}, settlement}}, func(r *SettleBatch) {
			r.Settlements = slices.Clone(r.Settlements)
			r.Settlements[1].Rejected = &Status{model.StaleClaim, 61, 62, 63, 64, 65, 66}
		}),
		"member": newFrameSample(Member{
			Op: ReturnClaims, MemberID: 11, DeliveryID: 12, offeredRecords: 13,
			Claims: []queuestate.RecordRange{{From: 31, To: 33, Attempts: 2}},
		}, func(*Member) {}),
		"watch": newFrameSample(Watch{Wait: true, WatchesLoss: true, WatchState: WatchState{17, Loss{71, 72, 73, 69}}},
			func(r *Watch) { r.WatchState = WatchState{50, Loss{74, 75, 76, 70}} }),
	}
}

// encodeRequest returns r as an entry of a request frame.
func encodeRequest(r relayable) []byte {
	const requestID, shardID = 7, 9
	head := record.AppendUvarints(nil, requestID, uint64(r.kind()), shardID, 0, record.PackFlags(true))
	return (&attempt{request: r}).AppendRequest(record.AppendBytes(head, "caller"), nil)
}

func encodeResponse(r relayable) []byte { return (&inbound{request: r}).AppendResponse(nil) }

func parseResponse(r relayable, body []byte) bool { return (&attempt{request: r}).ParseResponse(body) }

// newRequestParser returns a function that parses the entries of a frame of unordered requests.
func newRequestParser(t testing.TB) func(entries []byte) (*shard.Forwarded, error) {
	b := openBroker(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	shard.SetServedForTest(s, true)
	return func(entries []byte) (*shard.Forwarded, error) {
		return s.Lane().ParseRequestsOffCore(&groupNode{shard: s}, 2, append([]byte{0}, entries...))
	}
}

func TestGroupFrameFormats(t *testing.T) {
	parse := newRequestParser(t)
	for name, sample := range frameSamples() {
		frame, err := parse(golden.Hex(t, "testdata/"+name+"_request.hex", encodeRequest(sample.request)))
		if err != nil {
			t.Fatal(err)
		}
		shardtest.Check(t, "caller", string(frame.Caller), "caller")
		shardtest.Check(t, "shard", frame.TargetID, 9)
		got := frame.Previous().(*inbound).request
		got.Head().Done, got.Head().shard = nil, nil
		if !reflect.DeepEqual(got, sample.request) {
			t.Errorf("decoded request %+v, want %+v", got, sample.request)
		}
		body := golden.Hex(t, "testdata/"+name+"_response.hex", encodeResponse(sample.response))
		if !parseResponse(got, body) || !reflect.DeepEqual(got, sample.response) {
			t.Errorf("decoded response %+v, want %+v", got, sample.response)
		}
	}
}

func TestInvalidGroupFramesAreRejected(t *testing.T) {
	parse, g := newRequestParser(t), Header{Group: "g"}
	batchOf := func(s ...Settlement) *SettleBatch { return &SettleBatch{Header: g, Settlements: s} }
	pollOf := func(n int) *Poll { return &Poll{PollResult: PollResult{forwardedRecords: make([]Record, n)}} }
	valid := encodeRequest(&Poll{Header: g})
	_, err := parse(valid)
	shardtest.Check(t, "error of a valid frame", err, nil)
	for name, body := range map[string][]byte{
		"a local operation":        encodeRequest(&Member{Header: g, Op: skipLost}),
		"an unknown operation":     encodeRequest(&Settle{Header: g, Op: DeadLetter + 1}),
		"no group":                 encodeRequest(&Poll{}),
		"a negative lease":         encodeRequest(&Poll{Header: g, Lease: -1}),
		"a negative delay":         encodeRequest(&Settle{Header: g, Op: Nack, Delay: -1}),
		"an endless settlement":    encodeRequest(batchOf(Settlement{From: 1})),
		"a dead letter in a batch": encodeRequest(batchOf(Settlement{Op: DeadLetter})),
		"a truncated request":      valid[:len(valid)-1],
		"too many requests":        slices.Repeat(valid, route.MaxFrameEntries+1),
	} {
		if _, err := parse(body); err == nil {
			t.Errorf("a frame with %s is accepted", name)
		}
	}
	for name, sample := range map[string]frameSample{
		"an unknown outcome":    {batchOf(Settlement{}), batchOf(Settlement{Rejected: &Status{Outcome: 200}})},
		"an unknown settlement": {batchOf(), batchOf(Settlement{Rejected: &Status{Outcome: model.StaleClaim}})},
		"unrequested records":   {&Poll{MaxRecords: 1}, pollOf(2)},
		"too many records":      {&Poll{MaxRecords: 2 * MaxPollRecords}, pollOf(MaxPollRecords + 1)},
	} {
		if parseResponse(sample.request, encodeResponse(sample.response)) {
			t.Errorf("a response with %s is accepted", name)
		}
	}
}

func FuzzGroupFrames(f *testing.F) {
	parse := newRequestParser(f)
	for _, sample := range frameSamples() {
		f.Add(encodeRequest(sample.request))
		f.Add(encodeResponse(sample.response))
	}
	f.Fuzz(func(_ *testing.T, body []byte) {
		_, _ = parse(body)
		for _, sample := range frameSamples() {
			parseResponse(sample.request, body)
		}
	})
}

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &adminCall)
	routetest.CheckCall(t, &setUpCall)
	routetest.CheckCall(t, &deadLetterCall)
	routetest.CheckCall(t, &handoverCall)
	routetest.CheckCall(t, &listGroupsCall)
}

func TestEnumNumbersAreStable(t *testing.T) {
	checkNumbered(t, Ack, Nack, Extend, StartAttempt, ReleasePrefetched, DeadLetter)
	checkNumbered(t, Join, Leave, ReleaseAllPrefetched, Disconnect, ReturnClaims, declineOffer, skipLost)
	checkNumbered(t, Describe, ListDeadLetters, DiscardDeadLetter, Redrive, Seek, Configure, SetUp, Delete,
		SubscriptionOpen, SubscriptionCommit, numAdminOps)
}

func TestInvalidRemoteCallsAreRejected(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	stored := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	inMemory := b.Stream(model.StreamConfig{Name: "m"}).Shards()[0]
	for i, test := range []struct {
		shard    *shard.Shard
		argument Admin
	}{
		{stored, Admin{}},
		{stored, Admin{Header: Header{Group: strings.Repeat("g", 300)}, Op: Seek}},
		{stored, Admin{Header: Header{Group: "g"}, Op: numAdminOps}},
		{stored, Admin{Header: Header{Group: "g"}, Op: Configure, Config: queuestate.Config{Ordering: 200}}},
		{inMemory, Admin{Header: Header{Group: "g"}}},
	} {
		if _, err := adminCall.Call(t.Context(), test.shard.Target(), test.argument); err == nil {
			t.Errorf("call %d is accepted", i)
		}
	}
	letter := queuestate.DeadLetter{ChangelogCopyOffset: 1}
	if _, err := deadLetterCall.Call(t.Context(), inMemory.Target(), letter); err == nil {
		t.Error("an in-memory shard accepts a call for a dead letter")
	}
}

// checkNumbered checks that values are numbered 0, 1, 2 and so on.
func checkNumbered[T ~uint8](t *testing.T, values ...T) {
	t.Helper()
	for i, v := range values {
		if int(v) != i {
			t.Errorf("value %d of %T has the number %d", i, v, uint8(v))
		}
	}
}

func TestLaterRequestFormats(t *testing.T) {
	const kindAt, flagsAt = 1, 4
	parse, valid := newRequestParser(t), encodeRequest(&Poll{Header: Header{Group: "g"}})
	with := func(at int, field ...byte) []byte { return slices.Concat(valid[:at], field, valid[at+1:]) }
	optional := record.AppendBytes(record.AppendUvarints(nil, record.FlagOptionalFields|1), "later")
	frame, err := parse(with(flagsAt, optional...))
	if err != nil || frame.Previous().(*inbound).request.Head().Group != "g" {
		t.Errorf("an optional field gives %v", err)
	}
	for _, at := range []int{kindAt, flagsAt} {
		if _, err := parse(with(at, valid[at]|64)); !errors.Is(err, route.ErrBadFrame) {
			t.Errorf("an unknown value at byte %d gives %v", at, err)
		}
	}
}
