package queue

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// A consumer that starts to watch its group late must still learn of an earlier seek.
func TestDiscardDoesNotHideAnEarlierSeek(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	poll := must(b.T, s, &Poll{MaxRecords: 1})
	poll.Release()
	must(b.T, s, &Settle{Op: DeadLetter})
	seek := must(b.T, s, &Admin{Op: Seek})
	if seek.RevokedBelowSequence == 0 {
		t.Fatal("the seek revoked no deliveries")
	}
	if discard := must(b.T, s, &Admin{Op: DiscardDeadLetter}); !discard.Applied {
		t.Fatal("there was no dead letter to discard")
	}
	watch := must(b.T, s, &Watch{})
	shardtest.Check(t, "revoked deliveries", watch.RevokedBelowSequence, seek.RevokedBelowSequence)
}

func TestReclaimSkipsTrimmedRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "b")
	must(a.T, a.s, &Poll{MaxRecords: 2, MemberID: 7}).Release()
	a.Trim(a.s, 1)
	poll := must(a.T, a.s, &Poll{MaxRecords: 2, MemberID: 7, ReclaimLeases: true, ConnectionID: 2})
	defer poll.Release()
	if len(poll.Claims) != 1 || poll.Claims[0].From != 1 {
		t.Errorf("reclaimed %+v, want only offset 1", poll.Claims)
	}
}

// A watch attributes lost records to a requested trim. That request may not be in the log that is loaded next.
func TestUnloadForgetsRequestedTrim(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.FillBatch(s, 3)
	b.Trim(s, 2) // TrimOffCore then needs no timer
	shardtest.Check(t, "trim", s.TrimOffCore(t.Context(), 2, shard.AnyTime), nil)
	b.On(s, func(l *core.Loop) {
		shardtest.Check(t, "before the unload", s.Stats().RequestedTrim, 2)
		shard.UnloadForTest(l, s)
		shardtest.Check(t, "after the unload", s.Stats().RequestedTrim, 0)
	})
}
