package client_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// Get returns the value of the last Put, Delete returns the previous value, and a key that is missing
// or has expired is absent.
func TestCache(t *testing.T) { forEachTransportInBubble(t, testCache) }

func testCache(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	c, ctx := b.Client(transport), within(t)
	k := c.Cache("values")
	values := map[string]string{"empty": "", "bytes": "\x00\xff\n\"", "large": strings.Repeat("x", 1<<20), "": "no key", "ü": "key"}
	for key, value := range values {
		if got, version, err := k.Get(ctx, key); got != nil || version != client.Absent || err != nil {
			t.Errorf("%q before its put: %q, %d, %v", key, got, version, err)
		}
		check(t, k.Put(ctx, key, []byte(value), 0))
	}
	for key, value := range values {
		got, version, err := k.Get(ctx, key)
		if check(t, err); got == nil || string(got) != value || version == client.Absent {
			t.Errorf("%q: %d bytes of version %d, want %d", key, len(got), version, len(value))
		}
		old, err := k.Delete(ctx, key)
		if check(t, err); old == nil || string(old) != value {
			t.Errorf("%q: %d bytes were deleted, want %d", key, len(old), len(value))
		}
		if old, err = k.Delete(ctx, key); old != nil || err != nil {
			t.Errorf("%q, deleted twice: %q, %v", key, old, err)
		}
	}
	check(t, k.Put(ctx, "brief", []byte("x"), 50*time.Millisecond))
	check(t, k.Put(ctx, "longer", []byte("x"), time.Hour))
	memnet.Advance(49 * time.Millisecond)
	if got, _, err := k.Get(ctx, "brief"); got == nil || err != nil {
		t.Errorf("a value just before it expires: %q, %v", got, err)
	}
	memnet.Advance(time.Millisecond)
	if got, _, err := k.Get(ctx, "brief"); got != nil || err != nil {
		t.Errorf("a value that has expired: %q, %v", got, err)
	}
	if got, _, err := k.Get(ctx, "longer"); got == nil || err != nil {
		t.Errorf("a value with an hour to live: %q, %v", got, err)
	}
	for _, ttl := range []time.Duration{-1, time.Microsecond} {
		if err := k.Put(ctx, "k", nil, ttl); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("ttl %v: %v", ttl, err)
		}
	}
	if err := k.Put(ctx, "k", make([]byte, 13<<20), 0); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a value of 13 MiB: %v", err)
	}
	if err := c.Cache("not a name").Put(ctx, "k", nil, 0); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a bad name: %v", err)
	}
}

// Concurrent compare-and-swap loops lose no update.
func TestCacheConditions(t *testing.T) { forEachTransport(t, testCacheConditions) }

func testCacheConditions(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	k, ctx := b.Client(transport).Cache("values"), within(t)
	const writers, each = 8, 20
	var wg sync.WaitGroup
	for range writers {
		wg.Go(func() {
			for done := 0; done < each; {
				value, version, err := k.Get(ctx, "sum")
				if err != nil {
					t.Error(err)
					return
				}
				_, ok, err := k.PutIf(ctx, "sum", append(value, 'x'), 0, version)
				if err != nil {
					t.Error(err)
					return
				}
				if ok {
					done++
				}
			}
		})
	}
	wg.Wait()
	value, version, err := k.Get(ctx, "sum")
	if check(t, err); len(value) != writers*each {
		t.Errorf("%d changes are there, want %d", len(value), writers*each)
	}
	now, ok, err := k.DeleteIf(ctx, "sum", version+1)
	if ok || now != version || err != nil {
		t.Errorf("a delete of another version: %d, %t, %v", now, ok, err)
	}
	if now, ok, err = k.PutIf(ctx, "sum", nil, 0, client.Absent); ok || now != version || err != nil {
		t.Errorf("a put where there should be nothing: %d, %t, %v", now, ok, err)
	}
	if now, ok, err = k.DeleteIf(ctx, "sum", version); !ok || err != nil {
		t.Errorf("a delete: %d, %t, %v", now, ok, err)
	}
	if now, ok, err = k.PutIf(ctx, "sum", nil, 0, version); ok || now != client.Absent || err != nil {
		t.Errorf("a put over a deleted value: %d, %t, %v", now, ok, err)
	}
}

// Add returns the new sum, and a counter that was never added to is absent.
func TestCounter(t *testing.T) { forEachTransport(t, testCounter) }

func testCounter(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	k, ctx := b.Client(transport).Cache("counts"), within(t)
	if sum, ok, err := k.Counter(ctx, "n"); sum != 0 || ok || err != nil {
		t.Errorf("before the first add: %d, %t, %v", sum, ok, err)
	}
	const adders, each = 16, 50
	sums := make([][]int64, adders)
	var wg sync.WaitGroup
	for i := range adders {
		wg.Go(func() {
			for range each {
				sum, err := k.Add(ctx, "n", 2, 0)
				if err != nil {
					t.Error(err)
				}
				sums[i] = append(sums[i], sum)
			}
		})
	}
	wg.Wait()
	seen := slices.Concat(sums...)
	slices.Sort(seen)
	for i, sum := range seen {
		if sum != int64(2*i+2) {
			t.Fatalf("sum %d was returned where %d was due", sum, 2*i+2)
		}
	}
	if sum, err := k.Add(ctx, "n", -2*adders*each, 0); sum != 0 || err != nil {
		t.Errorf("back to zero: %d, %v", sum, err)
	}
	if sum, ok, err := k.Counter(ctx, "n"); sum != 0 || !ok || err != nil {
		t.Errorf("zero: %d, %t, %v", sum, ok, err)
	}
}

// follow starts a watch and returns functions that read its changes.
func follow(t *testing.T, ctx context.Context, k *client.Cache, o client.WatchOptions) (next func() string, last func() client.Change) {
	ctx, cancel := context.WithCancel(ctx)
	var now client.Change
	seen := make(chan client.Change)
	var wg sync.WaitGroup
	wg.Go(func() {
		for change, err := range k.Watch(ctx, o) {
			if ctx.Err() == nil && err != nil {
				t.Error(err)
			}
			select {
			case seen <- change:
			case <-ctx.Done():
			}
		}
	})
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return func() string {
		t.Helper()
		select {
		case now = <-seen:
		case <-ctx.Done():
			t.Fatal("no change in time")
		}
		switch {
		case now.Synced:
			return "synced"
		case now.Value == nil:
			return "-" + now.Key
		}
		return fmt.Sprintf("%s=%s", now.Key, now.Value)
	}, func() client.Change { return now }
}

// A watch delivers the writes and deletes that match its filter, can start with the current values,
// and can resume at an offset.
func TestWatch(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testWatch)
}

func testWatch(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	c, ctx := b.Client(transport), within(t)
	k := c.Cache("config")
	put := func(key, value string) {
		t.Helper()
		check(t, k.Put(ctx, key, []byte(value), 0))
	}
	expect := func(next func() string, want ...string) {
		t.Helper()
		for _, w := range want {
			if got := next(); got != w {
				t.Fatalf("%s, want %s", got, w)
			}
		}
	}
	empty, _ := follow(t, ctx, k, client.WatchOptions{Prefix: "none/", Retained: true})
	expect(empty, "synced")
	put("a/1", "x")
	put("b", "x")
	all, last := follow(t, ctx, k, client.WatchOptions{Prefix: "a/", Retained: true})
	expect(all, "a/1=x", "synced")
	one, _ := follow(t, ctx, k, client.WatchOptions{Key: "a/2", Retained: true})
	expect(one, "synced")
	put("b", "y")
	put("a/1", "")
	put("a/2", "z")
	check(t, k.Put(ctx, "a/3", []byte("brief"), time.Millisecond))
	expect(all, "a/1=", "a/2=z", "a/3=brief")
	if last().Expires.IsZero() {
		t.Error("a value that expires does not say when")
	}
	expect(all, "-a/3")
	_, err := k.Delete(ctx, "a/2")
	check(t, err)
	expect(all, "-a/2")
	expect(one, "a/2=z", "-a/2")

	from := client.WatchOptions{Prefix: "a/", From: map[uint32]client.Offset{last().Shard: last().Offset + 1}}
	put("a/4", "later")
	resumed, _ := follow(t, ctx, k, from)
	expect(resumed, "a/4=later")
	put("a/4", "live")
	expect(resumed, "a/4=live")
	expect(all, "a/4=later", "a/4=live")

	for _, wrong := range []client.WatchOptions{
		{Key: "k", Prefix: "k"}, {Retained: true, From: map[uint32]client.Offset{0: 0}},
	} {
		for _, err := range k.Watch(ctx, wrong) {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("a bad watch: %v", err)
			}
		}
	}
	for _, err := range k.Watch(ctx, client.WatchOptions{From: map[uint32]client.Offset{0: 1 << 60}}) {
		var cursor *client.CursorError
		if !errors.As(err, &cursor) || !cursor.InFuture {
			t.Errorf("a watch from the future: %v", err)
		}
	}
}

func TestCacheKeys(t *testing.T) {
	b := clienttest.Run(t)
	k, ctx := b.Client().Cache("users"), within(t)
	want := make(map[string]bool)
	for i := range 300 {
		key := fmt.Sprintf("a/%d", i)
		want[key] = true
		check(t, k.Put(ctx, key, nil, 0))
		check(t, k.Put(ctx, "b"+key, nil, 0))
	}
	got := make(map[string]bool)
	for key, err := range k.Keys(ctx, "a/") {
		check(t, err)
		got[key] = true
	}
	if !maps.Equal(got, want) {
		t.Errorf("%d keys, want %d", len(got), len(want))
	}
}
