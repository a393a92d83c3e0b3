package cache

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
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
func watchFor(l *core.Loop, s *shard.Shard, w *Watch) *watcher {
	t := &watcher{Watch: w, begun: make(chan error, 2)}
	w.Queue, w.Done = &t.queue, t
	if w.Encoder == nil {
		w.Encoder = cacheEventEncoder{}
	}
	StartWatch(l, s, w)
	return t
}

// Watch starts a watch and waits for OnWatching.
func (b *Broker) Watch(s *shard.Shard, w *Watch) *watcher {
	b.T.Helper()
	var t *watcher
	b.On(s, func(l *core.Loop) { t = watchFor(l, s, w) })
	if err := <-t.begun; err != nil {
		b.T.Fatal(err)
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

// Initial returns the watch's initial events.
func (w *watcher) Initial(t testing.TB) (list []string, err error) {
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
			o := shardtest.Options{Host: shard.HostConfig{Limits: fanout.Limits{BudgetBytes: 128 << 20}}}
			if durableCache {
				o.Host.Limits.BudgetBytes = 2 << 20 // 512 KiB for values
			}
			b := Open(t, o, shardtest.Durable{Dir: t.TempDir()})
			s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: durableCache, FsyncMode: wal.None}).Shards()[0]
			const keys = 1000
			var want []string
			for i := range keys {
				b.Put(s, fmt.Sprint("k", i), fmt.Sprintf("%-4000d", i), 0)
				want = append(want, strings.TrimRight(fmt.Sprintf("k%d=%-8d", i, i), ""))
			}
			b.Put(s, "other", "", 0)
			w := b.Watch(s, &Watch{Key: "k", IsPrefix: true, SendCurrentValues: true})
			other := b.Watch(s, &Watch{Key: "k", IsPrefix: true, SendCurrentValues: true, Encoder: cacheEventEncoder{binary: true}})
			shardtest.Check(t, "values", w.InitialValueCount, keys)
			shardtest.Check(t, "values that the log is needed for", len(w.valueOffsets) > 0, durableCache)
			for i := range 100 {
				b.doCache(s, &Request{Op: DeleteValue, Key: fmt.Append(nil, "k", i)})
			}
			b.Put(s, "k100", "new", 0)
			got, err := w.Initial(t)
			if err != nil {
				t.Fatal(err)
			}
			slices.Sort(got)
			slices.Sort(want)
			shardtest.Check(t, "live values", strings.Join(got, " "), strings.Join(want, " "))
			inBinary, err := other.Initial(t)
			slices.Sort(inBinary)
			shardtest.Check(t, "the same in binary", fmt.Sprint(inBinary, err), fmt.Sprint(got, nil))
			live := strings.Fields(w.queued(t))
			shardtest.Check(t, "the same changes in binary", other.queued(t), strings.Join(live, " "))
			shardtest.Check(t, "changes", len(live), 101)
			shardtest.Check(t, "the last change", live[100], "k100=new")
			b.On(s, func(l *core.Loop) {
				StopWatch(l, s, w.Watch)
				StopWatch(l, s, w.Watch)
			})
			b.Put(s, "k1", "late", 0)
			shardtest.Check(t, "changes after the end", w.queued(t), "")
		})
	}
}

func TestEndedWatchesLeaveNoBuffersInTheirShards(t *testing.T) {
	const shards, valueBytes = 128, 150 << 10
	smallValueCache := shardtest.Options{Host: shard.HostConfig{Limits: fanout.Limits{BudgetBytes: 8 << 20}}}
	await.Garbage(t)
	b := Open(t, smallValueCache, shardtest.Durable{Dir: t.TempDir()})
	cache := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Shards: shards})
	liveBytes := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	value, before := strings.Repeat("v", valueBytes), liveBytes()
	for _, s := range cache.Shards() {
		w := b.Watch(s, &Watch{Key: "k"})
		b.Put(s, "k", value, 0)
		b.On(s, func(l *core.Loop) { StopWatch(l, s, w.Watch) })
		b.doCache(s, &Request{Op: DeleteValue, Key: []byte("k")})
	}
	if growth := liveBytes() - before; growth > shards*valueBytes/2 {
		t.Errorf("the heap has grown by %d bytes", growth)
	}
}

// While the disk is stalled, a watch does not report an uncommitted value.
func TestWatchWaitsForCommitOfInitialValues(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir()}
	gate := shardtest.Stuck(&d.WAL)
	b := Open(t, shardtest.Options{}, d)
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(Responses, 1)
	var live, key, other, all *watcher
	b.On(s, func(l *core.Loop) {
		Submit(l, s, &Request{Op: PutValue, Key: []byte("a"), Value: []byte("v"), Done: done})
		live = watchFor(l, s, &Watch{IsPrefix: true})
		key = watchFor(l, s, &Watch{Key: "a", SendCurrentValues: true})
		other = watchFor(l, s, &Watch{Key: "b", SendCurrentValues: true})
		all = watchFor(l, s, &Watch{IsPrefix: true, SendCurrentValues: true})
	})
	shardtest.Check(t, "a watch of changes has begun", len(live.begun), 1)
	shardtest.Check(t, "one that found nothing has begun", len(other.begun), 1)
	shardtest.Check(t, "others have begun", len(key.begun)+len(all.begun), 0)
	shardtest.Check(t, "changes before the commit", live.queued(t), "")
	close(gate)
	shardtest.Check(t, "outcome of the put", (<-done).Outcome, model.Succeeded)
	for _, w := range []*watcher{key, all} {
		if err := <-w.begun; err != nil {
			t.Fatal(err)
		}
		got, err := w.Initial(t)
		shardtest.Check(t, "live values", fmt.Sprint(got, err), "[a=v] <nil>")
	}
	b.On(s, func(*core.Loop) {})
	shardtest.Check(t, "changes", live.queued(t), "a=v")
}

// The test starts more watches than one scan serves. Some are cancelled, and the cache is deleted
// while others wait.
func TestWatchesShareScans(t *testing.T) {
	b := Open(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	stream := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache})
	s := stream.Shards()[0]
	const keys = 20_000
	done := make(Responses, keys)
	b.On(s, func(l *core.Loop) {
		for i := range keys {
			Submit(l, s, &Request{Op: PutValue, Key: fmt.Append(nil, i%10, "/", i), Done: done})
		}
	})
	begin := func() (all []*watcher) {
		b.On(s, func(l *core.Loop) {
			for i := range 3 * maxWatchesPerScan {
				all = append(all, watchFor(l, s, &Watch{Key: fmt.Sprint(i%10, "/"), IsPrefix: true, SendCurrentValues: true}))
			}
			for i := 0; i < len(all); i += 5 {
				StopWatch(l, s, all[i].Watch)
			}
		})
		return all
	}
	all := begin()
	b.Eventually(s, "all have begun", func(*core.Loop) bool {
		b.Clock.Add(int64(scanStepInterval))
		return len(storeOf(s).watches.inCurrentScan)+len(storeOf(s).watches.awaitingScan) == 0
	})
	for i, w := range all {
		shardtest.Check(t, fmt.Sprint("begun: ", i), len(w.begun), min(i%5, 1))
		if i%5 != 0 {
			shardtest.Check(t, "outcome", <-w.begun, nil)
			shardtest.Check(t, "live values", w.InitialValueCount, keys/10)
		}
	}
	all = append(all, begin()...)
	b.Delete("c")
	for i, w := range all {
		switch reason, ended := w.queue.Finished(); {
		case i%5 == 0 && i < 3*maxWatchesPerScan || (i-3*maxWatchesPerScan)%5 == 0:
			shardtest.Check(t, "what one that left has heard", len(w.begun), 0)
		case i < 3*maxWatchesPerScan:
			shardtest.Check(t, "ended", ended, true)
			shardtest.Check(t, "reason", reason, fanout.Deleted)
		default:
			if err := <-w.begun; !errors.Is(err, fanout.ErrDeleted) {
				t.Errorf("watch %d began with %v", i, err)
			}
		}
	}
}

// The log keeps a watch's unread initial values until the pin times out. A watch that asks for
// trimmed changes gets the current values instead.
func TestRewriteWaitsForWatches(t *testing.T) {
	t.Parallel()
	b := Open(t, shardtest.Options{Host: shard.HostConfig{Limits: fanout.Limits{BudgetBytes: 2 << 20}}}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.None}).Shards()[0]
	big := strings.Repeat("x", 32<<10)
	for i := range 100 {
		b.Put(s, fmt.Sprint("k", i), big, 0)
	}
	slow, quick := b.Watch(s, &Watch{IsPrefix: true, SendCurrentValues: true}), b.Watch(s, &Watch{IsPrefix: true, SendCurrentValues: true})
	history := b.Watch(s, &Watch{HasFromVersion: true, IsPrefix: true})
	shardtest.Check(t, "live values of a start from the first change", history.InitialValueCount, 0)
	oldest := slow.valueOffsets[0]
	for _, at := range slow.valueOffsets {
		oldest = min(oldest, at)
	}
	overwrite := func() {
		for i := range 2 * (changelog.DefaultGarbageLimitBytes + 2*changelog.CheckpointIntervalBytes) / len(big) {
			b.Put(s, fmt.Sprint("k", i%100), big, 0)
		}
	}
	overwrite()
	var start record.Offset
	b.On(s, func(*core.Loop) { start = s.Changelog().StartOffset() })
	shardtest.Check(t, "the log begins at or below what the watches need", start <= oldest, true)
	got, err := quick.Initial(t)
	shardtest.Check(t, "live values", fmt.Sprint(len(got), err), "100 <nil>")

	b.Advance(initialValuesReadTimeout)
	overwrite()
	b.Eventually(s, "rewriting goes on", func(*core.Loop) bool { return s.Changelog().StartOffset() > oldest })
	if got, err := slow.Initial(t); err == nil || !strings.Contains(err.Error(), "watch again") || len(got) == 100 {
		t.Errorf("%d live values, and %v", len(got), err)
	}
	var gone *fanout.CursorError
	if _, err := history.Initial(t); !errors.As(err, &gone) || gone.Requested != 0 {
		t.Errorf("history that is gone: %v", err)
	}
	again := b.Watch(s, &Watch{HasFromVersion: true, IsPrefix: true})
	shardtest.Check(t, "resnapshot", again.HistoryTrimmed, true)
	got, err = again.Initial(t)
	shardtest.Check(t, "live values in place of history", fmt.Sprint(len(got), err), "100 <nil>")
}

// cacheEventEncoder encodes watch events as FLX1 cache_event frames.
type cacheEventEncoder struct {
	binary bool // use the binary frame instead of the JSON message
}

// AppendEvent implements EventEncoder.
func (enc cacheEventEncoder) AppendEvent(dst []byte, event Event) []byte {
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
	b := Open(t, shardtest.Options{Host: shard.HostConfig{Tenants: tenants}, MemoryLimit: limit}, shardtest.Durable{Lanes: -1})
	s := b.Stream(model.StreamConfig{Tenant: "t", Name: "c", Kind: model.KindCache}).Shards()[0]
	w := b.Watch(s, &Watch{Key: "k"})
	for range budgetBytes / valueBytes {
		b.Put(s, "k", strings.Repeat("v", valueBytes), 0)
		b.On(s, func(*core.Loop) {}) // delivers the event
	}
	reason, _ := w.queue.Finished()
	shardtest.Check(t, "end of the watch", reason, fanout.Lagged)
	shardtest.Check(t, "hits of the memory limit", tenant.Hits(quota.Memory), 1)
}
