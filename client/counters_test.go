package client_test

import (
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

func listCounters(t *testing.T, k *client.Cache, prefix string) map[string]client.CounterEntry {
	t.Helper()
	listed := map[string]client.CounterEntry{}
	for entry, err := range k.Counters(within(t), prefix) {
		check(t, err)
		listed[entry.Key] = entry
	}
	return listed
}

func TestCountersExpireAndStayDeletedAfterARestart(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testCountersExpireAndStayDeletedAfterARestart)
}

func testCountersExpireAndStayDeletedAfterARestart(t *testing.T) {
	s := newTestDeployment(t, true)
	s.cache.Name, s.cache.Shards = "visits", 3
	check(t, s.broker.CreateStream(within(t), s.cache))
	k, ctx := s.dial().Cache("visits"), within(t)
	add := func(key string, ttl time.Duration) int64 {
		sum, err := k.Add(ctx, key, 1, ttl)
		if err != nil {
			t.Error(err)
		}
		return sum
	}

	const counters = 900 // several pages per shard
	var writers sync.WaitGroup
	for i := range counters {
		writers.Go(func() { add(fmt.Sprintf("page-%020d", i), 0) })
	}
	writers.Wait()
	add("page-"+strings.Repeat("\x01", 20<<10), 0) // larger than a page

	add("brief", 20*time.Millisecond)
	memnet.Advance(19 * time.Millisecond)
	if sum := add("brief", time.Hour); sum != 2 {
		t.Errorf("the counter is %d just before it expires, want 2", sum)
	}
	memnet.Advance(time.Millisecond)
	if sum := add("brief", time.Hour); sum != 1 {
		t.Errorf("the counter is %d after it has expired, want 1", sum)
	}
	expires := listCounters(t, k, "brief")["brief"].Expires
	add("brief", 2*time.Hour)
	add("brief", 0)
	if got := listCounters(t, k, "brief")["brief"]; expires.IsZero() || got.Expires != expires || got.Value != 3 {
		t.Errorf("got %+v, want the value 3 and the first expiry, %v", got, expires)
	}

	add("deleted", 0)
	check(t, k.Put(ctx, "deleted", []byte("value"), 0))
	if sum, ok, err := k.DeleteCounter(ctx, "deleted"); sum != 1 || !ok || err != nil {
		t.Errorf("first delete: %d, %v, %v", sum, ok, err)
	}
	if _, ok, err := k.DeleteCounter(ctx, "deleted"); ok || err != nil {
		t.Errorf("second delete: %v, %v", ok, err)
	}

	before := listCounters(t, k, "")
	if len(before) != counters+2 {
		t.Errorf("listed %d counters, want %d", len(before), counters+2)
	}
	check(t, s.broker.Close())
	s.start(s.config.Listen)
	if after := listCounters(t, k, ""); !maps.Equal(before, after) {
		t.Errorf("the restart changed the counters: %d before, %d after", len(before), len(after))
	}
	if value, _, err := k.Get(ctx, "deleted"); string(value) != "value" || err != nil {
		t.Errorf("the value with the key of a deleted counter is %q, %v", value, err)
	}
}
