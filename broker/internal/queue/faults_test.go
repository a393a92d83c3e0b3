package queue

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// A published client can nack by offset alone, long after its own lease has expired.
func TestLateNackByOffsetDoesNotEndNewerLease(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	shardtest.Check(t, "first delivery", b.poll(s, 1), "0/1")
	b.advanceGroups(s, time.Minute)
	must(b.T, s, &Poll{MaxRecords: 1, MemberID: 7, Prefetch: true}).Release()

	must(b.T, s, &Settle{Op: Nack, Offset: 0})
	shardtest.Check(t, "while the record is prefetched", b.poll(s, 1), "")
	must(b.T, s, &Member{Op: Leave, MemberID: 7})
	shardtest.Check(t, "after it was returned", b.poll(s, 1), "0/2")
}

// The shard reads a record off its loop before it stores the dead letter. A lease extension in
// between cancels the dead-lettering.
func TestLeaseExtendedDuringDeadLetteringIsKept(t *testing.T) {
	b := openBroker(t, realTime(Limits{MaxAttempts: 1}), shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	poll := must(b.T, s, &Poll{MaxRecords: 1})
	poll.Release()
	done := make(groupDone[*Settle], 1)
	b.On(s, func(l *core.Loop) {
		groupsOf(s).store.Group("g").ExpireLeases(groupsOf(s).store.nowMicros(l) + time.Hour.Microseconds())
		groupsOf(s).deadLetters.startRound(l)
		Submit(l, s, &Settle{
			Header: Header{Group: "g", Done: done},
			Op:     Extend, DeliveryID: poll.DeliveryID, Delay: time.Minute,
		})
	})
	shardtest.Check(t, "extend", waitGroup(b.T, done).Outcome, model.Succeeded)
	b.Eventually(s, "the record is read", func(*core.Loop) bool { return groupsOf(s).deadLetters.inProgress == 0 })
	shardtest.Check(t, "dead letters", b.info(s).DeadLetters, 0)
}

func TestUnknownGroupDataIsReportedAndKept(t *testing.T) {
	unknownMode := func(s *shard.Shard) []byte {
		runs := []queuestate.RecordRange{{From: 0, To: 1, Attempts: 1}}
		g := groupsOf(s).store.NewGroup("g", 0)
		return g.AppendLease(nil, runs, queuestate.Claim{Mode: 0x40, DeadlineMicros: 1 << 60})
	}
	for name, write := range map[string]func(*core.Loop, *shard.Shard){
		"operation": func(l *core.Loop, s *shard.Shard) {
			s.Changelog().Stage(changelog.KindGroup, queuestate.PartitionOf("g"), []byte{200, 1, 'g'})
		},
		"mode in the log": func(l *core.Loop, s *shard.Shard) {
			s.Changelog().Stage(changelog.KindGroup, queuestate.PartitionOf("g"), unknownMode(s))
		},
		"mode in a checkpoint": func(l *core.Loop, s *shard.Shard) {
			s.Changelog().Append(l, changelog.KindGroup, queuestate.PartitionOf("g"), unknownMode(s))
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := shardtest.OnSimulatedDisk()
			b := openBroker(t, shardtest.Options{}, d)
			s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			b.Fill(s, 0, 1)
			b.On(s, func(l *core.Loop) {
				side := s.Changelog()
				if name != "mode in a checkpoint" {
					side.SetNextCheckpoint(1 << 62)
				}
				side.ReserveForBackgroundWork(l, 1000, true)
				write(l, s)
			})
			b.info(s) // waits for the commit
			if name != "mode in a checkpoint" {
				d = d.CrashImage() // lacks the checkpoint of the shutdown
			}
			for range 2 { // the second start shows that the first overwrote nothing
				if err := b.Close(); err != nil {
					t.Fatal(err)
				}
				b = openBroker(t, shardtest.Options{}, d)
				s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
				if len(b.Warnings) != 1 || !strings.Contains(b.Warnings[0], "version of felix") {
					t.Fatalf("notices: %q", b.Warnings)
				}
				shardtest.Check(t, "poll", doGroup(b.T, s, &Poll{MaxRecords: 1}).Outcome, model.StorageFailed)
				shardtest.Check(t, "describe", doGroup(b.T, s, &Admin{Op: Describe}).Outcome, model.StorageFailed)
			}
		})
	}
}

func TestUndeliveredPollDoesNotCountAsAnAttempt(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 2)
	undelivered := must(b.T, s, &Poll{MaxRecords: 2})
	shardtest.Check(t, "first poll", b.polled(undelivered), "0/1 1/1")
	undelivered.ReturnClaimsOffCore()
	shardtest.Check(t, "second poll", b.poll(s, 2), "0/1 1/1")
}

func TestKeyOrderedGroupSkipsCorruptRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a")
	a.add(0, "corrupt key", "b")
	a.add(0, "b")
	a.restart(t, false)
	disktest.CorruptText(t, a.disk, "corrupt key")
	a.expect("before the corruption", "0")
	a.expect("after the corruption", "3")
	shardtest.Check(t, "lost records", a.info(a.s).LostRecords, 2)
}

func TestKeyOrderedGroupRetriesFailedReads(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "b")
	a.restart(t, false)
	a.disk.InjectFaults(disktest.FailReads)
	a.expect("while reads fail", "")
	a.disk.InjectFaults(nil)
	a.pass(quotaRetryInterval)
	a.expect("after the retry", "0 1")
	shardtest.Check(t, "lost records", a.info(a.s).LostRecords, 0)
}
