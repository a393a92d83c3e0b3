package queue

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// A groupNode is a broker with one shard that exchanges frames with another groupNode.
type groupNode struct {
	shard.Peers
	shard.Directory
	*broker
	shard      *shard.Shard
	id         shard.NodeID
	outbox     chan []byte
	lostFrames atomic.Int32 // the number of further frames that Send drops
	sentFrames atomic.Int32
}

func (n *groupNode) Stream(uint64) *shard.Stream { return n.shard.Stream() }

func (n *groupNode) Shard(uint64, uint32) (*shard.Shard, model.Outcome) {
	return n.shard, model.Pending
}

func (n *groupNode) Authorize(caller []byte, _ *shard.Stream, _ model.Access) bool {
	return string(caller) != "mallory"
}

func (n *groupNode) Lane(uint64) *shard.Lane { return n.shard.Lane() }
func (n *groupNode) Self() shard.NodeID      { return n.id }
func (n *groupNode) Flush()                  {}

func (n *groupNode) Send(_ shard.NodeID, _ int, head []byte, parts ...[]byte) bool {
	if n.lostFrames.Load() > 0 {
		n.lostFrames.Add(-1)
		return true
	}
	n.sentFrames.Add(1)
	n.outbox <- append(slices.Clone(head), slices.Concat(parts...)...)
	return true
}

// relay submits a request that is relayed to the leader.
func relay[R Request](n *groupNode, r R) groupDone[R] {
	r.Head().ForwardToLeader = true
	return submitGroup(n.T, n.shard, r)
}

func doRelayed[R Request](n *groupNode, r R) R { return waitGroup(n.T, relay(n, r)) }

// connectGroupNodes returns a node that serves its shard, and a node that forwards to it.
func connectGroupNodes(t *testing.T) (leader, follower *groupNode) {
	var nodes [2]*groupNode
	var receivers sync.WaitGroup
	stop := make(chan struct{})
	for i := range nodes {
		b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
		s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		n := &groupNode{shard: s, broker: b, id: shard.NodeID(i + 1), outbox: make(chan []byte, 1024)}
		nodes[i] = n
		s.Host().JoinOffCore(n)
		b.On(s, func(*core.Loop) {
			s.Lane().Link().SetLeader(route.Leader{Node: 1, Term: 1})
			shard.SetServedForTest(s, n.id == 1)
		})
	}
	for i, n := range nodes {
		receivers.Go(func() {
			for {
				select {
				case frame := <-n.outbox:
					if err := shard.ReceiveOffCore(nodes[1-i], n.id, frame, true); err != nil {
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
	leader.Fill(leader.shard, 0, 3)
	denied := doRelayed(follower, &Poll{Header: Header{CallerIdentity: []byte("mallory")}, MaxRecords: 3})
	shardtest.Check(t, "outcome without permission", denied.Outcome, model.Forbidden)

	poll := doRelayed(follower, &Poll{Header: Header{CallerIdentity: []byte("ann")}, MaxRecords: 3})
	shardtest.Check(t, "records", follower.polled(poll), "0/1 1/1 2/1")
	settle := doRelayed(follower, &SettleBatch{Settlements: []Settlement{
		{Op: Ack, DeliveryID: poll.DeliveryID, From: 0, To: 2},
		{Op: Ack, DeliveryID: poll.DeliveryID + 1, From: 2, To: 3},
	}})
	shardtest.Check(t, "rejection of the ack", settle.Settlements[0].Rejected, nil)
	stale := settle.Settlements[1].Rejected
	shardtest.Check(t, "rejection of the stale ack", fmt.Sprint(stale.Outcome, stale.RejectedOffset), "stale_claim 2")
	shardtest.Check(t, "position", leader.info(leader.shard).Position, 2)
}

// relayTwice relays a request that the leader executes, but whose first response is lost.
func relayTwice[R Request](leader, follower *groupNode, r R) R {
	leader.lostFrames.Store(1)
	done := relay(follower, r)
	for leader.lostFrames.Load() > 0 {
		leader.info(leader.shard)
	}
	sent := follower.sentFrames.Load()
	follower.On(follower.shard, func(l *core.Loop) { follower.shard.Lane().Link().Abandon(l, leader.id) })
	for follower.sentFrames.Load() == sent { // The clock then stops, so a slow leader causes no timeout.
		follower.advanceGroups(follower.shard, route.MaxRelayPause)
	}
	return waitGroup(follower.T, done)
}

// The leader does not know who has finished a record. Only the caller can tell whether its lease has lasted.
func TestRelayDoesNotConfirmTheSettlementOfAnotherConsumer(t *testing.T) {
	for name, test := range map[string]struct {
		op                SettleOp
		isStale, isResent bool
		want              model.Outcome
	}{
		"stale ack":          {op: Ack, isStale: true, want: model.LeaderLost},
		"stale dead letter":  {op: DeadLetter, isStale: true, want: model.LeaderLost},
		"stale nack":         {op: Nack, isStale: true, want: model.StaleClaim},
		"ack":                {op: Ack, want: model.LeaderLost},
		"dead letter":        {op: DeadLetter, want: model.LeaderLost},
		"resent ack":         {op: Ack, isResent: true, want: model.Succeeded},
		"resent dead letter": {op: DeadLetter, isResent: true, want: model.Succeeded},
	} {
		t.Run(name, func(t *testing.T) {
			leader, follower := connectGroupNodes(t)
			s := leader.shard
			leader.Fill(s, 0, 2)
			must(leader.T, s, &Admin{Op: Configure, Config: queuestate.Config{MaxInFlight: 1}})
			claim := func(want string) uint64 {
				poll := doGroup(leader.T, s, &Poll{MaxRecords: 1, Wait: true})
				shardtest.Check(t, "records", leader.polled(poll), want)
				return poll.DeliveryID
			}
			delivery := claim("0/1")
			if test.isStale {
				leader.advanceGroups(s, 30*time.Second)
				other := &Settle{Op: Ack, DeliveryID: claim("0/2")}
				if test.op == DeadLetter {
					other.Op = DeadLetter
				}
				must(leader.T, s, other)
				claim("1/1")
			}
			var got model.Outcome
			if test.op == DeadLetter {
				r := &Settle{Op: test.op, DeliveryID: delivery, Resent: test.isResent}
				got = relayTwice(leader, follower, r).Outcome
			} else {
				r := relayTwice(leader, follower, &SettleBatch{Settlements: []Settlement{
					{Op: test.op, DeliveryID: delivery, To: 1, Resent: test.isResent},
				}})
				got = cmp.Or(r.Settlements[0].Rejected, &r.Status).Outcome
			}
			shardtest.Check(t, "outcome", got, test.want)
			info := leader.info(s)
			shardtest.Check(t, "position", info.Position, 1)
			shardtest.Check(t, "the next record is leased", info.InFlight == 1, test.isStale)
		})
	}
}

func TestForwardedWaitIsCanceledAndItsOfferDeclined(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	cancel := func(r *Poll) {
		follower.On(follower.shard, func(l *core.Loop) { Cancel(l, follower.shard, r) })
	}
	leaderState := func() (state string) {
		doRelayed(follower, &Member{Op: Disconnect}) // follows all earlier requests
		leader.On(leader.shard, func(*core.Loop) {
			gs := groupsOf(leader.shard)
			waiting, offered := len(gs.waiting.byGroup["g"]), gs.dispatcher.offeredRecordCounts["g"]
			state = fmt.Sprint(waiting, " waiting, ", offered, " offered")
		})
		return state
	}
	wait := &Poll{Wait: true}
	done := relay(follower, wait)
	shardtest.Check(t, "while the poll waits", leaderState(), "1 waiting, 0 offered")
	cancel(wait)
	shardtest.Check(t, "outcome", waitGroup(follower.T, done).Outcome, model.Succeeded)
	shardtest.Check(t, "after the cancellation", leaderState(), "0 waiting, 0 offered")

	leader.Fill(leader.shard, 0, 2)
	wait = doRelayed(follower, &Poll{Wait: true})
	shardtest.Check(t, "after the offer", leaderState(), "0 waiting, 2 offered")
	follower.On(follower.shard, wait.DeclineOffer)
	follower.On(follower.shard, func(*core.Loop) {}) // runs after the task that DeclineOffer has sent
	shardtest.Check(t, "after the offer was declined", leaderState(), "0 waiting, 0 offered")
}

// A local leader has stepped down before it could commit a delivery, so the poll is relayed with that result.
func TestCanceledRelayedPollReportsNoUncommittedClaims(t *testing.T) {
	_, follower := connectGroupNodes(t)
	poll, done := &Poll{Wait: true}, make(chan struct{})
	poll.Done = CompleterFunc(func(*core.Loop) { close(done) })
	poll.request = poll
	poll.Claims = slices.Grow(poll.Claims, 1)[:1]
	follower.On(follower.shard, func(l *core.Loop) {
		follower.shard.Lane().Link().Close(l) // makes the attempt fail
		route.StartRelay(l, follower.shard.Target(), (*relayed)(&poll.Header), true).Cancel(l)
	})
	<-done
	shardtest.Check(t, "outcome", poll.Outcome, model.Succeeded)
	shardtest.Check(t, "claims", len(poll.Claims), 0)
}

func TestForwardedPollHasAByteLimit(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	const size = logread.MaxPageBytes / 8
	large := append(binary.BigEndian.AppendUint32(nil, size), make([]byte, size)...)
	for range 12 {
		leader.Publish(leader.shard, &shard.Append{Records: large, RecordCount: 1})
	}
	poll := doRelayed(follower, &Poll{MaxRecords: 1 << 30, MaxBytes: 1 << 30})
	shardtest.Check(t, "records", len(poll.RecordsInMemory(nil)), 8)
}

func TestForwardedPollsThatHoldRecordsAreLimited(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	poll := func() *Poll { return doRelayed(follower, &Poll{MaxRecords: 1}) }
	shardtest.Check(t, "records of an empty shard", follower.polled(poll()), "")
	leader.Fill(leader.shard, 0, 2*maxForwardedPolls)
	var held *Poll
	for range maxForwardedPolls {
		held = poll()
		shardtest.Check(t, "records within the limit", len(held.forwardedRecords), 1)
	}
	shardtest.Check(t, "records beyond the limit", follower.polled(poll()), "")
	held.Release()
	shardtest.Check(t, "records kept after Release", len(held.forwardedRecords), 0)
	shardtest.Check(t, "records after Release", follower.polled(poll()), fmt.Sprint(maxForwardedPolls, "/1"))
}

func TestForwardedDeadLetterKeepsItsReason(t *testing.T) {
	leader, follower := connectGroupNodes(t)
	leader.Fill(leader.shard, 0, 1)
	poll := doRelayed(follower, &Poll{MaxRecords: 1})
	poll.RejectOversizedOffCore(&poll.RecordsInMemory(nil)[0])
	poll.Release()
	leader.Eventually(leader.shard, "the record is a dead letter", func(*core.Loop) bool {
		return len(groupsOf(leader.shard).store.Group("g").DeadLetters()) == 1
	})
	letters := must(leader.T, leader.shard, &Admin{Op: ListDeadLetters}).DeadLetters
	dead, err := ReadDeadLetterOffCore(t.Context(), leader.shard, letters[0])
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "reason", dead.Reason, queuestate.ReasonTooLarge)
}
