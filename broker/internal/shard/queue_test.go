package shard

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

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// groupDone is a GroupCompleter that sends responses to a channel.
type groupDone chan *GroupRequest

func (d groupDone) OnGroupResponse(_ *core.Loop, r *GroupRequest) { d <- r }

// submitGroup submits r and returns the channel that receives its response.
func (b *broker) submitGroup(s *Shard, r *GroupRequest) groupDone {
	b.t.Helper()
	done := make(groupDone, 1)
	r.Done = done
	if r.Group == "" {
		r.Group = "g"
	}
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitGroup(l, r) })); err != nil {
		b.t.Fatal(err)
	}
	return done
}

func (b *broker) waitGroup(done groupDone) *GroupRequest {
	b.t.Helper()
	select {
	case r := <-done:
		return r
	case <-time.After(30 * time.Second):
		b.t.Fatal("no response to a group request within 30 s")
		return nil
	}
}

func (b *broker) doGroup(s *Shard, r GroupRequest) *GroupRequest {
	b.t.Helper()
	return b.waitGroup(b.submitGroup(s, &r))
}

// must executes r and fails the test unless it succeeds.
func (b *broker) must(s *Shard, r GroupRequest) *GroupRequest {
	b.t.Helper()
	a := b.doGroup(s, r)
	if a.Outcome != model.Succeeded {
		b.t.Fatalf("request %d about offset %d: %v", r.Op, r.Offset, a.Outcome)
	}
	return a
}

// polled returns the records of a poll as "offset/attempts", and checks their payloads.
func (b *broker) polled(r *GroupRequest) string {
	b.t.Helper()
	if r.Outcome != model.Succeeded {
		b.t.Fatalf("a poll ends with %v", r.Outcome)
	}
	list, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	if err != nil {
		b.t.Fatal(err)
	}
	var all []string
	for _, rec := range list {
		if want, _ := record.Next(records(rec.Offset, 1)); !bytes.Equal(rec.Payload, want) {
			b.t.Errorf("offset %d has the payload %q, want %q", rec.Offset, rec.Payload, want)
		}
		text := fmt.Sprintf("%d/%d", rec.Offset, rec.Attempts)
		if rec.LostBefore > 0 {
			text += fmt.Sprintf("(%d)", rec.LostBefore)
		}
		all = append(all, text)
	}
	r.Release()
	return strings.Join(all, " ")
}

func (b *broker) poll(s *Shard, limit int) string {
	b.t.Helper()
	return b.polled(b.doGroup(s, GroupRequest{MaxRecords: limit}))
}

func (b *broker) info(s *Shard) GroupInfo {
	b.t.Helper()
	return b.must(s, GroupRequest{Op: GroupDescribe}).Info
}

// waitDeadLetters waits until the group has the given number of dead letters.
func (b *broker) waitDeadLetters(s *Shard, want int) {
	b.t.Helper()
	b.eventually(s, fmt.Sprint(want, " dead letters"), func(*core.Loop) bool {
		// the shard dead-letters a few records per check
		b.clock.Add(int64(leaseCheckInterval))
		n, _ := s.groups.Group("g").DeadLetterTotals()
		return n == want
	})
}

// realTime returns options under which a restarted broker's clock continues from its predecessor's.
func realTime(limits GroupLimits) options {
	return options{skipOwnerChecks: true, host: HostConfig{Groups: limits, NowMicros: func() int64 { return time.Now().UnixMicro() }}}
}

// advanceGroups advances the clock and waits for the shard's groups to process the new time.
func (b *broker) advanceGroups(s *Shard, d time.Duration) {
	b.t.Helper()
	b.advance(d)
	b.on(s, func(*core.Loop) {})
}

func TestGroupPollAckNackAndExpiry(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	refused := func(want model.Outcome, r GroupRequest) *GroupRequest {
		t.Helper()
		a := b.doGroup(s, r)
		if a.Outcome != want {
			t.Errorf("request %d about offset %d: %v, want %v", r.Op, r.Offset, a.Outcome, want)
		}
		return a
	}
	check(t, "a poll of an empty shard", b.poll(s, 10), "")
	check(t, "it exists", b.info(s).Exists, false)
	b.fill(s, 0, 10)
	check(t, "the first poll", b.poll(s, 3), "0/1 1/1 2/1")
	check(t, "another one", b.poll(s, 2), "3/1 4/1")

	refused(model.OffsetOutOfRange, GroupRequest{Op: GroupAck, Offset: 10})
	check(t, "next", refused(model.NotDelivered, GroupRequest{Op: GroupAck, Offset: 7}).Position, 5)
	refused(model.NotDelivered, GroupRequest{Op: GroupNack, Offset: 0, Group: "unknown"})
	b.must(s, GroupRequest{Op: GroupAck, Offset: 1})
	b.must(s, GroupRequest{Op: GroupAck, Offset: 1}) // again
	refused(model.StaleClaim, GroupRequest{Op: GroupNack, Offset: 1, Attempts: 1})
	refused(model.StaleClaim, GroupRequest{Op: GroupExtend, Offset: 2, Attempts: 2, Delay: time.Minute})
	check(t, "granted", b.must(s, GroupRequest{Op: GroupExtend, Offset: 2, Attempts: 1, Delay: 100 * time.Hour}).GrantedDelay, 12*time.Hour)
	b.must(s, GroupRequest{Op: GroupNack, Offset: 4, Attempts: 1})
	b.must(s, GroupRequest{Op: GroupNack, Offset: 0, Delay: time.Second})
	check(t, "owed before new", b.poll(s, 2), "4/2 5/1")
	i := b.info(s)
	check(t, "position", i.Position, 0)
	check(t, "next", i.NextOffset, 6)
	check(t, "tail", i.Tail, 10)
	check(t, "in flight or delayed", i.InFlight+i.Delayed, 5) // 0 2 3 4 5
	check(t, "delayed", i.Delayed, 1)
	b.advanceGroups(s, time.Second)
	check(t, "after the delay", b.poll(s, 1), "0/2")
	b.advanceGroups(s, 30*time.Second)
	check(t, "after the visibility timeout", b.poll(s, 100), "0/3 3/2 4/3 5/2 6/1 7/1 8/1 9/1") // 2 is extended

	refused(model.OffsetOutOfRange, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartOffset, Offset: 11}})
	a := b.must(s, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartLatest}, OnlyIfNewGroup: true})
	check(t, "moved", a.Applied, false)
	check(t, "at", a.Position, 0)
	a = b.must(s, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartOffset, Offset: 8}})
	check(t, "moved", a.Applied, true)
	check(t, "after a seek", b.poll(s, 100), "8/1 9/1")
	check(t, "there was one", b.must(s, GroupRequest{Op: GroupDelete}).Applied, true)
	check(t, "there is one", b.must(s, GroupRequest{Op: GroupDelete}).Applied, false)
	check(t, "from the beginning", b.poll(s, 1), "0/1")
}

func TestWaitingPollsShareRecords(t *testing.T) {
	b := openBroker(t, options{host: HostConfig{Groups: GroupLimits{MaxInFlight: 12}}}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	var polls []groupDone
	var first *GroupRequest
	for range 5 {
		r := &GroupRequest{MaxRecords: 100, Wait: true}
		polls = append(polls, b.submitGroup(s, r))
		if first == nil {
			first = r
		}
	}
	b.on(s, func(l *core.Loop) { s.CancelPoll(l, first) })
	check(t, "the one that is ended", b.polled(b.waitGroup(polls[0])), "")
	b.on(s, func(l *core.Loop) { s.CancelPoll(l, first) }) // already completed
	b.fill(s, 0, 2)
	check(t, "the oldest", b.polled(b.waitGroup(polls[1])), "0/1")
	check(t, "the next", b.polled(b.waitGroup(polls[2])), "1/1")
	b.fill(s, 2, 20)
	check(t, "half of what may be in flight", b.polled(b.waitGroup(polls[3])), "2/1 3/1 4/1 5/1 6/1")
	check(t, "the other half", b.polled(b.waitGroup(polls[4])), "7/1 8/1 9/1 10/1 11/1")
	check(t, "at the cap", b.poll(s, 1), "")
	check(t, "polls at the cap", s.host.GroupCounters().PollsAtInFlightLimit.Load(), 1)
	waiting := b.submitGroup(s, &GroupRequest{MaxRecords: 100, Wait: true})
	b.must(s, GroupRequest{Op: GroupAck, Offset: 3})
	check(t, "below the in-flight limit", b.polled(b.waitGroup(waiting)), "12/1")
	waiting = b.submitGroup(s, &GroupRequest{MaxRecords: 100, Wait: true})
	b.must(s, GroupRequest{Op: GroupNack, Offset: 3}) // settled
	b.must(s, GroupRequest{Op: GroupNack, Offset: 4})
	check(t, "after a nack", b.polled(b.waitGroup(waiting)), "4/2")
	waiting = b.submitGroup(s, &GroupRequest{MaxRecords: 1, Wait: true})
	b.advanceGroups(s, 30*time.Second)
	check(t, "after a lease expires", b.polled(b.waitGroup(waiting)), "0/2")
	waiting = b.submitGroup(s, &GroupRequest{MaxRecords: 1, Wait: true, Group: "other"})
	check(t, "another group", b.polled(b.waitGroup(waiting)), "0/1")
	b.must(s, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartLatest}, Group: "idle"})
	waiting = b.submitGroup(s, &GroupRequest{MaxRecords: 1, Wait: true, Group: "idle"})
	b.delete("s")
	check(t, "when the stream is deleted", b.waitGroup(waiting).Outcome, model.StreamDeleted)
}

// A notification poll reports that records are available. If its offer is not claimed, the next
// poll is notified.
func TestNotificationPolls(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	var polls []groupDone
	for range 4 {
		polls = append(polls, b.submitGroup(s, &GroupRequest{Wait: true}))
	}
	b.fill(s, 0, 1)
	b.waitGroup(polls[0])
	b.on(s, func(*core.Loop) { check(t, "others are told", len(polls[1]), 0) })
	b.advanceGroups(s, leaseCheckInterval)
	b.waitGroup(polls[1])
	check(t, "one takes it", b.poll(s, 1), "0/1")
	b.advanceGroups(s, leaseCheckInterval)
	b.on(s, func(*core.Loop) { check(t, "others are told", len(polls[2]), 0) })
	b.fill(s, 1, 10)
	b.waitGroup(polls[2])
	b.waitGroup(polls[3])
	last := b.submitGroup(s, &GroupRequest{Wait: true})
	b.on(s, func(*core.Loop) { check(t, "it is told of what others have", len(last), 0) })
	b.advanceGroups(s, leaseCheckInterval)
	b.waitGroup(last)
}

func TestDeadLetters(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	limits := realTime(GroupLimits{MaxAttempts: 2, DeadLetterBytes: 1 << 20})
	b := openBroker(t, limits, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	deadLetters := func() (all []record.Offset) {
		t.Helper()
		for _, letter := range b.must(s, GroupRequest{Op: GroupListDeadLetters}).DeadLetters {
			r, err := s.DeadLetterOffCore(context.Background(), letter)
			want, _ := record.Next(records(letter.Offset, 1))
			if err != nil || r.Offset != letter.Offset || !bytes.Equal(r.Payload, want) {
				t.Fatalf("the letter of offset %d: %+v, %v", letter.Offset, r, err)
			}
			all = append(all, letter.Offset)
		}
		return all
	}
	b.fill(s, 0, 10)
	check(t, "polled", b.poll(s, 4), "0/1 1/1 2/1 3/1")
	b.must(s, GroupRequest{Op: GroupDeadLetter, Offset: 2})
	check(t, "dead", fmt.Sprint(deadLetters()), "[2]")
	b.must(s, GroupRequest{Op: GroupNack, Offset: 1})
	b.must(s, GroupRequest{Op: GroupNack, Offset: 3})
	check(t, "a last attempt comes alone", b.poll(s, 4), "1/2")
	check(t, "and the next", b.poll(s, 4), "3/2")
	// no delay applies after the last attempt
	b.must(s, GroupRequest{Op: GroupNack, Offset: 1, Delay: time.Hour})
	b.waitDeadLetters(s, 2)
	b.advanceGroups(s, time.Minute)
	b.waitDeadLetters(s, 3)
	check(t, "dead", fmt.Sprint(deadLetters()), "[1 2 3]")
	b.trim(s, 5)
	if err := b.close(); err != nil {
		t.Fatal(err)
	}

	b = openBroker(t, limits, d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	check(t, "after a restart, without their records", fmt.Sprint(deadLetters()), "[1 2 3]")
	b.must(s, GroupRequest{Op: GroupDiscardDeadLetter, Offset: 2})
	b.must(s, GroupRequest{Op: GroupDiscardDeadLetter, Offset: 2}) // again
	check(t, "no dead letter", b.doGroup(s, GroupRequest{Op: GroupRedrive, Offset: 2}).Outcome, model.DeadLetterNotFound)
	b.must(s, GroupRequest{Op: GroupRedrive, Offset: 1})
	check(t, "a letter that is owed again", b.poll(s, 2), "1/1 5/1(1)")
	i := b.info(s)
	// record 0 was in flight, and record 4 was never delivered
	check(t, "lost to retention", i.LostRecords, 2)
	b.must(s, GroupRequest{Op: GroupNack, Offset: 1})
	check(t, "its last attempt", b.poll(s, 2), "1/2")
	b.must(s, GroupRequest{Op: GroupNack, Offset: 1})
	b.waitDeadLetters(s, 2)
	check(t, "dead", fmt.Sprint(deadLetters()), "[1 3]")
}

// At the dead letter limit, further records are redelivered after the longest retry delay.
func TestDeadLetterSizeIsLimited(t *testing.T) {
	limits := options{host: HostConfig{Groups: GroupLimits{MaxAttempts: 1, DeadLetterBytes: 3 * 4096}}}
	b := openBroker(t, limits, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 5)
	check(t, "polled", b.poll(s, 5), "0/1 1/1 2/1 3/1 4/1")
	b.advanceGroups(s, 30*time.Second)
	b.eventually(s, "dead letters up to the limit", func(*core.Loop) bool {
		g := s.groups.Group("g")
		n, _ := g.DeadLetterTotals()
		return n == 3 && g.InFlight() == 2 && g.Counts().AwaitingRedelivery == 0
	})
	check(t, "nothing is delivered", b.poll(s, 5), "")
	check(t, "a consumer hears of it", b.doGroup(s, GroupRequest{Op: GroupDeadLetter, Offset: b.info(s).Position}).Outcome, model.DeadLettersFull)
	b.advanceGroups(s, deadLettersFullDelay)
	left := b.poll(s, 5)
	check(t, "the last attempt again", strings.Count(left, "/1"), 2)
	for _, letter := range b.must(s, GroupRequest{Op: GroupListDeadLetters}).DeadLetters[:2] {
		b.must(s, GroupRequest{Op: GroupDiscardDeadLetter, Offset: letter.Offset})
	}
	b.advanceGroups(s, 30*time.Second)
	b.waitDeadLetters(s, 3)
	check(t, "in flight", b.info(s).InFlight, 0)
}

// Acknowledgements survive a restart, however many gaps there are between them (pulsar 25540).
func TestAckGapsSurviveRestart(t *testing.T) {
	d := onSimulatedDisk()
	limits := realTime(GroupLimits{MaxInFlight: 1 << 20})
	b := openBroker(t, limits, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const n = 24_000
	b.fill(s, 0, n)
	for i := 0; i < n; i += 1000 {
		b.poll(s, 1000)
	}
	done := make(groupDone, n)
	b.on(s, func(l *core.Loop) {
		for o := record.Offset(0); o < n; o += 2 {
			s.SubmitGroup(l, &GroupRequest{Op: GroupAck, Group: "g", Offset: o, Done: done})
		}
	})
	for range n / 2 {
		check(t, "outcome", b.waitGroup(done).Outcome, model.Succeeded)
	}
	before := b.info(s)
	d = d.crashImage()
	b.close()
	b = openBroker(t, limits, d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	check(t, "the group", fmt.Sprint(b.info(s)), fmt.Sprint(before))
	b.advanceGroups(s, time.Hour)
	next := record.Offset(1)
	for next < n {
		r := b.doGroup(s, GroupRequest{MaxRecords: 1000})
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
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 2)
	check(t, "polled", b.poll(s, 2), "0/1 1/1")
	b.advanceGroups(s, 30*time.Second)
	// late, but the record has not been redelivered
	b.must(s, GroupRequest{Op: GroupAck, Offset: 0, Attempts: 1})
	check(t, "delivered again", b.poll(s, 2), "1/2")
	check(t, "of the first delivery", b.doGroup(s, GroupRequest{Op: GroupAck, Offset: 1, Attempts: 1}).Outcome, model.StaleClaim)
	check(t, "in flight", b.info(s).InFlight, 1)
	b.must(s, GroupRequest{Op: GroupAck, Offset: 1, Attempts: 2})
}

// A member that reconnects gets its leased records immediately, and only once (nats-server 4627).
func TestReconnectedMemberReclaimsLeases(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 6)
	poll := func(name string, connection uint64, limit int) string {
		t.Helper()
		return b.polled(b.doGroup(s, GroupRequest{MaxRecords: limit, MemberID: GroupMemberID("me", name), ReclaimLeases: true, ConnectionID: connection}))
	}
	check(t, "a", poll("a", 1, 2), "0/1 1/1")
	check(t, "b", poll("b", 2, 1), "2/1")
	check(t, "a again", poll("a", 1, 1), "3/1")
	b.must(s, GroupRequest{Op: GroupAck, Offset: 1})
	check(t, "a over another connection", poll("a", 3, 10), "0/2 3/2 4/1 5/1")
	check(t, "and once more", poll("a", 3, 10), "")
}

// A delivery waits for its commit only if the group allows one record in flight.
func TestStrictOrderWaitsForDeliveryCommit(t *testing.T) {
	disk := faultfs.New(64 << 20)
	b := openBroker(t, options{}, durable{dir: "d", wal: wal.Options{FS: disk}})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 3)
	b.must(s, GroupRequest{Op: GroupConfigure, Group: "strict", Config: GroupConfig{MaxInFlight: 1}})
	gate := make(chan struct{})
	disk.OnOp(func(faultfs.Op) { <-gate })
	check(t, "an ordinary group", b.poll(s, 3), "0/1 1/1 2/1")
	strict := b.submitGroup(s, &GroupRequest{Group: "strict", MaxRecords: 3})
	b.on(s, func(*core.Loop) { check(t, "responses before the disk", len(strict), 0) })
	close(gate)
	check(t, "one at a time", b.polled(b.waitGroup(strict)), "0/1")
	waiting := b.submitGroup(s, &GroupRequest{Group: "strict", MaxRecords: 3, Wait: true})
	b.must(s, GroupRequest{Op: GroupNack, Group: "strict", Offset: 0})
	check(t, "nothing overtakes", b.polled(b.waitGroup(waiting)), "0/2")
	b.must(s, GroupRequest{Op: GroupAck, Group: "strict", Offset: 0})
	check(t, "the next", b.polled(b.doGroup(s, GroupRequest{Group: "strict", MaxRecords: 3})), "1/1")
}

// Records deleted by retention are settled, counted as lost and skipped (redis 6199). Retention by
// groups deletes only records that all groups have settled.
func TestGroupsAndRetention(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true})
	s := stream.Shards()[0]
	b.fill(s, 0, 20)
	check(t, "polled", b.poll(s, 3), "0/1 1/1 2/1")
	b.trim(s, 7)
	// acknowledging a trimmed record is not an error
	b.must(s, GroupRequest{Op: GroupAck, Offset: 1})
	b.advanceGroups(s, time.Minute)
	check(t, "behind what is gone", b.poll(s, 2), "7/1(4) 8/1")
	i := b.info(s)
	check(t, "lost", i.LostRecords, 7)
	check(t, "position", i.Position, 7)

	stream.SetSettings(model.Settings{Retention: model.Retention{SettledGroups: "g,other"}})
	sweep := func(what string, want record.Offset) {
		t.Helper()
		b.eventually(s, what, func(l *core.Loop) bool {
			b.clock.Add(int64(retentionInterval))
			s.host.trackRetention(l, s)
			return s.log.startOffset == want
		})
	}
	b.must(s, GroupRequest{Op: GroupAck, Offset: 7})
	for range 10 {
		b.on(s, func(l *core.Loop) { s.host.trackRetention(l, s) })
		b.advanceGroups(s, retentionInterval)
	}
	b.on(s, func(*core.Loop) { check(t, "start while a group is missing", s.log.startOffset, 7) })
	b.must(s, GroupRequest{Op: GroupSeek, Group: "other", Start: record.Start{Kind: record.StartLatest}})
	sweep("the start behind what both have finished", 8)
}

// A client that invents group names gets at most the shard's limit, and rejected groups leave no
// state.
func TestTooManyGroups(t *testing.T) {
	b := openBroker(t, options{skipOwnerChecks: true}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	const n = 100_000
	done, limit := make(groupDone, n), s.GroupLimits().MaxPerShard
	for from := 0; from < n; from += 1000 {
		b.on(s, func(l *core.Loop) {
			for i := from; i < from+1000; i++ {
				s.SubmitGroup(l, &GroupRequest{Op: GroupPoll, Group: fmt.Sprint(i), MaxRecords: 1, Wait: true, Done: done})
			}
		})
	}
	outcomes := map[model.Outcome]int{}
	for range n {
		r := b.waitGroup(done)
		outcomes[r.Outcome]++
		r.Release()
	}
	if outcomes[model.Succeeded] != limit || outcomes[model.TooManyGroups] != n-limit || len(s.groups.Groups()) != limit || len(s.groups.waitingPolls) > 0 {
		t.Errorf("%v, %d groups, %d polls wait", outcomes, len(s.groups.Groups()), len(s.groups.waitingPolls))
	}
}

// A query that follows the failure of a last attempt includes the dead letter, although the shard creates dead
// letters in rounds in the background. A query waits for a limited number of rounds.
func TestGroupQueriesAwaitDeadLetters(t *testing.T) {
	b := openBroker(t, options{}, onSimulatedDisk())
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const awaited = maxAwaitedDeadLetterRounds * maxConcurrentDeadLetters
	exhaust := func(from, to record.Offset) {
		b.fill(s, from, to)
		b.must(s, GroupRequest{Op: GroupConfigure, Config: GroupConfig{MaxAttempts: 5}})
		b.poll(s, int(to-from))
		b.advanceGroups(s, time.Hour)
		b.must(s, GroupRequest{Op: GroupConfigure, Config: GroupConfig{MaxAttempts: 1}})
	}
	exhaust(0, awaited)
	check(t, "position", b.info(s).Position, awaited)
	exhaust(awaited, 2*awaited)
	check(t, "dead letters", len(b.must(s, GroupRequest{Op: GroupListDeadLetters}).DeadLetters), 2*awaited)
	exhaust(2*awaited, 5*awaited)
	if info := b.info(s); info.AwaitingRedelivery == 0 || info.DeadLetters < 3*awaited {
		t.Errorf("the group is %+v, want %d new dead letters and a remainder", info, awaited)
	}
}

// Consumers ack, nack, ignore records or crash, while the broker shuts down, crashes or loses
// power. In the end every record is settled or dead-lettered, and no settled record is redelivered.
// Attempt counts are exact unless a crash loses deliveries.
func TestGroupRandomHistories(t *testing.T) {
	rounds := iterations(6, 20, 40)
	for seed := range rounds {
		rng := rand.New(rand.NewPCG(seed, 8))
		disk := faultfs.New(256 << 20)
		d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		limits := realTime(GroupLimits{MaxAttempts: 3, MaxInFlight: 100})
		var b *broker
		var s *Shard
		// The wall clock moves only with the test, so that no lease expires during a slow restart. It is ahead of
		// the lane's write times, which are a lower bound for the clock after a restart.
		var wallMicros atomic.Int64
		wallMicros.Store(time.Now().Add(24 * time.Hour).UnixMicro())
		limits.host.NowMicros = wallMicros.Load
		advance := func(d time.Duration) {
			wallMicros.Add(d.Microseconds())
			b.advanceGroups(s, d)
		}
		open := func() {
			b = openBroker(t, limits, d)
			s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			check(t, "warnings", fmt.Sprint(b.warnings), "[]")
		}
		open()
		const n = 300
		b.fill(s, 0, n)
		attempts, finished, killed := map[record.Offset]uint16{}, map[record.Offset]bool{}, false
		var held []record.Offset
		step := func() {
			switch k := rng.IntN(10); {
			case k < 3 || len(held) == 0:
				r := b.doGroup(s, GroupRequest{MaxRecords: 1 + rng.IntN(20)})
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
				switch r := b.doGroup(s, GroupRequest{Op: GroupAck, Offset: o, Attempts: uint32(attempts[o])}); r.Outcome {
				case model.Succeeded:
					finished[o] = true
				// the record is a dead letter, or a crash has lost the delivery
				case model.StaleClaim:
				default:
					t.Fatalf("seed %d: ack of %d: %v", seed, o, r.Outcome)
				}
			case k < 9:
				b.doGroup(s, GroupRequest{Op: GroupNack, Offset: held[rng.IntN(len(held))], Delay: time.Duration(rng.IntN(2)) * time.Second})
			default:
				advance(time.Duration(rng.IntN(20)) * time.Second)
			}
		}
		for range 5 {
			for range rng.IntN(80) {
				step()
			}
			var before GroupInfo // the response waits until all deliveries are committed
			if rng.IntN(2) == 0 {
				before = b.info(s)
			}
			switch rng.IntN(3) {
			case 0:
				d.wal.FS = disk.CrashProcess()
				b.close()
				killed = killed || !before.Exists
			case 1: // power cut
				d.wal.FS = disk.Crash([]faultfs.CrashMode{faultfs.DropUnsynced, faultfs.TearAt4KiB, faultfs.KeepRandomSectors}[rng.IntN(3)], rng)
				b.close()
				killed = killed || !before.Exists
			default:
				if err := b.close(); err != nil {
					t.Fatal(err)
				}
				d.wal.FS = disk.CrashProcess()
			}
			disk = d.wal.FS.(*faultfs.Disk)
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
		deadLetters := b.must(s, GroupRequest{Op: GroupListDeadLetters}).DeadLetters
		for _, letter := range deadLetters {
			if finished[letter.Offset] {
				t.Errorf("seed %d: offset %d was finished and is a dead letter", seed, letter.Offset)
			}
		}
		check(t, "finished and dead", len(finished)+len(deadLetters), n)
		b.close()
	}
}

// Groups read a backlog from the log at different speeds. Corrupt records are counted as lost, and
// all others are delivered once.
func TestGroupsSkipCorruptRecords(t *testing.T) {
	const total = 200
	disk := faultfs.New(64 << 20)
	d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk, SegmentBytes: 1 << 20}}
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for n := range byte(total) {
		b.publish(s, &Append{Records: record.Append(nil, bytes.Repeat([]byte{n}, 10<<10)), RecordCount: 1})
	}
	b.close()
	for _, name := range disk.FileNames() {
		if at := bytes.Index(disk.ReadFile(name), bytes.Repeat([]byte{17}, 100)); at > 0 {
			disk.FlipBit(name, int64(at), 3)
		}
	}
	b = openBroker(t, options{}, d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	seen := map[string][]byte{}
	for range total {
		for name, limit := range map[string]int{"slow": 1, "g": 7} {
			r := b.must(s, GroupRequest{Group: name, MaxRecords: limit})
			list, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
			check(t, "error", err, nil)
			for _, rec := range list {
				check(t, "payload", rec.Payload[0], byte(rec.Offset))
				seen[name] = append(seen[name], rec.Payload[0])
			}
			r.Release()
		}
	}
	check(t, "records", len(seen["g"]), total-1)
	check(t, "of the other group", string(seen["slow"]), string(seen["g"]))
	check(t, "lost", b.info(s).LostRecords, 1)
}
