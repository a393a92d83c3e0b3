package queue

import (
	"bytes"
	"context"
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

func coreGroupLimit(n int) shardtest.Options { return realTime(Limits{MaxPerCore: n}) }

func (b *broker) createGroup(s *shard.Shard, name string, want model.Outcome) *Admin {
	b.T.Helper()
	r := doGroup(b.T, s, &Admin{Header: Header{Group: name}, Op: Configure})
	if r.Outcome != want {
		b.T.Fatalf("creating group %s: got %v, want %v", name, r.Outcome, want)
	}
	return r
}

func TestGroupsOfACoreAreLimited(t *testing.T) {
	b := openBroker(t, coreGroupLimit(2), shardtest.Durable{Dir: t.TempDir()})
	first := b.Stream(model.StreamConfig{Name: "first", Durable: true}).Shards()[0]
	second := b.Stream(model.StreamConfig{Name: "second", Durable: true}).Shards()[0]
	b.createGroup(first, "a", model.Succeeded)
	b.createGroup(second, "a", model.Succeeded)
	rejected := b.createGroup(second, "b", model.TooManyGroups)
	shardtest.Check(t, "reported limit", rejected.GroupsPerCoreLimit, 2)
	b.createGroup(second, "a", model.Succeeded)

	must(b.T, second, &Admin{Header: Header{Group: "a"}, Op: Delete})
	b.createGroup(second, "b", model.Succeeded)
	b.createGroup(second, "c", model.TooManyGroups)
	b.Delete("first")
	b.createGroup(second, "c", model.Succeeded)
	b.createGroup(second, "d", model.TooManyGroups)

	b.On(second, func(l *core.Loop) { shard.UnloadForTest(l, second) })
	shardtest.Check(t, "groups after unloading", serviceOf(second.Host()).groupCount.Load(), 0)
}

func TestRecoveryKeepsGroupsAboveTheCoreLimit(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	b := openBroker(t, coreGroupLimit(3), d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	names := []string{"a", "b", "c"}
	for _, name := range names {
		b.createGroup(s, name, model.Succeeded)
	}
	shardtest.Check(t, "error of close", b.Close(), nil)
	b = openBroker(t, coreGroupLimit(1), d)
	s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for _, name := range names {
		poll := must(b.T, s, &Poll{Header: Header{Group: name, MustExist: true}, MaxRecords: 1})
		shardtest.Check(t, "records of group "+name, b.polled(poll), "0/1")
	}
	b.createGroup(s, "d", model.TooManyGroups)
}

func TestWaitingPollsCannotExceedGroupLimits(t *testing.T) {
	for _, limits := range []Limits{{MaxPerShard: 2}, {MaxPerCore: 2}} {
		b := openBroker(t, realTime(limits), shardtest.Durable{Dir: t.TempDir()})
		s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		var polls []groupDone[*Poll]
		for i := range 5 {
			polls = append(polls, submitGroup(b.T, s, &Poll{Header: Header{Group: fmt.Sprint(i)}, MaxRecords: 1, Wait: true}))
		}
		b.info(s) // The polls are waiting now.
		b.Fill(s, 0, 1)
		outcomes := map[model.Outcome]int{}
		for _, done := range polls {
			r := waitGroup(b.T, done)
			outcomes[r.Outcome]++
			r.Release()
		}
		if outcomes[model.Succeeded] != 2 || outcomes[model.TooManyGroups] != 3 {
			t.Errorf("limits %+v: outcomes %v", limits, outcomes)
		}
	}
}

func TestGroupPagesLimitGroupsTimesShards(t *testing.T) {
	const shards, groups = 64, 600
	b := openBroker(t, shardtest.Options{SkipOwnerChecks: true}, shardtest.Durable{Dir: t.TempDir()})
	stream := b.Stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards})
	var created []groupDone[*Admin]
	for i := range groups {
		r := &Admin{Header: Header{Group: fmt.Sprintf("%03d", i)}, Op: Configure}
		created = append(created, submitGroup(b.T, stream.Shards()[i%shards], r))
	}
	for _, done := range created {
		shardtest.Check(t, "outcome", waitGroup(b.T, done).Outcome, model.Succeeded)
	}
	selection, seen := Selection{Limit: groups}, 0
	for {
		page, next, err := List(t.Context(), stream, selection)
		if err != nil || len(page) > maxGroupViews {
			t.Fatalf("a page has %d entries, error %v", len(page), err)
		}
		for _, v := range page {
			group, shard := seen/shards, seen%shards
			if v.Name != fmt.Sprintf("%03d", group) || int(v.Shard) != shard || v.Exists != (group%shards == shard) {
				t.Fatalf("entry %d is %+v", seen, v)
			}
			seen++
		}
		if next == "" {
			break
		}
		selection.After = next
	}
	shardtest.Check(t, "entries", seen, groups*shards)
}

// Every record of a page carries the key of its batch, also in the response to another broker.
func TestPageCountsTheBatchKeyForEachRecord(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const count = 1000
	b.Publish(s, &shard.Append{
		Records: bytes.Repeat(record.AppendWithAttributes(nil, "", false, nil, nil), count), RecordCount: count,
		HasAttributes: true, Key: make([]byte, shard.MaxKeyBytes),
	})
	for at := record.Offset(0); at < count; {
		page, next, err := inspect.Read(context.Background(), s, at, 0, 0, 0)
		if err != nil || len(page) == 0 || page[0].Offset != at || next != at+record.Offset(len(page)) {
			t.Fatalf("at %d: %d records up to %d, %v", at, len(page), next, err)
		}
		if keyBytes := len(page) * len(page[0].Key); keyBytes > logread.MaxPageBytes {
			t.Fatalf("a page has %d bytes of keys", keyBytes)
		}
		at = next
	}
	poll := must(b.T, s, &Poll{MaxRecords: count})
	poll.Release() // so that the records are read from the log
	const maxBytes = 256 << 10
	claimed, err := poll.RecordsOffCore(nil, maxBytes, 0)
	if err != nil || len(claimed)*len(claimed[0].Key) > maxBytes {
		t.Errorf("a poll has %d records with the key, %v", len(claimed), err)
	}
}
