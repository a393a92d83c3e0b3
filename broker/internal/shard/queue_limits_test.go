package shard

import (
	"fmt"
	"testing"

	"felix/broker/internal/model"
)

func coreGroupLimit(n int) options { return realTime(GroupLimits{MaxPerCore: n}) }

func (b *broker) createGroup(s *Shard, name string, want model.Outcome) *GroupRequest {
	b.t.Helper()
	r := b.doGroup(s, GroupRequest{Op: GroupConfigure, Group: name})
	if r.Outcome != want {
		b.t.Fatalf("creating group %s: got %v, want %v", name, r.Outcome, want)
	}
	return r
}

func TestGroupsOfACoreAreLimited(t *testing.T) {
	b := openBroker(t, coreGroupLimit(2), durable{dir: t.TempDir()})
	first := b.stream(model.StreamConfig{Name: "first", Durable: true}).Shards()[0]
	second := b.stream(model.StreamConfig{Name: "second", Durable: true}).Shards()[0]
	b.createGroup(first, "a", model.Succeeded)
	b.createGroup(second, "a", model.Succeeded)
	rejected := b.createGroup(second, "b", model.TooManyGroups)
	check(t, "reported limit", rejected.GroupsPerCoreLimit, 2)
	b.createGroup(second, "a", model.Succeeded)

	b.must(second, GroupRequest{Op: GroupDelete, Group: "a"})
	b.createGroup(second, "b", model.Succeeded)
	b.createGroup(second, "c", model.TooManyGroups)
	b.delete("first")
	b.createGroup(second, "c", model.Succeeded)
	b.createGroup(second, "d", model.TooManyGroups)

	b.on(second, second.unload)
	check(t, "groups after unloading", second.host.groupCount.Load(), 0)
}

func TestRecoveryKeepsGroupsAboveTheCoreLimit(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	b := openBroker(t, coreGroupLimit(3), d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	names := []string{"a", "b", "c"}
	for _, name := range names {
		b.createGroup(s, name, model.Succeeded)
	}
	check(t, "error of close", b.close(), nil)
	b = openBroker(t, coreGroupLimit(1), d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for _, name := range names {
		poll := b.must(s, GroupRequest{Group: name, MaxRecords: 1, MustExist: true})
		check(t, "records of group "+name, b.polled(poll), "0/1")
	}
	b.createGroup(s, "d", model.TooManyGroups)
}

func TestWaitingPollsCannotExceedGroupLimits(t *testing.T) {
	for _, limits := range []GroupLimits{{MaxPerShard: 2}, {MaxPerCore: 2}} {
		b := openBroker(t, realTime(limits), durable{dir: t.TempDir()})
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		var polls []groupDone
		for i := range 5 {
			polls = append(polls, b.submitGroup(s, &GroupRequest{Group: fmt.Sprint(i), MaxRecords: 1, Wait: true}))
		}
		b.info(s) // The polls are waiting now.
		b.fill(s, 0, 1)
		outcomes := map[model.Outcome]int{}
		for _, done := range polls {
			r := b.waitGroup(done)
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
	b := openBroker(t, options{skipOwnerChecks: true}, durable{dir: t.TempDir()})
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards})
	var created []groupDone
	for i := range groups {
		r := &GroupRequest{Op: GroupConfigure, Group: fmt.Sprintf("%03d", i)}
		created = append(created, b.submitGroup(stream.Shards()[i%shards], r))
	}
	for _, done := range created {
		check(t, "outcome", b.waitGroup(done).Outcome, model.Succeeded)
	}
	selection, seen := GroupSelection{Limit: groups}, 0
	for {
		page, next, err := stream.Groups(t.Context(), selection)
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
	check(t, "entries", seen, groups*shards)
}
