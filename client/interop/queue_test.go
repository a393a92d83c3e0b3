package interop

import (
	"context"
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"felix/client"
)

// A blob is the JSON encoding of a bytes value in driver commands and responses.
type blob struct {
	Bytes []byte `json:"bytes"`
}

// show returns the contents of a blob as a string, or "none" for nil.
func (b *blob) show() string {
	if b == nil {
		return "none"
	}
	return string(b.Bytes)
}

// constructed returns an argument that the driver builds by calling felix.<of>.<name>(args...).
func constructed(of, name string, args ...any) map[string]any {
	return map[string]any{"of": of, "make": name, "args": args}
}

// methodCall returns the command that calls a method of the published client. The driver prepends
// the tenant and namespace to args.
func methodCall(method string, args ...any) command {
	return command{"method": method, "args": args, "named": map[string]any{}}
}

// callMethod calls a method of the published client and returns its result as a T.
func callMethod[T any](d *driver, c command) (result T) {
	d.t.Helper()
	return resultOf[T](d, d.do("call_method", c))
}

func resultOf[T any](d *driver, a response) (result T) {
	d.t.Helper()
	if err := json.Unmarshal(a.Result, &result); err != nil {
		d.t.Fatalf("%s: %v", a.Result, err)
	}
	return result
}

func timeoutContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// The published client and the Go client see the same cache values and counters.
func TestCaches(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		ours, ctx := b.dial().Cache("values"), timeoutContext(t)
		get := func(key string) string {
			t.Helper()
			theirs := callMethod[*blob](d, methodCall("cache_get", "values", key)).show()
			value, version, err := ours.Get(ctx, key)
			if err != nil {
				t.Fatal(err)
			}
			if (version == client.Absent) != (theirs == "none") || value != nil && string(value) != theirs {
				t.Errorf("%s is %q for the published client and %q for ours", key, theirs, value)
			}
			return theirs
		}
		for i, value := range append(edgeCaseRecords(), nil) {
			key := fmt.Sprintf("k%d ü", i)
			if got := get(key); got != "none" {
				t.Errorf("%s was never put and is %q", key, got)
			}
			callMethod[any](d, methodCall("cache_put", "values", key, blob{append([]byte{}, value...)}))
			if got := get(key); got != string(value) {
				t.Errorf("%d bytes came back of %d", len(got), len(value))
			}
			if old := callMethod[*blob](d, methodCall("cache_delete", "values", key)).show(); old != string(value) {
				t.Errorf("%d bytes were deleted, want %d", len(old), len(value))
			}
			if old := callMethod[*blob](d, methodCall("cache_delete", "values", key)); old != nil || get(key) != "none" {
				t.Errorf("a second delete returned %q", old.show())
			}
		}
		brief := methodCall("cache_put", "values", "brief", blob{[]byte("x")})
		brief["named"] = map[string]any{"ttl": 0.05}
		callMethod[any](d, brief)
		for callMethod[*blob](d, methodCall("cache_get", "values", "brief")) != nil {
		}

		if n := callMethod[*int64](d, methodCall("counter_get", "values", "n")); n != nil {
			t.Errorf("a counter that was never written is %d", *n)
		}
		for i := range int64(20) {
			if sum := callMethod[int64](d, methodCall("counter_add", "values", "n", 3)); sum != 5*i+3 {
				t.Fatalf("sum %d, want %d", sum, 5*i+3)
			}
			if sum, err := ours.Add(ctx, "n", 2, 0); sum != 5*i+5 || err != nil {
				t.Fatalf("our sum is %d, %v, want %d", sum, err, 5*i+5)
			}
		}
		if n := callMethod[*int64](d, methodCall("counter_get", "values", "n")); n == nil || *n != 100 {
			t.Errorf("the counter is %s, want 100", formatOptional(n))
		}
	})
}

type groupRecord struct {
	Offset   uint64 `json:"offset"`
	Attempts uint32 `json:"attempts"`
	Payload  blob   `json:"payload"`
}

// The published client and the Go client consume from the same consumer group.
func TestGroups(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		records := labeledRecords("job", 20)
		b.publish("jobs", records)
		poll := func(most int) []groupRecord {
			t.Helper()
			c := methodCall("group_poll", "jobs", 0, "workers")
			c["named"], c["keep"] = map[string]any{"max_records": most, "wait": 10}, "polled"
			return callMethod[[]groupRecord](d, c)
		}
		about := func(method string, description any) { // calls a method that takes a single record
			t.Helper()
			callMethod[any](d, methodCall(method, "jobs", 0, "workers", description))
		}
		for i, r := range poll(10) {
			if r.Offset != uint64(i) || r.Attempts != 1 || string(r.Payload.Bytes) != string(records[i]) {
				t.Fatalf("record %d of a poll: %+v", i, r)
			}
			if i != 4 {
				about("group_ack", r.Offset)
			}
		}
		about("group_nack", map[string]any{"kept": "polled", "index": 4})
		for attempt := 2; attempt <= 5; attempt++ { // Attempt 5 is the last.
			if again := poll(1); len(again) != 1 || again[0].Offset != 4 || int(again[0].Attempts) != attempt {
				t.Fatalf("after %d nacks: %+v", attempt-1, again)
			}
			about("group_nack", map[string]any{"kept": "polled", "index": 0})
		}
		g, err := b.dial().Group("jobs", "workers", client.Prefetch(4))
		if err != nil {
			t.Fatal(err)
		}
		defer g.Close()
		ctx := timeoutContext(t)
		next := client.Offset(10)
		for m, err := range g.Messages(ctx) {
			if err == nil {
				err = g.Ack(ctx, m)
			}
			if err != nil {
				t.Fatal(err)
			}
			if m.Offset != next || m.Attempts != 1 {
				t.Errorf("our consumer got offset %d, attempt %d, want %d", m.Offset, m.Attempts, next)
			}
			if next++; next == 20 {
				break
			}
		}
		if letters := callMethod[[]uint64](d, methodCall("group_dead_letters", "jobs", 0, "workers")); len(letters) != 1 || letters[0] != 4 {
			t.Fatalf("dead letters %v, want 4", letters)
		}
		about("group_redrive", 4)
		for m, err := range g.Messages(ctx) {
			if err != nil || m.Offset != 4 || m.Attempts != 1 {
				t.Errorf("after redrive: offset %d, attempt %d, %v", m.Offset, m.Attempts, err)
			}
			if err := g.DeadLetter(ctx, m); err != nil {
				t.Error(err)
			}
			break
		}
		about("group_discard", 4)
		shards, err := g.Describe(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if want := (client.GroupInfo{Exists: true, Committed: 20, Tail: 20}); shards[0] != want {
			t.Errorf("at the end %+v, want %+v", shards[0], want)
		}
	})
}

type cacheChange struct {
	Kind    string `json:"kind"`
	Key     string `json:"key"`
	Value   *blob  `json:"value"`
	Offset  uint64 `json:"offset"`
	Expires uint64 `json:"expires_at_millis"`
}

// A watch of the published client sees the Go client's writes.
func TestWatches(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		ours, ctx := b.dial().Cache("config"), timeoutContext(t)
		put := func(key, value string, ttl time.Duration) {
			t.Helper()
			if err := ours.Put(ctx, key, []byte(value), ttl); err != nil {
				t.Fatal(err)
			}
		}
		watch := func(name string, filter any, named map[string]any) *uint64 {
			t.Helper()
			c := methodCall("watch_cache", "config", filter)
			c["named"], c["keep"] = named, name
			return callMethod[struct {
				Count *uint64 `json:"retained_count"`
			}](d, c).Count
		}
		next := func(name, want string) cacheChange {
			t.Helper()
			change := resultOf[cacheChange](d, d.do("recv", command{"name": name, "timeout": waitTimeout.Seconds() / 2}))
			if got := change.Key + "=" + change.Value.show(); change.Kind != "CacheChange" || got != want {
				t.Fatalf("watch %s: %+v, want %s", name, change, want)
			}
			return change
		}
		put("a/1", "x", 0)
		put("b", "x", 0)
		prefix := constructed("CacheWatchFilter", "prefix", "a/")
		if n := watch("retained", prefix, map[string]any{"retained": true}); n == nil || *n != 1 {
			t.Fatalf("%s values are retained, want 1", formatOptional(n))
		}
		next("retained", "a/1=x")
		watch("key", constructed("CacheWatchFilter", "key", "a/2"), map[string]any{})
		put("b", "y", 0)
		put("a/2", "", 0)
		put("a/3", "brief", time.Millisecond)
		next("key", "a/2=")
		next("retained", "a/2=")
		if next("retained", "a/3=brief").Expires == 0 {
			t.Error("a value with a TTL has no expiry time")
		}
		last := next("retained", "a/3=none")
		put("a/4", "later", 0)
		watch("resumed", prefix, map[string]any{"start": last.Offset + 1})
		next("resumed", "a/4=later")
		next("retained", "a/4=later")
		if _, err := ours.Delete(ctx, "a/2"); err != nil {
			t.Fatal(err)
		}
		next("key", "a/2=none")
		next("resumed", "a/2=none")
	})
}

// The published client and the Go client each read the other's commits.
func TestCommits(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		ours, ctx := b.dial(), timeoutContext(t)
		type state struct {
			Value   *blob   `json:"value"`
			Version *uint64 `json:"version"`
			AsOf    *uint64 `json:"as_of"`
		}
		op := func(name string, args ...any) any {
			return constructed("CommitOp", name, append([]any{"orders"}, args...)...)
		}
		entity := blob{[]byte("order-1")}
		offset := callMethod[struct{ Offset uint64 }](d, methodCall("commit", entity, []any{
			op("put", "status", blob{[]byte("new")}), op("publish", blob{[]byte("created")}), op("put", "note", blob{[]byte{}}),
		})).Offset
		got, err := ours.StateGet(ctx, "orders", "order-1", "status")
		if err != nil || string(got.Value) != "new" || got.Version != client.Offset(offset) {
			t.Errorf("our client reads %+v, %v, committed at %d", got, err, offset)
		}
		ack, err := ours.PublishEvent(ctx, "orders", client.Event{
			Entity: "order-1", Data: []byte("paid"),
			Changes: []client.StateChange{{Key: "status", Value: []byte("paid")}, {Key: "note", Delete: true}},
		})
		if err != nil {
			t.Fatal(err)
		}
		status := callMethod[state](d, methodCall("state_get", "orders", entity, "status"))
		if status.Value.show() != "paid" || formatOptional(status.Version) != fmt.Sprint(ack.Offset) || formatOptional(status.AsOf) != fmt.Sprint(ack.Offset) {
			t.Errorf("the published client reads %s of %s as of %s, committed at %d",
				status.Value.show(), formatOptional(status.Version), formatOptional(status.AsOf), ack.Offset)
		}
		if note := callMethod[state](d, methodCall("state_get", "orders", entity, "note")); note.Value != nil {
			t.Errorf("a deleted key is %q", note.Value.show())
		}
		d.do("subscribe", command{"name": "s", "stream": "orders", "start": "earliest"})
		assertRecords(t, "orders", d.next("s", 2), 0, [][]byte{[]byte("created"), []byte("paid")})
	})
}
