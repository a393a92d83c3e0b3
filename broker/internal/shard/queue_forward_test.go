package shard

import (
	"encoding/binary"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/route"
	"felix/core"
	"felix/core/golden"
	"felix/wal/record"
)

// A groupNode is a broker with one shard that exchanges frames with another groupNode.
type groupNode struct {
	Peers
	oneShard
	*broker
	id         NodeID
	outbox     chan []byte
	lostFrames atomic.Int32 // the number of further frames that Send drops
}

func (n *groupNode) Lane(uint64) *Lane { return n.shard.log.lane }
func (n *groupNode) Self() NodeID      { return n.id }
func (n *groupNode) Flush()            {}

func (n *groupNode) Send(_ NodeID, _ int, head []byte, parts ...[]byte) bool {
	if n.lostFrames.Load() > 0 {
		n.lostFrames.Add(-1)
		return true
	}
	n.outbox <- append(slices.Clone(head), slices.Concat(parts...)...)
	return true
}

// relay submits a request that is relayed to the leader.
func (n *groupNode) relay(r *GroupRequest) groupDone {
	r.ForwardToLeader = true
	return n.submitGroup(n.shard, r)
}

func (n *groupNode) doRelayed(r GroupRequest) *GroupRequest { return n.waitGroup(n.relay(&r)) }

// connectGroupNodes returns a node that serves its shard, and a node that forwards to it.
func connectGroupNodes(t *testing.T) (leader, follower *groupNode) {
	var nodes [2]*groupNode
	var receivers sync.WaitGroup
	stop := make(chan struct{})
	for i := range nodes {
		b := openBroker(t, options{}, durable{dir: t.TempDir()})
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		n := &groupNode{oneShard: oneShard{s}, broker: b, id: NodeID(i + 1), outbox: make(chan []byte, 1024)}
		nodes[i] = n
		b.on(s, func(*core.Loop) {
			s.host.peers = n
			s.host.router.JoinOffCore(n)
			s.raftLane.Store(s.log.lane)
			s.log.lane.link.SetLeader(route.Leader{Node: 1, Term: 1})
			s.notServing.Store(n.id != 1)
		})
	}
	for i, n := range nodes {
		receivers.Go(func() {
			for {
				select {
				case frame := <-n.outbox:
					if err := ReceiveOffCore(nodes[1-i], n.id, frame, true); err != nil {
						t.Error(err)
					}
				case <-stop:
					return
				}
			}
		})
	}
	t.Cleanup(func() {
		close(stop)
		receivers.Wait()
	})
	return nodes[0], nodes[1]
}

func TestForwardedPollAndSettlements(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	leader.fill(leader.shard, 0, 3)
	denied := follower.doRelayed(GroupRequest{MaxRecords: 3, CallerIdentity: []byte("mallory")})
	check(t, "outcome without permission", denied.Outcome, model.Forbidden)

	poll := follower.doRelayed(GroupRequest{MaxRecords: 3, CallerIdentity: []byte("ann")})
	check(t, "records", follower.polled(poll), "0/1 1/1 2/1")
	settle := follower.doRelayed(GroupRequest{Op: GroupSettle, Settlements: []GroupSettlement{
		{Op: GroupAck, DeliveryID: poll.DeliveryID, From: 0, To: 2},
		{Op: GroupAck, DeliveryID: poll.DeliveryID + 1, From: 2, To: 3},
	}})
	check(t, "rejection of the ack", settle.Settlements[0].Rejected, nil)
	stale := settle.Settlements[1].Rejected
	check(t, "rejection of the stale ack", fmt.Sprint(stale.Outcome, stale.Offset), "stale_claim 2")
	check(t, "position", leader.info(leader.shard).Position, 2)

	// The leader applies the ack, but its response is lost.
	leader.lostFrames.Store(1)
	done := follower.relay(&GroupRequest{Op: GroupSettle, Settlements: []GroupSettlement{
		{Op: GroupAck, DeliveryID: poll.DeliveryID, From: 2, To: 3},
	}})
	for leader.lostFrames.Load() > 0 {
		leader.info(leader.shard)
	}
	follower.on(follower.shard, func(l *core.Loop) { follower.shard.log.lane.link.Abandon(l, leader.id) })
	for len(done) == 0 {
		follower.advanceGroups(follower.shard, route.MaxRelayPause)
	}
	settle = follower.waitGroup(done)
	check(t, "outcome of the repeated ack", settle.Outcome, model.Succeeded)
	check(t, "rejection of the repeated ack", settle.Settlements[0].Rejected, nil)
}

func TestForwardedWaitIsCanceledAndItsOfferDeclined(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	cancel := func(r *GroupRequest) {
		follower.on(follower.shard, func(l *core.Loop) { follower.shard.CancelPoll(l, r) })
	}
	leaderState := func() (state string) {
		follower.doRelayed(GroupRequest{Op: GroupDisconnect}) // follows all earlier requests
		leader.on(leader.shard, func(*core.Loop) {
			gs := leader.shard.groups
			state = fmt.Sprint(len(gs.waitingPolls["g"]), " waiting, ", gs.offeredRecordCounts["g"], " offered")
		})
		return state
	}
	wait := &GroupRequest{Wait: true}
	done := follower.relay(wait)
	check(t, "while the poll waits", leaderState(), "1 waiting, 0 offered")
	cancel(wait)
	check(t, "outcome", follower.waitGroup(done).Outcome, model.Succeeded)
	check(t, "after the cancellation", leaderState(), "0 waiting, 0 offered")

	leader.fill(leader.shard, 0, 2)
	wait = follower.doRelayed(GroupRequest{Wait: true})
	check(t, "after the offer", leaderState(), "0 waiting, 2 offered")
	follower.on(follower.shard, wait.DeclineOffer)
	follower.on(follower.shard, func(*core.Loop) {}) // runs after the task that DeclineOffer has sent
	check(t, "after the offer was declined", leaderState(), "0 waiting, 0 offered")
}

func TestForwardedPollHasAByteLimit(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	const size = logread.MaxPageBytes / 8
	large := append(binary.BigEndian.AppendUint32(nil, size), make([]byte, size)...)
	for range 12 {
		leader.publish(leader.shard, &Append{Records: large, RecordCount: 1})
	}
	poll := follower.doRelayed(GroupRequest{MaxRecords: 1 << 30, MaxBytes: 1 << 30})
	check(t, "records", len(poll.RecordsInMemory(nil)), 8)
}

func TestForwardedPollsThatHoldRecordsAreLimited(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	poll := func() *GroupRequest { return follower.doRelayed(GroupRequest{MaxRecords: 1}) }
	check(t, "records of an empty shard", follower.polled(poll()), "")
	leader.fill(leader.shard, 0, 2*maxForwardedPolls)
	var held *GroupRequest
	for range maxForwardedPolls {
		held = poll()
		check(t, "records within the limit", len(held.forwardedRecords), 1)
	}
	check(t, "records beyond the limit", follower.polled(poll()), "")
	held.Release()
	check(t, "records kept after Release", len(held.forwardedRecords), 0)
	check(t, "records after Release", follower.polled(poll()), fmt.Sprint(maxForwardedPolls, "/1"))
}

// groupFrameSamples returns a request and a response in which every forwarded field is set.
func groupFrameSamples() (request, response GroupRequest, records []GroupRecord) {
	request = GroupRequest{
		Op: GroupSettle, Group: "g", MemberID: 11, DeliveryID: 12, Offset: 13, Delay: time.Second, MaxRecords: 14,
		MaxBytes: 15, OfferedRecords: 16, RevokedBelowSequence: 17, Wait: true, Prefetch: true, Resent: true,
		Loss: GroupLoss{71, 72, 73, 69}, WatchesLoss: true,
		Settlements: []GroupSettlement{{Op: GroupNack, MemberID: 21, DeliveryID: 22, From: 23, To: 25, Delay: 26, Resent: true}},
		Claims:      []GroupClaim{{From: 31, To: 33, Attempts: 2}},
	}
	records = []GroupRecord{
		{model.Record{Offset: 51, Payload: []byte("a"), AppendMicros: 53, Publisher: "ann"}, 2, 54, false},
		{model.Record{Offset: 52, Payload: []byte("b"), AppendMicros: 55, Publisher: "ann", HasAttributes: true}, 2, 0, true},
	}
	response = request
	response.Settlements = slices.Clone(request.Settlements)
	response.Settlements[0].Rejected = request.Settlements[0].request("g")
	setResult := func(r *GroupRequest, o model.Outcome, n record.Offset) {
		r.Outcome = o
		r.Offset, r.Position, r.OldestOffset, r.Tail = n, n+1, n+2, n+3
	}
	setResult(response.Settlements[0].Rejected, model.StaleClaim, 61)
	setResult(&response, model.Succeeded, 41)
	response.GroupsPerCoreLimit = 45
	response.SoloDeliveryPending = true
	response.DeliveryID, response.DeliverySequence, response.FirstNewOffset = 46, 47, 48
	response.OfferedRecords, response.RevokedBelowSequence = 49, 50
	response.Loss = GroupLoss{74, 75, 76, 70}
	response.forwardedRecords, response.MemoryBytes = records, 2
	response.Claims = []GroupClaim{{From: 51, To: 53, Attempts: 2, LostBefore: 54}}
	return request, response, records
}

// encodeGroupRequest returns r as an entry of a request frame.
func encodeGroupRequest(r GroupRequest) []byte {
	const requestID, shardID = 7, 9
	head := record.AppendUvarints(nil, requestID, uint64(kindGroupRequest), shardID, 0, record.PackFlags(true))
	return (&groupAttempt{GroupRequest: r}).AppendRequest(record.AppendBytes(head, "caller"), nil)
}

func encodeGroupResponse(r GroupRequest, records []GroupRecord) []byte {
	return (&inboundGroupRequest{GroupRequest: r, records: records}).AppendResponse(nil)
}

// parseGroupRequests parses the entries of a frame of unordered requests.
func parseGroupRequests(entries []byte) (*Forwarded, error) {
	ln := new(Lane)
	s := &Shard{stream: NewStream(3, model.StreamConfig{Durable: true})}
	s.raftLane.Store(ln)
	return ln.ParseRequestsOffCore(oneShard{s}, 2, append([]byte{0}, entries...))
}

// fitsRequest reports whether response is accepted for r.
func fitsRequest(r GroupRequest, response []byte) bool {
	return (&groupAttempt{GroupRequest: r}).ParseResponse(response)
}

func TestGroupFrameFormats(t *testing.T) {
	request, response, records := groupFrameSamples()
	frame, err := parseGroupRequests(golden.Hex(t, "testdata/group_request_frame.hex", encodeGroupRequest(request)))
	if err != nil {
		t.Fatal(err)
	}
	check(t, "caller", string(frame.Caller), "caller")
	check(t, "shard", frame.TargetID, 9)
	got := &groupAttempt{GroupRequest: frame.Previous().(*inboundGroupRequest).GroupRequest}
	got.Done, got.shard = nil, nil
	if !reflect.DeepEqual(got.GroupRequest, request) {
		t.Errorf("decoded request %+v, want %+v", got.GroupRequest, request)
	}

	body := golden.Hex(t, "testdata/group_response_frame.hex", encodeGroupResponse(response, records))
	check(t, "fits a request without settlements", fitsRequest(GroupRequest{MaxRecords: 2}, body), false)
	if !got.ParseResponse(body) || !reflect.DeepEqual(got.GroupRequest, response) {
		t.Errorf("decoded response %+v, want %+v", got.GroupRequest, response)
	}
}

func TestInvalidGroupFramesAreRejected(t *testing.T) {
	encode := encodeGroupRequest
	valid := encode(GroupRequest{Group: "g"})
	_, err := parseGroupRequests(valid)
	check(t, "error of a valid frame", err, nil)
	for name, body := range map[string][]byte{
		"an administrative operation": encode(GroupRequest{Op: GroupDelete, Group: "g"}),
		"no group":                    encode(GroupRequest{}),
		"a negative delay":            encode(GroupRequest{Group: "g", Delay: -1}),
		"an endless settlement":       encode(GroupRequest{Group: "g", Settlements: []GroupSettlement{{Op: GroupAck, From: 1}}}),
		"a seek as a settlement":      encode(GroupRequest{Group: "g", Settlements: []GroupSettlement{{Op: GroupSeek}}}),
		"a truncated request":         valid[:len(valid)-1],
		"too many requests":           slices.Repeat(valid, route.MaxFrameEntries+1),
	} {
		if _, err := parseGroupRequests(body); err == nil {
			t.Errorf("a frame with %s is accepted", name)
		}
	}
	for name, body := range map[string][]byte{
		"an unknown outcome": encodeGroupResponse(GroupRequest{Outcome: 200}, nil),
		"too many records":   encodeGroupResponse(GroupRequest{}, make([]GroupRecord, MaxPollRecords+1)),
	} {
		if fitsRequest(GroupRequest{MaxRecords: 2 * MaxPollRecords}, body) {
			t.Errorf("a response with %s is accepted", name)
		}
	}
}

func FuzzGroupFrames(f *testing.F) {
	request, response, records := groupFrameSamples()
	f.Add(encodeGroupRequest(request))
	f.Add(encodeGroupResponse(response, records))
	f.Fuzz(func(_ *testing.T, body []byte) {
		_, _ = parseGroupRequests(body)
		fitsRequest(request, body)
	})
}

func TestForwardedDeadLetterKeepsItsReason(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	leader.fill(leader.shard, 0, 1)
	poll := follower.doRelayed(GroupRequest{MaxRecords: 1})
	poll.RejectOversizedOffCore(&poll.RecordsInMemory(nil)[0])
	poll.Release()
	leader.eventually(leader.shard, "the record is a dead letter", func(*core.Loop) bool {
		return len(leader.shard.groups.Group("g").DeadLetters()) == 1
	})
	letters := leader.must(leader.shard, GroupRequest{Op: GroupListDeadLetters}).DeadLetters
	dead, err := leader.shard.DeadLetterOffCore(t.Context(), letters[0])
	check(t, "error", err, nil)
	check(t, "reason", dead.Reason, queue.ReasonTooLarge)
}
