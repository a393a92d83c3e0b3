package shard

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// A watcher is a watch with its queue.
type watcher struct {
	*Watch
	queue fanout.Subscription
	begun chan error
}

func (w *watcher) OnWatching(_ *core.Loop, err error) { w.begun <- err }

// watchFor starts a watch on the loop. The result of OnWatching arrives on begun.
func (s *Shard) watchFor(l *core.Loop, w *Watch) *watcher {
	t := &watcher{Watch: w, begun: make(chan error, 2)}
	w.Queue, w.Done = &t.queue, t
	if w.Encoder == nil {
		w.Encoder = cacheEventEncoder{}
	}
	s.Watch(l, w)
	return t
}

// watch starts a watch and waits for OnWatching.
func (b *broker) watch(s *Shard, w *Watch) *watcher {
	b.t.Helper()
	var t *watcher
	b.on(s, func(l *core.Loop) { t = s.watchFor(l, w) })
	if err := <-t.begun; err != nil {
		b.t.Fatal(err)
	}
	return t
}

// events decodes frames to text: key=value with the first 8 bytes of the value, or only the key for
// a deletion.
func events(t testing.TB, frames []byte) (list []string) {
	t.Helper()
	for len(frames) > 0 {
		h, body, rest, _, err := wire.SplitFrame(frames, 1<<30)
		if err != nil {
			t.Fatal(err)
		}
		e := new(wire.CacheEvent)
		if h.Flags != 0 {
			err = e.ParseFrame(h.Flags, body)
		} else if m, failed := wire.ParseMessage(body); failed == nil {
			e = m.(*wire.CacheEvent)
		} else {
			err = failed
		}
		if err != nil {
			t.Fatal(err)
		}
		text := e.Key
		if e.HasValue {
			text += "=" + string(e.Value[:min(len(e.Value), 8)])
		}
		list, frames = append(list, text), rest
	}
	return list
}

// initial returns the watch's initial events.
func (w *watcher) initial(t testing.TB) (list []string, err error) {
	t.Helper()
	err = w.WriteInitialEventsOffCore(context.Background(), func(b []byte) error {
		list = append(list, events(t, b)...)
		return nil
	})
	return list, err
}

// queued returns the events in the watch's queue.
func (w *watcher) queued(t testing.TB) string {
	t.Helper()
	var list []string
	frames := w.queue.TakeFrames(nil, 1<<30)
	for _, f := range frames {
		list = append(list, events(t, f.Bytes())...)
	}
	fanout.ReleaseAll(frames)
	return strings.Join(list, " ")
}

// Initial values that are read after later changes still have their original contents, whether they
// come from memory or from the log.
func TestWatchInitialValuesAreASnapshot(t *testing.T) {
	for _, durableCache := range []bool{false, true} {
		t.Run(fmt.Sprintf("durable=%v", durableCache), func(t *testing.T) {
			o := options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 128 << 20}}}
			if durableCache {
				o.host.Limits.BudgetBytes = 2 << 20 // 512 KiB for values
			}
			b := openBroker(t, o, durable{dir: t.TempDir()})
			s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: durableCache, FsyncMode: wal.None}).Shards()[0]
			const keys = 1000
			var want []string
			for i := range keys {
				b.put(s, fmt.Sprint("k", i), fmt.Sprintf("%-4000d", i), 0)
				want = append(want, strings.TrimRight(fmt.Sprintf("k%d=%-8d", i, i), ""))
			}
			b.put(s, "other", "", 0)
			w := b.watch(s, &Watch{Key: "k", IsPrefix: true, SendCurrentValues: true})
			other := b.watch(s, &Watch{Key: "k", IsPrefix: true, SendCurrentValues: true, Encoder: cacheEventEncoder{binary: true}})
			check(t, "values", w.InitialValueCount, keys)
			check(t, "values that the log is needed for", len(w.valueOffsets) > 0, durableCache)
			for i := range 100 {
				b.doCache(s, &CacheRequest{Op: DeleteValue, Key: fmt.Append(nil, "k", i)})
			}
			b.put(s, "k100", "new", 0)
			got, err := w.initial(t)
			if err != nil {
				t.Fatal(err)
			}
			slices.Sort(got)
			slices.Sort(want)
			check(t, "live values", strings.Join(got, " "), strings.Join(want, " "))
			inBinary, err := other.initial(t)
			slices.Sort(inBinary)
			check(t, "the same in binary", fmt.Sprint(inBinary, err), fmt.Sprint(got, nil))
			live := strings.Fields(w.queued(t))
			check(t, "the same changes in binary", other.queued(t), strings.Join(live, " "))
			check(t, "changes", len(live), 101)
			check(t, "the last change", live[100], "k100=new")
			b.on(s, func(l *core.Loop) {
				s.Unwatch(l, w.Watch)
				s.Unwatch(l, w.Watch)
			})
			b.put(s, "k1", "late", 0)
			check(t, "changes after the end", w.queued(t), "")
		})
	}
}

func TestEndedWatchesLeaveNoBuffersInTheirShards(t *testing.T) {
	const shards, valueBytes = 128, 150 << 10
	smallValueCache := options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 8 << 20}}}
	b := openBroker(t, smallValueCache, durable{dir: t.TempDir()})
	cache := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Shards: shards})
	liveBytes := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	value, before := strings.Repeat("v", valueBytes), liveBytes()
	for _, s := range cache.Shards() {
		w := b.watch(s, &Watch{Key: "k"})
		b.put(s, "k", value, 0)
		b.on(s, func(l *core.Loop) { s.Unwatch(l, w.Watch) })
		b.doCache(s, &CacheRequest{Op: DeleteValue, Key: []byte("k")})
	}
	if growth := liveBytes() - before; growth > shards*valueBytes/2 {
		t.Errorf("the heap has grown by %d bytes", growth)
	}
}

// While the disk is stalled, a watch does not report an uncommitted value.
func TestWatchWaitsForCommitOfInitialValues(t *testing.T) {
	d := durable{dir: t.TempDir()}
	gate := stuck(&d.wal)
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(cacheResponses, 1)
	var live, key, other, all *watcher
	b.on(s, func(l *core.Loop) {
		s.SubmitCache(l, &CacheRequest{Op: PutValue, Key: []byte("a"), Value: []byte("v"), Done: done})
		live = s.watchFor(l, &Watch{IsPrefix: true})
		key = s.watchFor(l, &Watch{Key: "a", SendCurrentValues: true})
		other = s.watchFor(l, &Watch{Key: "b", SendCurrentValues: true})
		all = s.watchFor(l, &Watch{IsPrefix: true, SendCurrentValues: true})
	})
	check(t, "a watch of changes has begun", len(live.begun), 1)
	check(t, "one that found nothing has begun", len(other.begun), 1)
	check(t, "others have begun", len(key.begun)+len(all.begun), 0)
	check(t, "changes before the commit", live.queued(t), "")
	close(gate)
	check(t, "outcome of the put", (<-done).Outcome, model.Succeeded)
	for _, w := range []*watcher{key, all} {
		if err := <-w.begun; err != nil {
			t.Fatal(err)
		}
		got, err := w.initial(t)
		check(t, "live values", fmt.Sprint(got, err), "[a=v] <nil>")
	}
	b.on(s, func(*core.Loop) {})
	check(t, "changes", live.queued(t), "a=v")
}

// The test starts more watches than one scan serves. Some are cancelled, and the cache is deleted
// while others wait.
func TestWatchesShareScans(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	stream := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache})
	s := stream.Shards()[0]
	const keys = 20_000
	done := make(cacheResponses, keys)
	b.on(s, func(l *core.Loop) {
		for i := range keys {
			s.SubmitCache(l, &CacheRequest{Op: PutValue, Key: fmt.Append(nil, i%10, "/", i), Done: done})
		}
	})
	begin := func() (all []*watcher) {
		b.on(s, func(l *core.Loop) {
			for i := range 3 * maxWatchesPerScan {
				all = append(all, s.watchFor(l, &Watch{Key: fmt.Sprint(i%10, "/"), IsPrefix: true, SendCurrentValues: true}))
			}
			for i := 0; i < len(all); i += 5 {
				s.Unwatch(l, all[i].Watch)
			}
		})
		return all
	}
	all := begin()
	b.eventually(s, "all have begun", func(*core.Loop) bool {
		b.clock.Add(int64(scanStepInterval))
		return len(s.watches.inCurrentScan)+len(s.watches.awaitingScan) == 0
	})
	for i, w := range all {
		check(t, fmt.Sprint("begun: ", i), len(w.begun), min(i%5, 1))
		if i%5 != 0 {
			check(t, "outcome", <-w.begun, nil)
			check(t, "live values", w.InitialValueCount, keys/10)
		}
	}
	all = append(all, begin()...)
	b.delete("c")
	for i, w := range all {
		switch reason, ended := w.queue.Finished(); {
		case i%5 == 0 && i < 3*maxWatchesPerScan || (i-3*maxWatchesPerScan)%5 == 0:
			check(t, "what one that left has heard", len(w.begun), 0)
		case i < 3*maxWatchesPerScan:
			check(t, "ended", ended, true)
			check(t, "reason", reason, fanout.Deleted)
		default:
			if err := <-w.begun; !errors.Is(err, fanout.ErrDeleted) {
				t.Errorf("watch %d began with %v", i, err)
			}
		}
	}
}

// The log keeps a watch's unread initial values until the pin times out. A watch that asks for
// trimmed changes gets the current values instead.
func TestCompactionWaitsForWatches(t *testing.T) {
	t.Parallel()
	b := openBroker(t, options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 2 << 20}}}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.None}).Shards()[0]
	big := strings.Repeat("x", 32<<10)
	for i := range 100 {
		b.put(s, fmt.Sprint("k", i), big, 0)
	}
	slow, quick := b.watch(s, &Watch{IsPrefix: true, SendCurrentValues: true}), b.watch(s, &Watch{IsPrefix: true, SendCurrentValues: true})
	history := b.watch(s, &Watch{HasFromVersion: true, IsPrefix: true})
	check(t, "live values of a start from the first change", history.InitialValueCount, 0)
	oldest := slow.valueOffsets[0]
	for _, at := range slow.valueOffsets {
		oldest = min(oldest, at)
	}
	overwrite := func() {
		for i := range 2 * (changelog.DefaultGarbageLimitBytes + 2*snapshotIntervalBytes) / len(big) {
			b.put(s, fmt.Sprint("k", i%100), big, 0)
		}
	}
	overwrite()
	var start record.Offset
	b.on(s, func(*core.Loop) { start = s.changelog.StartOffset() })
	check(t, "the log begins at or below what the watches need", start <= oldest, true)
	got, err := quick.initial(t)
	check(t, "live values", fmt.Sprint(len(got), err), "100 <nil>")

	b.advance(initialValuesReadTimeout)
	overwrite()
	b.eventually(s, "compaction goes on", func(*core.Loop) bool { return s.changelog.StartOffset() > oldest })
	if got, err := slow.initial(t); err == nil || !strings.Contains(err.Error(), "watch again") || len(got) == 100 {
		t.Errorf("%d live values, and %v", len(got), err)
	}
	var gone *fanout.CursorError
	if _, err := history.initial(t); !errors.As(err, &gone) || gone.Requested != 0 {
		t.Errorf("history that is gone: %v", err)
	}
	again := b.watch(s, &Watch{HasFromVersion: true, IsPrefix: true})
	check(t, "resnapshot", again.HistoryTrimmed, true)
	got, err = again.initial(t)
	check(t, "live values in place of history", fmt.Sprint(len(got), err), "100 <nil>")
}

// cacheEventEncoder encodes watch events as FLX1 cache_event frames.
type cacheEventEncoder struct {
	binary bool // use the binary frame instead of the JSON message
}

// AppendEvent implements EventEncoder.
func (enc cacheEventEncoder) AppendEvent(dst []byte, event CacheEvent) []byte {
	e := wire.CacheEvent{
		Key: string(event.Key), Value: event.Value, HasValue: event.HasValue,
		Offset: event.Version, ExpiresAtMillis: event.ExpiresAtMillis,
	}
	if enc.binary {
		return e.AppendFrame(dst)
	}
	return wire.AppendMessage(dst, &e)
}

func TestShedWatchIsReportedForItsTenant(t *testing.T) {
	const budgetBytes, valueBytes = 4 << 20, 64 << 10
	tenants := quota.NewTable(1 << 30)
	tenant := tenants.Tenant("t")
	limit := flow.NewMemoryLimit(tenant.Memory, budgetBytes, func() bool { return false })
	b := newBroker(t, options{host: HostConfig{Tenants: tenants}, memoryLimit: limit})
	s := b.stream(model.StreamConfig{Tenant: "t", Name: "c", Kind: model.KindCache}).Shards()[0]
	w := b.watch(s, &Watch{Key: "k"})
	for range budgetBytes / valueBytes {
		b.put(s, "k", strings.Repeat("v", valueBytes), 0)
		b.on(s, func(*core.Loop) {}) // delivers the event
	}
	reason, _ := w.queue.Finished()
	check(t, "end of the watch", reason, fanout.Lagged)
	check(t, "hits of the memory limit", tenant.Hits(quota.Memory), 1)
}
