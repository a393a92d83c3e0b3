package shard

import (
	"fmt"
	"math"
	"testing"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
)

// An idempotent write is applied once, and a retry gets the same response: immediately, after the
// log is trimmed, and after a restart or crash.
func TestIdempotentWritesApplyOnce(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}, wal: wal.Options{SegmentBytes: 1 << 20}}
	b := openBroker(t, options{}, d)
	cache := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	events := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	memory := b.stream(model.StreamConfig{Name: "m", Kind: model.KindCache}).Shards()[0]
	first := b.put(cache, "k", "v", 0)

	writes := []CacheRequest{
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
	write := func(s *Shard, i int) string {
		r := writes[i]
		r.Key, r.Idempotent, r.ProducerID = []byte("k"), true, uint64(i)
		if b.doCache(s, &r); r.Op == AddCounter {
			r.CurrentVersion = 0 // not part of the saved response
		}
		return formatResponse(&r)
	}
	commits := []Commit{
		{Changes: []StateChange{{Key: []byte("k"), Value: []byte("v")}}},
		{HasExpectedOffset: true, ExpectedOffset: 1},
		{HasExpectedOffset: true, ExpectedOffset: 1},
		{HasExpectedOffset: true, Changes: []StateChange{{Key: []byte("k"), Delete: true}}},
	}
	commit := func(i int) string {
		a := payloads(fmt.Sprint("event ", i))
		a.Idempotent, a.ProducerID, a.Commit = true, uint64(100+i), &commits[i]
		b.publish(events, a)
		if a.Outcome == model.Duplicate {
			a.Outcome = model.Appended
		}
		return fmt.Sprintln(a.Outcome, a.BaseOffset)
	}
	want := make(map[string]string)
	submit := func(when string) {
		t.Helper()
		for i := range writes {
			for _, s := range []*Shard{cache, memory} {
				name := fmt.Sprint(s.stream.Config.Name, " ", i)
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
		b.on(events, func(*core.Loop) { check(t, "events "+when, events.appended, 2) })
		check(t, "the sum "+when, b.doCache(cache, &CacheRequest{Op: GetCounter, Key: []byte("k")}).Counter, -1)
	}
	submit("at first")
	check(t, "an overflow", want["c 5"], "counter_overflow applied=false found=true version=0 value=\"\" sum=0")
	check(t, "a commit at its offset", want["commit 1"], "appended 1\n")
	check(t, "a refused commit", want["commit 3"], "offset_mismatch 2\n")
	submit("again")

	other := writes[0]
	other.Key, other.Idempotent, other.ProducerID = []byte("other"), true, 0
	check(t, "another write under a number", b.doCache(cache, &other).Outcome, model.SequenceReused)
	other.Sequence = 2
	check(t, "a number that is ahead", b.doCache(cache, &other).Outcome, model.SequenceGap)
	check(t, "the next number", other.ExpectedSequence, 1)
	other.ProducerID = 77
	check(t, "a writer who is not known", b.doCache(cache, &other).Outcome, model.UnknownProducer)
	other.ProducerID, other.Sequence = 0, 1
	check(t, "the next write", b.doCache(cache, &other).Outcome, model.Succeeded)
	writes[0] = CacheRequest{Op: PutValue, Key: []byte("k")}
	other = writes[0]
	other.Key, other.Idempotent = []byte("k"), true
	check(t, "one before the last", b.doCache(cache, &other).Outcome, model.SequenceExpired)
	delete(want, "c 0")
	delete(want, "m 0")

	reopen := func() {
		b.close()
		b = openBroker(t, options{}, d)
		check(t, "warnings", fmt.Sprint(b.warnings), "[]")
		cache, events, memory = b.stream(model.StreamConfig{Name: "c"}).Shards()[0], b.stream(model.StreamConfig{Name: "s"}).Shards()[0],
			b.stream(model.StreamConfig{Name: "m"}).Shards()[0]
	}
	reopen()
	submit("after a restart")
	for _, s := range []*Shard{cache, events} {
		b.eventually(s, "a checkpoint has all", func(*core.Loop) bool {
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
	put := &cacheCall{Op: PutValue, Key: []byte("k"), Value: []byte("v"), TTL: time.Second, Condition: IfVersion, Version: 3}
	commit := payloads("event")
	commit.Commit = &Commit{
		ExpectedOffset: 5, HasExpectedOffset: true, KeyPrefix: []byte("p/"),
		Changes: []StateChange{{Key: []byte("a"), Value: []byte("1")}, {Key: []byte("b"), Delete: true}},
	}
	check(t, "digest of a put", put.digest(), 0x1e5e00ae0000002a)
	check(t, "digest of a commit", commit.digest(), 0x83880aaa00000088)
}
