package shard

import (
	"testing"

	"felix/broker/internal/model"
)

// A consumer that starts to watch its group late must still learn of an earlier seek.
func TestDiscardDoesNotHideAnEarlierSeek(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	poll := b.must(s, GroupRequest{MaxRecords: 1})
	poll.Release()
	b.must(s, GroupRequest{Op: GroupDeadLetter})
	seek := b.must(s, GroupRequest{Op: GroupSeek})
	if seek.RevokedBelowSequence == 0 {
		t.Fatal("the seek revoked no deliveries")
	}
	if discard := b.must(s, GroupRequest{Op: GroupDiscardDeadLetter}); !discard.Applied {
		t.Fatal("there was no dead letter to discard")
	}
	watch := b.must(s, GroupRequest{Op: GroupWatch})
	check(t, "revoked deliveries", watch.RevokedBelowSequence, seek.RevokedBelowSequence)
}

func TestReclaimSkipsTrimmedRecords(t *testing.T) {
	a := newAdmissionTest(t, GroupLimits{}, byKey)
	a.add(0, "a", "b")
	a.must(a.s, GroupRequest{MaxRecords: 2, MemberID: 7}).Release()
	a.trim(a.s, 1)
	poll := a.must(a.s, GroupRequest{MaxRecords: 2, MemberID: 7, ReclaimLeases: true, ConnectionID: 2})
	defer poll.Release()
	if len(poll.Claims) != 1 || poll.Claims[0].From != 1 {
		t.Errorf("reclaimed %+v, want only offset 1", poll.Claims)
	}
}
