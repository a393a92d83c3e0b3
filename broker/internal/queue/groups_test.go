package queue

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

func TestGroupPollAckNackAndExpiry(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	refused := func(want model.Outcome, r Request) *Header {
		t.Helper()
		a := doGroup(b.T, s, r).Head()
		if a.Outcome != want {
			t.Errorf("request %+v: %v, want %v", r, a.Outcome, want)
		}
		return a
	}
	shardtest.Check(t, "a poll of an empty shard", b.poll(s, 10), "")
	shardtest.Check(t, "it exists", b.info(s).Exists, false)
	b.Fill(s, 0, 10)
	shardtest.Check(t, "the first poll", b.poll(s, 3), "0/1 1/1 2/1")
	shardtest.Check(t, "another one", b.poll(s, 2), "3/1 4/1")

	refused(model.OffsetOutOfRange, &Settle{Op: Ack, Offset: 10})
	shardtest.Check(t, "next", refused(model.NotDelivered, &Settle{Op: Ack, Offset: 7}).NextOffset, 5)
	refused(model.NotDelivered, &Settle{Header: Header{Group: "unknown"}, Op: Nack, Offset: 0})
	must(b.T, s, &Settle{Op: Ack, Offset: 1})
	must(b.T, s, &Settle{Op: Ack, Offset: 1}) // again
	refused(model.StaleClaim, &Settle{Op: Nack, Offset: 1, Attempts: 1})
	refused(model.StaleClaim, &Settle{Op: Extend, Offset: 2, Attempts: 2, Delay: time.Minute})
	shardtest.Check(t, "granted", must(b.T, s, &Settle{Op: Extend, Offset: 2, Attempts: 1, Delay: 100 * time.Hour}).GrantedDelay, 12*time.Hour)
	must(b.T, s, &Settle{Op: Nack, Offset: 4, Attempts: 1})
	must(b.T, s, &Settle{Op: Nack, Offset: 0, Delay: time.Second})
	shardtest.Check(t, "owed before new", b.poll(s, 2), "4/2 5/1")
	i := b.info(s)
	shardtest.Check(t, "position", i.Position, 0)
	shardtest.Check(t, "next", i.NextOffset, 6)
	shardtest.Check(t, "tail", i.Tail, 10)
	shardtest.Check(t, "in flight or delayed", i.InFlight+i.Delayed, 5) // 0 2 3 4 5
	shardtest.Check(t, "delayed", i.Delayed, 1)
	b.advanceGroups(s, time.Second)
	shardtest.Check(t, "after the delay", b.poll(s, 1), "0/2")
	b.advanceGroups(s, 30*time.Second)
	shardtest.Check(t, "after the visibility timeout", b.poll(s, 100), "0/3 3/2 4/3 5/2 6/1 7/1 8/1 9/1") // 2 is extended

	refused(model.OffsetOutOfRange, &Admin{Op: Seek, Start: record.Start{Kind: record.StartOffset, Offset: 11}})
	a := must(b.T, s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartLatest}, OnlyIfNewGroup: true})
	shardtest.Check(t, "moved", a.Applied, false)
	shardtest.Check(t, "at", a.Position, 0)
	a = must(b.T, s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartOffset, Offset: 8}})
	shardtest.Check(t, "moved", a.Applied, true)
	shardtest.Check(t, "after a seek", b.poll(s, 100), "8/1 9/1")
	shardtest.Check(t, "there was one", must(b.T, s, &Admin{Op: Delete}).Applied, true)
	shardtest.Check(t, "there is one", must(b.T, s, &Admin{Op: Delete}).Applied, false)
	shardtest.Check(t, "from the beginning", b.poll(s, 1), "0/1")
}

func TestWaitingPollsShareRecords(t *testing.T) {
	b := openBroker(t, withLimits(Limits{MaxInFlight: 12}), shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	var polls []groupDone[*Poll]
	var first *Poll
	for range 5 {
		r := &Poll{MaxRecords: 100, Wait: true}
		polls = append(polls, submitGroup(b.T, s, r))
		if first == nil {
			first = r
		}
	}
	b.On(s, func(l *core.Loop) { Cancel(l, s, first) })
	shardtest.Check(t, "the one that is ended", b.polled(waitGroup(b.T, polls[0])), "")
	b.On(s, func(l *core.Loop) { Cancel(l, s, first) }) // already completed
	b.Fill(s, 0, 2)
	shardtest.Check(t, "the oldest", b.polled(waitGroup(b.T, polls[1])), "0/1")
	shardtest.Check(t, "the next", b.polled(waitGroup(b.T, polls[2])), "1/1")
	b.Fill(s, 2, 20)
	shardtest.Check(t, "half of what may be in flight", b.polled(waitGroup(b.T, polls[3])), "2/1 3/1 4/1 5/1 6/1")
	shardtest.Check(t, "the other half", b.polled(waitGroup(b.T, polls[4])), "7/1 8/1 9/1 10/1 11/1")
	shardtest.Check(t, "at the cap", b.poll(s, 1), "")
	shardtest.Check(t, "polls at the cap", CountersOf(s.Host()).PollsAtInFlightLimit.Load(), 1)
	waiting := submitGroup(b.T, s, &Poll{MaxRecords: 100, Wait: true})
	must(b.T, s, &Settle{Op: Ack, Offset: 3})
	shardtest.Check(t, "below the in-flight limit", b.polled(waitGroup(b.T, waiting)), "12/1")
	waiting = submitGroup(b.T, s, &Poll{MaxRecords: 100, Wait: true})
	must(b.T, s, &Settle{Op: Nack, Offset: 3}) // settled
	must(b.T, s, &Settle{Op: Nack, Offset: 4})
	shardtest.Check(t, "after a nack", b.polled(waitGroup(b.T, waiting)), "4/2")
	waiting = submitGroup(b.T, s, &Poll{MaxRecords: 1, Wait: true})
	b.advanceGroups(s, 30*time.Second)
	shardtest.Check(t, "after a lease expires", b.polled(waitGroup(b.T, waiting)), "0/2")
	waiting = submitGroup(b.T, s, &Poll{Header: Header{Group: "other"}, MaxRecords: 1, Wait: true})
	shardtest.Check(t, "another group", b.polled(waitGroup(b.T, waiting)), "0/1")
	must(b.T, s, &Admin{Header: Header{Group: "idle"}, Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	waiting = submitGroup(b.T, s, &Poll{Header: Header{Group: "idle"}, MaxRecords: 1, Wait: true})
	b.Delete("s")
	shardtest.Check(t, "when the stream is deleted", waitGroup(b.T, waiting).Outcome, model.StreamDeleted)
}

// A notification poll reports that records are available. If its offer is not claimed, the next
// poll is notified.
func TestNotificationPolls(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	var polls []groupDone[*Poll]
	for range 4 {
		polls = append(polls, submitGroup(b.T, s, &Poll{Wait: true}))
	}
	b.Fill(s, 0, 1)
	waitGroup(b.T, polls[0])
	b.On(s, func(*core.Loop) { shardtest.Check(t, "others are told", len(polls[1]), 0) })
	b.advanceGroups(s, leaseCheckInterval)
	waitGroup(b.T, polls[1])
	shardtest.Check(t, "one takes it", b.poll(s, 1), "0/1")
	b.advanceGroups(s, leaseCheckInterval)
	b.On(s, func(*core.Loop) { shardtest.Check(t, "others are told", len(polls[2]), 0) })
	b.Fill(s, 1, 10)
	waitGroup(b.T, polls[2])
	waitGroup(b.T, polls[3])
	last := submitGroup(b.T, s, &Poll{Wait: true})
	b.On(s, func(*core.Loop) { shardtest.Check(t, "it is told of what others have", len(last), 0) })
	b.advanceGroups(s, leaseCheckInterval)
	waitGroup(b.T, last)
}

func TestDeadLetters(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	limits := realTime(Limits{MaxAttempts: 2, DeadLetterBytes: 1 << 20})
	b := openBroker(t, limits, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	deadLetters := func() (all []record.Offset) {
		t.Helper()
		for _, letter := range must(b.T, s, &Admin{Op: ListDeadLetters}).DeadLetters {
			r, err := ReadDeadLetterOffCore(context.Background(), s, letter)
			want, _ := record.Next(shardtest.Records(letter.Offset, 1))
			if err != nil || r.Offset != letter.Offset || !bytes.Equal(r.Payload, want) {
				t.Fatalf("the letter of offset %d: %+v, %v", letter.Offset, r, err)
			}
			all = append(all, letter.Offset)
		}
		return all
	}
	b.Fill(s, 0, 10)
	shardtest.Check(t, "polled", b.poll(s, 4), "0/1 1/1 2/1 3/1")
	must(b.T, s, &Settle{Op: DeadLetter, Offset: 2})
	shardtest.Check(t, "dead", fmt.Sprint(deadLetters()), "[2]")
	must(b.T, s, &Settle{Op: Nack, Offset: 1})
	must(b.T, s, &Settle{Op: Nack, Offset: 3})
	shardtest.Check(t, "a last attempt comes alone", b.poll(s, 4), "1/2")
	shardtest.Check(t, "and the next", b.poll(s, 4), "3/2")
	// no delay applies after the last attempt
	must(b.T, s, &Settle{Op: Nack, Offset: 1, Delay: time.Hour})
	b.waitDeadLetters(s, 2)
	b.advanceGroups(s, time.Minute)
	b.waitDeadLetters(s, 3)
	shardtest.Check(t, "dead", fmt.Sprint(deadLetters()), "[1 2 3]")
	b.Trim(s, 5)
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}

	b = openBroker(t, limits, d)
	s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	shardtest.Check(t, "after a restart, without their records", fmt.Sprint(deadLetters()), "[1 2 3]")
	must(b.T, s, &Admin{Op: DiscardDeadLetter, Offset: 2})
	must(b.T, s, &Admin{Op: DiscardDeadLetter, Offset: 2}) // again
	shardtest.Check(t, "no dead letter", doGroup(b.T, s, &Admin{Op: Redrive, Offset: 2}).Outcome, model.DeadLetterNotFound)
	must(b.T, s, &Admin{Op: Redrive, Offset: 1})
	shardtest.Check(t, "a letter that is owed again", b.poll(s, 2), "1/1 5/1(1)")
	i := b.info(s)
	// record 0 was in flight, and record 4 was never delivered
	shardtest.Check(t, "lost to retention", i.LostRecords, 2)
	must(b.T, s, &Settle{Op: Nack, Offset: 1})
	shardtest.Check(t, "its last attempt", b.poll(s, 2), "1/2")
	must(b.T, s, &Settle{Op: Nack, Offset: 1})
	b.waitDeadLetters(s, 2)
	shardtest.Check(t, "dead", fmt.Sprint(deadLetters()), "[1 3]")
}

// At the dead letter limit, further records are redelivered after the longest retry delay.
func TestDeadLetterSizeIsLimited(t *testing.T) {
	limits := withLimits(Limits{MaxAttempts: 1, DeadLetterBytes: 3 * 4096})
	b := openBroker(t, limits, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 5)
	shardtest.Check(t, "polled", b.poll(s, 5), "0/1 1/1 2/1 3/1 4/1")
	b.advanceGroups(s, 30*time.Second)
	b.Eventually(s, "dead letters up to the limit", func(*core.Loop) bool {
		g := groupsOf(s).store.Group("g")
		n, _ := g.DeadLetterTotals()
		return n == 3 && g.InFlight() == 2 && g.Counts().AwaitingRedelivery == 0
	})
	shardtest.Check(t, "nothing is delivered", b.poll(s, 5), "")
	shardtest.Check(t, "a consumer hears of it", doGroup(b.T, s, &Settle{Op: DeadLetter, Offset: b.info(s).Position}).Outcome, model.DeadLettersFull)
	b.advanceGroups(s, deadLettersFullDelay)
	left := b.poll(s, 5)
	shardtest.Check(t, "the last attempt again", strings.Count(left, "/1"), 2)
	for _, letter := range must(b.T, s, &Admin{Op: ListDeadLetters}).DeadLetters[:2] {
		must(b.T, s, &Admin{Op: DiscardDeadLetter, Offset: letter.Offset})
	}
	b.advanceGroups(s, 30*time.Second)
	b.waitDeadLetters(s, 3)
	shardtest.Check(t, "in flight", b.info(s).InFlight, 0)
}

// Acknowledgements survive a restart, however many gaps there are between them (pulsar 25540).
func TestAckGapsSurviveRestart(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	limits := realTime(Limits{MaxInFlight: 1 << 20})
	b := openBroker(t, limits, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const n = 24_000
	b.Fill(s, 0, n)
	for i := 0; i < n; i += 1000 {
		b.poll(s, 1000)
	}
	done := make(groupDone[*Settle], n)
	b.On(s, func(l *core.Loop) {
		for o := record.Offset(0); o < n; o += 2 {
			Submit(l, s, &Settle{Header: Header{Group: "g", Done: done}, Op: Ack, Offset: o})
		}
	})
	for range n / 2 {
		shardtest.Check(t, "outcome", waitGroup(b.T, done).Outcome, model.Succeeded)
	}
	before := b.info(s)
	d = d.CrashImage()
	b.Close()
	b = openBroker(t, limits, d)
	s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	shardtest.Check(t, "the group", fmt.Sprint(b.info(s)), fmt.Sprint(before))
	b.advanceGroups(s, time.Hour)
	next := record.Offset(1)
	for next < n {
		r := doGroup(b.T, s, &Poll{MaxRecords: 1000})
		for _, c := range r.Claims {
			if c.From != next || c.To != next+1 || c.Attempts != 2 {
				t.Fatalf("%+v is delivered, want %d", c, next)
			}
			next += 2
		}
		r.Release()
	}
}

// A late ack that identifies its delivery does not settle another consumer's delivery (nats-server
// 4786).
func TestLateAckDoesNotSettleRedelivery(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 2)
	shardtest.Check(t, "polled", b.poll(s, 2), "0/1 1/1")
	b.advanceGroups(s, 30*time.Second)
	// late, but the record has not been redelivered
	must(b.T, s, &Settle{Op: Ack, Offset: 0, Attempts: 1})
	shardtest.Check(t, "delivered again", b.poll(s, 2), "1/2")
	shardtest.Check(t, "of the first delivery", doGroup(b.T, s, &Settle{Op: Ack, Offset: 1, Attempts: 1}).Outcome, model.StaleClaim)
	shardtest.Check(t, "in flight", b.info(s).InFlight, 1)
	must(b.T, s, &Settle{Op: Ack, Offset: 1, Attempts: 2})
}

// A member that reconnects gets its leased records immediately, and only once (nats-server 4627).
func TestReconnectedMemberReclaimsLeases(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 6)
	poll := func(name string, connection uint64, limit int) string {
		t.Helper()
		return b.polled(doGroup(b.T, s, &Poll{MaxRecords: limit, MemberID: MemberID("me", name), ReclaimLeases: true, ConnectionID: connection}))
	}
	shardtest.Check(t, "a", poll("a", 1, 2), "0/1 1/1")
	shardtest.Check(t, "b", poll("b", 2, 1), "2/1")
	shardtest.Check(t, "a again", poll("a", 1, 1), "3/1")
	must(b.T, s, &Settle{Op: Ack, Offset: 1})
	shardtest.Check(t, "a over another connection", poll("a", 3, 10), "0/2 3/2 4/1 5/1")
	shardtest.Check(t, "and once more", poll("a", 3, 10), "")
}

// A delivery waits for its commit only if the group allows one record in flight.
func TestStrictOrderWaitsForDeliveryCommit(t *testing.T) {
	disk := faultfs.New(64 << 20)
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: "d", WAL: wal.Options{FS: disk}})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 3)
	must(b.T, s, &Admin{Header: Header{Group: "strict"}, Op: Configure, Config: queuestate.Config{MaxInFlight: 1}})
	gate := make(chan struct{})
	disk.OnOp(func(faultfs.Op) { <-gate })
	shardtest.Check(t, "an ordinary group", b.poll(s, 3), "0/1 1/1 2/1")
	strict := submitGroup(b.T, s, &Poll{Header: Header{Group: "strict"}, MaxRecords: 3})
	b.On(s, func(*core.Loop) { shardtest.Check(t, "responses before the disk", len(strict), 0) })
	close(gate)
	shardtest.Check(t, "one at a time", b.polled(waitGroup(b.T, strict)), "0/1")
	waiting := submitGroup(b.T, s, &Poll{Header: Header{Group: "strict"}, MaxRecords: 3, Wait: true})
	must(b.T, s, &Settle{Header: Header{Group: "strict"}, Op: Nack, Offset: 0})
	shardtest.Check(t, "nothing overtakes", b.polled(waitGroup(b.T, waiting)), "0/2")
	must(b.T, s, &Settle{Header: Header{Group: "strict"}, Op: Ack, Offset: 0})
	shardtest.Check(t, "the next", b.polled(doGroup(b.T, s, &Poll{Header: Header{Group: "strict"}, MaxRecords: 3})), "1/1")
}

// Records deleted by retention are settled, counted as lost and skipped (redis 6199). Retention by
// groups deletes only records that all groups have settled.
func TestGroupsAndRetention(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	stream := b.Stream(model.StreamConfig{Name: "s", Durable: true})
	s := stream.Shards()[0]
	b.Fill(s, 0, 20)
	shardtest.Check(t, "polled", b.poll(s, 3), "0/1 1/1 2/1")
	b.Trim(s, 7)
	// acknowledging a trimmed record is not an error
	must(b.T, s, &Settle{Op: Ack, Offset: 1})
	b.advanceGroups(s, time.Minute)
	shardtest.Check(t, "behind what is gone", b.poll(s, 2), "7/1(4) 8/1")
	i := b.info(s)
	shardtest.Check(t, "lost", i.LostRecords, 7)
	shardtest.Check(t, "position", i.Position, 7)

	stream.SetSettings(model.Settings{Retention: model.Retention{SettledGroups: "g,other"}})
	stream.ScheduleRetention()
	sweep := func(what string, want record.Offset) {
		t.Helper()
		b.Eventually(s, what, func(l *core.Loop) bool {
			b.Clock.Add(int64(time.Second))
			return groupsOf(s).store.startOffset() == want
		})
	}
	must(b.T, s, &Settle{Op: Ack, Offset: 7})
	for range 10 {
		b.advanceGroups(s, time.Second)
	}
	b.On(s, func(*core.Loop) {
		shardtest.Check(t, "start while a group is missing", groupsOf(s).store.startOffset(), 7)
	})
	must(b.T, s, &Admin{Header: Header{Group: "other"}, Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	sweep("the start behind what both have finished", 8)
}

// A client that invents group names gets at most the shard's limit, and rejected groups leave no
// state.
func TestTooManyGroups(t *testing.T) {
	b := openBroker(t, shardtest.Options{SkipOwnerChecks: true}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	const n = 100_000
	done, limit := make(groupDone[*Poll], n), LimitsOf(s).MaxPerShard
	for from := 0; from < n; from += 1000 {
		b.On(s, func(l *core.Loop) {
			for i := from; i < from+1000; i++ {
				Submit(l, s, &Poll{Header: Header{Group: fmt.Sprint(i), Done: done}, MaxRecords: 1, Wait: true})
			}
		})
	}
	outcomes := map[model.Outcome]int{}
	for range n {
		r := waitGroup(b.T, done)
		outcomes[r.Outcome]++
		r.Release()
	}
	groups, waiting := len(groupsOf(s).store.Groups()), len(groupsOf(s).waiting.byGroup)
	if outcomes[model.Succeeded] != limit || outcomes[model.TooManyGroups] != n-limit || groups != limit ||
		waiting > 0 {
		t.Errorf("%v, %d groups, %d polls wait", outcomes, groups, waiting)
	}
}

// A query that follows the failure of a last attempt includes the dead letter, although the shard creates dead
// letters in rounds in the background. A query waits for a limited number of rounds.
func TestGroupQueriesAwaitDeadLetters(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const awaited = maxAwaitedDeadLetterRounds * maxConcurrentDeadLetters
	exhaust := func(from, to record.Offset) {
		b.Fill(s, from, to)
		must(b.T, s, &Admin{Op: Configure, Config: queuestate.Config{MaxAttempts: 5}})
		b.poll(s, int(to-from))
		b.advanceGroups(s, time.Hour)
		must(b.T, s, &Admin{Op: Configure, Config: queuestate.Config{MaxAttempts: 1}})
	}
	exhaust(0, awaited)
	shardtest.Check(t, "position", b.info(s).Position, awaited)
	exhaust(awaited, 2*awaited)
	shardtest.Check(t, "dead letters", len(must(b.T, s, &Admin{Op: ListDeadLetters}).DeadLetters), 2*awaited)
	exhaust(2*awaited, 5*awaited)
	if info := b.info(s); info.AwaitingRedelivery == 0 || info.DeadLetters < 3*awaited {
		t.Errorf("the group is %+v, want %d new dead letters and a remainder", info, awaited)
	}
}

// Consumers ack, nack, ignore records or crash, while the broker shuts down, crashes or loses
// power. In the end every record is settled or dead-lettered, and no settled record is redelivered.
// Attempt counts are exact unless a crash loses deliveries.
func TestGroupRandomHistories(t *testing.T) {
	rounds := shardtest.Iterations(6, 20, 40)
	for seed := range rounds {
		rng := rand.New(rand.NewPCG(seed, 8))
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		limits := realTime(Limits{MaxAttempts: 3, MaxInFlight: 100})
		var b *broker
		var s *shard.Shard
		// The wall clock moves only with the test, so that no lease expires during a slow restart. It is ahead of
		// the lane's write times, which are a lower bound for the clock after a restart.
		var wallMicros atomic.Int64
		wallMicros.Store(time.Now().Add(24 * time.Hour).UnixMicro())
		limits.Host.NowMicros = wallMicros.Load
		advance := func(d time.Duration) {
			wallMicros.Add(d.Microseconds())
			b.advanceGroups(s, d)
		}
		open := func() {
			b = openBroker(t, limits, d)
			s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
		}
		open()
		const n = 300
		b.Fill(s, 0, n)
		attempts, finished, killed := map[record.Offset]uint16{}, map[record.Offset]bool{}, false
		var held []record.Offset
		step := func() {
			switch k := rng.IntN(10); {
			case k < 3 || len(held) == 0:
				r := doGroup(b.T, s, &Poll{MaxRecords: 1 + rng.IntN(20)})
				for _, c := range r.Claims {
					for o := c.From; o < c.To; o++ {
						if finished[o] || c.Attempts > 3 || c.Attempts != attempts[o]+1 && (!killed || c.Attempts > attempts[o]+1) {
							t.Fatalf("seed %d: offset %d comes with attempt %d after %d; finished: %v", seed, o, c.Attempts, attempts[o], finished[o])
						}
						attempts[o] = c.Attempts
						held = append(held, o)
					}
				}
				r.Release()
			case k < 8:
				i := rng.IntN(len(held))
				o := held[i]
				held = slices.Delete(held, i, i+1)
				switch r := doGroup(b.T, s, &Settle{Op: Ack, Offset: o, Attempts: uint32(attempts[o])}); r.Outcome {
				case model.Succeeded:
					finished[o] = true
				// the record is a dead letter, or a crash has lost the delivery
				case model.StaleClaim:
				default:
					t.Fatalf("seed %d: ack of %d: %v", seed, o, r.Outcome)
				}
			case k < 9:
				doGroup(b.T, s, &Settle{Op: Nack, Offset: held[rng.IntN(len(held))], Delay: time.Duration(rng.IntN(2)) * time.Second})
			default:
				advance(time.Duration(rng.IntN(20)) * time.Second)
			}
		}
		for range 5 {
			for range rng.IntN(80) {
				step()
			}
			var before Info // the response waits until all deliveries are committed
			if rng.IntN(2) == 0 {
				before = b.info(s)
			}
			switch rng.IntN(3) {
			case 0:
				d.WAL.FS = disk.CrashProcess()
				b.Close()
				killed = killed || !before.Exists
			case 1: // power cut
				d.WAL.FS = disk.Crash([]faultfs.CrashMode{faultfs.DropUnsynced, faultfs.TearAt4KiB, faultfs.KeepRandomSectors}[rng.IntN(3)], rng)
				b.Close()
				killed = killed || !before.Exists
			default:
				if err := b.Close(); err != nil {
					t.Fatal(err)
				}
				d.WAL.FS = disk.CrashProcess()
			}
			disk = d.WAL.FS.(*faultfs.Disk)
			open()
			after := b.info(s)
			if before.Exists && (after.Position != before.Position || after.NextOffset != before.NextOffset) {
				t.Fatalf("seed %d: the group is %+v, was %+v", seed, after, before)
			}
		}
		for i := b.info(s); i.Position < n; i = b.info(s) {
			advance(time.Minute)
			held = nil
			step()
			for len(held) > 0 {
				step()
			}
		}
		deadLetters := must(b.T, s, &Admin{Op: ListDeadLetters}).DeadLetters
		for _, letter := range deadLetters {
			if finished[letter.Offset] {
				t.Errorf("seed %d: offset %d was finished and is a dead letter", seed, letter.Offset)
			}
		}
		shardtest.Check(t, "finished and dead", len(finished)+len(deadLetters), n)
		b.Close()
	}
}

// Groups read a backlog from the log at different speeds. Corrupt records are counted as lost, and
// all others are delivered once.
func TestGroupsSkipCorruptRecords(t *testing.T) {
	const total = 200
	disk := faultfs.New(64 << 20)
	d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{FS: disk, SegmentBytes: 1 << 20}}
	b := openBroker(t, shardtest.Options{}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for n := range byte(total) {
		b.Publish(s, &shard.Append{Records: record.Append(nil, bytes.Repeat([]byte{n}, 10<<10)), RecordCount: 1})
	}
	b.Close()
	for _, name := range disk.FileNames() {
		if at := bytes.Index(disk.ReadFile(name), bytes.Repeat([]byte{17}, 100)); at > 0 {
			disk.FlipBit(name, int64(at), 3)
		}
	}
	b = openBroker(t, shardtest.Options{}, d)
	s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	seen := map[string][]byte{}
	for range total {
		for name, limit := range map[string]int{"slow": 1, "g": 7} {
			r := must(b.T, s, &Poll{Header: Header{Group: name}, MaxRecords: limit})
			list, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
			shardtest.Check(t, "error", err, nil)
			for _, rec := range list {
				shardtest.Check(t, "payload", rec.Payload[0], byte(rec.Offset))
				seen[name] = append(seen[name], rec.Payload[0])
			}
			r.Release()
		}
	}
	shardtest.Check(t, "records", len(seen["g"]), total-1)
	shardtest.Check(t, "of the other group", string(seen["slow"]), string(seen["g"]))
	shardtest.Check(t, "lost", b.info(s).LostRecords, 1)
}
