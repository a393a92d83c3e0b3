package queue

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

func TestDeadLetteringHoldsFewRecordsAtATime(t *testing.T) {
	const records = 6
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for range records {
		b.Publish(s, shardtest.Payloads(strings.Repeat("x", maxUncommittedDeadLetterBytes/2)))
		must(b.T, s, &Poll{MaxRecords: 1}).Release()
	}
	done := make(groupDone[*Settle], records)
	b.On(s, func(l *core.Loop) {
		for offset := range record.Offset(records) {
			Submit(l, s, &Settle{Header: Header{Group: "g", Done: done}, Op: DeadLetter, Offset: offset})
		}
		shardtest.Check(t, "waiting requests", len(serviceOf(s.Host()).deadLetterQueues[s.Tenant()].waiting), records-maxDeadLetterReads)
	})
	for range records {
		shardtest.Check(t, "outcome", waitGroup(b.T, done).Outcome, model.Succeeded)
	}
	b.On(s, func(*core.Loop) { shardtest.Check(t, "queues", len(serviceOf(s.Host()).deadLetterQueues), 0) })
}

func TestDeadLetterRequestsDoNotKeepTheirRecords(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Publish(s, shardtest.Payloads(strings.Repeat("x", 1<<20), strings.Repeat("y", 1<<20)))
	must(b.T, s, &Poll{MaxRecords: 2}).Release()
	if r := must(b.T, s, &Settle{Op: DeadLetter}); r.deadRecord != nil {
		t.Error("a finished request still holds its record")
	}

	// While requests wait for a busy log, further records are not kept in memory.
	done := make(groupDone[*Settle], 1)
	r := &Settle{Header: Header{Group: "g", Done: done, shard: s}, Op: DeadLetter, Offset: 1}
	r.request = r
	r.deadRecord = &queuestate.DeadRecord{Payload: make([]byte, 1<<20)}
	b.On(s, func(l *core.Loop) {
		busy := s.Host().Changelogs.NewLog(changelog.Config{Owner: steppingDownOwner{}})
		for range maxBlockedDeadLetterBytes>>20 + 1 {
			busy.Submit(l, blockedRequest{})
		}
		groupsOf(s).store.changelog = busy
		groupsOf(s).deadLetters.submit(l, r)
		groupsOf(s).store.changelog = s.Changelog()
	})
	if len(done) == 0 || r.Outcome != model.Overloaded || r.deadRecord != nil {
		t.Errorf("the outcome is %v, want overloaded", r.Outcome)
	}
}

// A redriven record is read off the loop when it becomes a dead letter again, so a rewrite can move
// its copy after the read has been queued.
func TestMovedDeadLetterIsNotLost(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.queue()
	offset := f.deadLetter("job")
	f.Trim(s, offset+1)
	must(f.T, s, &Admin{Op: Redrive, Offset: offset})
	poll := must(f.T, s, &Poll{MaxRecords: 1})
	shardtest.Check(t, "error of the rewrite", s.Host().RewriteChangelogsOffCore(t.Context()), nil)
	done := make(groupDone[*Settle], 1)
	f.On(s, func(*core.Loop) {
		r := &Settle{Header: Header{Group: "g", Done: done, shard: s}, Op: DeadLetter, Offset: offset}
		r.request = r
		groupsOf(s).deadLetters.read(r, poll.Claims[0].ChangelogCopyOffset)
	})
	poll.Release()
	shardtest.Check(t, "outcome", waitGroup(f.T, done).Outcome, model.Overloaded)
	must(f.T, s, &Settle{Op: DeadLetter, Offset: offset})
	shardtest.Check(t, "dead letters", fmt.Sprint(f.deadLetterPayloads()), "[job]")
}

// A steppingDownOwner makes its changelog block all requests.
type steppingDownOwner struct{ changelog.Owner }

func (steppingDownOwner) ServedLocally() bool { return false }

func (steppingDownOwner) IsSteppingDown() bool { return true }

func (steppingDownOwner) Closed() bool { return false }

func (steppingDownOwner) UpdateUsage() {}

// A blockedRequest is never served.
type blockedRequest struct{ changelog.Request }

func (blockedRequest) SpaceNeeded() (int, bool) { return 0, false }
