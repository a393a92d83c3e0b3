package shard

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/core"
)

// A published client can nack by offset alone, long after its own lease has expired.
func TestLateNackByOffsetDoesNotEndNewerLease(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	check(t, "first delivery", b.poll(s, 1), "0/1")
	b.advanceGroups(s, time.Minute)
	b.must(s, GroupRequest{MaxRecords: 1, MemberID: 7, Prefetch: true}).Release()

	b.must(s, GroupRequest{Op: GroupNack, Offset: 0})
	check(t, "while the record is prefetched", b.poll(s, 1), "")
	b.must(s, GroupRequest{Op: GroupLeave, MemberID: 7})
	check(t, "after it was returned", b.poll(s, 1), "0/2")
}

// The shard reads a record off its loop before it stores the dead letter. A lease extension in
// between cancels the dead-lettering.
func TestLeaseExtendedDuringDeadLetteringIsKept(t *testing.T) {
	b := openBroker(t, realTime(GroupLimits{MaxAttempts: 1}), durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	poll := b.must(s, GroupRequest{MaxRecords: 1})
	poll.Release()
	done := make(groupDone, 1)
	b.on(s, func(l *core.Loop) {
		s.groups.Group("g").ExpireLeases(s.groups.nowMicros(l) + time.Hour.Microseconds())
		s.groups.deadLetterExhaustedRecords(l)
		s.SubmitGroup(l, &GroupRequest{
			Op: GroupExtend, Group: "g", DeliveryID: poll.DeliveryID, Delay: time.Minute, Done: done,
		})
	})
	check(t, "extend", b.waitGroup(done).Outcome, model.Succeeded)
	b.eventually(s, "the record is read", func(*core.Loop) bool { return s.groups.deadLettersInProgress == 0 })
	check(t, "dead letters", b.info(s).DeadLetters, 0)
}

func TestUnknownGroupDataIsReportedAndKept(t *testing.T) {
	unknownMode := func(s *Shard) []byte {
		runs := []queue.RecordRange{{From: 0, To: 1, Attempts: 1}}
		return s.groups.NewGroup("g", 0).AppendLease(nil, runs, queue.Claim{Mode: 0x40, DeadlineMicros: 1 << 60})
	}
	for name, write := range map[string]func(*core.Loop, *Shard){
		"operation": func(l *core.Loop, s *Shard) {
			s.Changelog().Stage(changelog.KindGroup, queue.PartitionOf("g"), []byte{200, 1, 'g'})
		},
		"mode in the log": func(l *core.Loop, s *Shard) {
			s.Changelog().Stage(changelog.KindGroup, queue.PartitionOf("g"), unknownMode(s))
		},
		"mode in a checkpoint": func(l *core.Loop, s *Shard) {
			s.Changelog().Append(l, changelog.KindGroup, queue.PartitionOf("g"), unknownMode(s))
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := onSimulatedDisk()
			b := openBroker(t, options{}, d)
			s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			b.fill(s, 0, 1)
			b.on(s, func(l *core.Loop) {
				side := s.Changelog()
				if name != "mode in a checkpoint" {
					side.SetNextCheckpoint(1 << 62)
				}
				side.ReserveForBackgroundWork(l, 1000, true)
				write(l, s)
			})
			b.info(s) // waits for the commit
			if name != "mode in a checkpoint" {
				d = d.crashImage() // lacks the checkpoint of the shutdown
			}
			for range 2 { // the second start shows that the first overwrote nothing
				if err := b.close(); err != nil {
					t.Fatal(err)
				}
				b = openBroker(t, options{}, d)
				s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
				if len(b.warnings) != 1 || !strings.Contains(b.warnings[0], "version of felix") {
					t.Fatalf("notices: %q", b.warnings)
				}
				check(t, "poll", b.doGroup(s, GroupRequest{MaxRecords: 1}).Outcome, model.StorageFailed)
				check(t, "describe", b.doGroup(s, GroupRequest{Op: GroupDescribe}).Outcome, model.StorageFailed)
			}
		})
	}
}

func TestUndeliveredPollDoesNotCountAsAnAttempt(t *testing.T) {
	b := openBroker(t, options{}, onSimulatedDisk())
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 2)
	undelivered := b.must(s, GroupRequest{MaxRecords: 2})
	check(t, "first poll", b.polled(undelivered), "0/1 1/1")
	undelivered.ReturnClaimsOffCore()
	check(t, "second poll", b.poll(s, 2), "0/1 1/1")
}
