package cache

import (
	"fmt"
	"math"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
)

// An idempotent write is applied once, and a retry gets the same response: immediately, after the
// log is trimmed, and after a restart or crash.
func TestIdempotentWritesApplyOnce(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}, WAL: wal.Options{SegmentBytes: 1 << 20}}
	b := Open(t, shardtest.Options{}, d)
	cache := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	events := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	memory := b.Stream(model.StreamConfig{Name: "m", Kind: model.KindCache}).Shards()[0]
	first := b.Put(cache, "k", "v", 0)

	writes := []Request{
		{Op: PutValue, Value: []byte("a")},
		{Op: PutValue, Value: []byte("b"), Condition: IfAbsent},
		{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: first + 1},
		{Op: DeleteValue, Condition: IfVersion, Version: first},
		{Op: AddCounter, Delta: math.MaxInt64},
		{Op: AddCounter, Delta: 1},
		{Op: DeleteValue},
		{Op: DeleteValue, Condition: IfVersion, Version: first},
		{Op: AddCounter, Delta: math.MinInt64},
	}
	write := func(s *shard.Shard, i int) string {
		r := writes[i]
		r.Key, r.Idempotent, r.ProducerID = []byte("k"), true, uint64(i)
		if b.doCache(s, &r); r.Op == AddCounter {
			r.CurrentVersion = 0 // not part of the saved response
		}
		return formatResponse(&r)
	}
	commits := []shard.Commit{
		{Changes: []shard.StateChange{{Key: []byte("k"), Value: []byte("v")}}},
		{HasExpectedOffset: true, ExpectedOffset: 1},
		{HasExpectedOffset: true, ExpectedOffset: 1},
		{HasExpectedOffset: true, Changes: []shard.StateChange{{Key: []byte("k"), Delete: true}}},
	}
	commit := func(i int) string {
		a := shardtest.Payloads(fmt.Sprint("event ", i))
		a.Idempotent, a.ProducerID, a.Commit = true, uint64(100+i), &commits[i]
		b.Publish(events, a)
		if a.Outcome == model.Duplicate {
			a.Outcome = model.Appended
		}
		return fmt.Sprintln(a.Outcome, a.BaseOffset)
	}
	want := make(map[string]string)
	submit := func(when string) {
		t.Helper()
		for i := range writes {
			for _, s := range []*shard.Shard{cache, memory} {
				name := fmt.Sprint(s.Stream().Config.Name, " ", i)
				if got := write(s, i); want[name] == "" {
					want[name] = got
				} else if got != want[name] && (s == cache || when != "after a restart") {
					t.Errorf("write %s %s:\ngot  %s\nwant %s", name, when, got, want[name])
				}
			}
		}
		for i := range commits {
			name := fmt.Sprint("commit ", i)
			if got := commit(i); want[name] == "" {
				want[name] = got
			} else if got != want[name] {
				t.Errorf("%s %s: %s, want %s", name, when, got, want[name])
			}
		}
		b.On(events, func(*core.Loop) { shardtest.Check(t, "events "+when, events.Stats().Appended, 2) })
		shardtest.Check(t, "the sum "+when, b.doCache(cache, &Request{Op: GetCounter, Key: []byte("k")}).Counter, -1)
	}
	submit("at first")
	shardtest.Check(t, "an overflow", want["c 5"], "counter_overflow applied=false found=true version=0 value=\"\" sum=0")
	shardtest.Check(t, "a commit at its offset", want["commit 1"], "appended 1\n")
	shardtest.Check(t, "a refused commit", want["commit 3"], "offset_mismatch 2\n")
	submit("again")

	other := writes[0]
	other.Key, other.Idempotent, other.ProducerID = []byte("other"), true, 0
	shardtest.Check(t, "another write under a number", b.doCache(cache, &other).Outcome, model.SequenceReused)
	other.Sequence = 2
	shardtest.Check(t, "a number that is ahead", b.doCache(cache, &other).Outcome, model.SequenceGap)
	shardtest.Check(t, "the next number", other.ExpectedSequence, 1)
	other.ProducerID = 77
	shardtest.Check(t, "a writer who is not known", b.doCache(cache, &other).Outcome, model.UnknownProducer)
	other.ProducerID, other.Sequence = 0, 1
	shardtest.Check(t, "the next write", b.doCache(cache, &other).Outcome, model.Succeeded)
	writes[0] = Request{Op: PutValue, Key: []byte("k")}
	other = writes[0]
	other.Key, other.Idempotent = []byte("k"), true
	shardtest.Check(t, "one before the last", b.doCache(cache, &other).Outcome, model.SequenceExpired)
	delete(want, "c 0")
	delete(want, "m 0")

	reopen := func() {
		b.Close()
		b = Open(t, shardtest.Options{}, d)
		shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
		cache, events, memory = b.Stream(model.StreamConfig{Name: "c"}).Shards()[0], b.Stream(model.StreamConfig{Name: "s"}).Shards()[0],
			b.Stream(model.StreamConfig{Name: "m"}).Shards()[0]
	}
	reopen()
	submit("after a restart")
	for _, s := range []*shard.Shard{cache, events} {
		b.Eventually(s, "a checkpoint has all", func(*core.Loop) bool {
			s.Changelog().WriteFullCheckpoint()
			return s.Changelog().Stats().CheckpointOffset == s.Changelog().CommittedOffset()
		})
	}
	submit("after a checkpoint")
	reopen()
	submit("after a restart")
}

// The digests of idempotent writes are stored with their results.
func TestWriteDigestsAreStable(t *testing.T) {
	put := &call{Op: PutValue, Key: []byte("k"), Value: []byte("v"), TTL: time.Second, Condition: IfVersion, Version: 3}
	commit := shardtest.Payloads("event")
	commit.Commit = &shard.Commit{
		ExpectedOffset: 5, HasExpectedOffset: true, KeyPrefix: []byte("p/"),
		Changes: []shard.StateChange{{Key: []byte("a"), Value: []byte("1")}, {Key: []byte("b"), Delete: true}},
	}
	shardtest.Check(t, "digest of a put", put.digest(), 0x1e5e00ae0000002a)
	shardtest.Check(t, "digest of a commit", commitDigest(commit), 0x83880aaa00000088)
}
