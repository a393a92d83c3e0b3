package cache

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// formatResponse returns the response fields of r as text.
func formatResponse(r *Request) string {
	return fmt.Sprintf("%v applied=%v found=%v version=%d value=%q sum=%d", r.Outcome, r.Applied, r.Found, r.CurrentVersion,
		r.Result, r.Counter)
}

func TestCacheRequests(t *testing.T) {
	for _, durableCache := range []bool{false, true} {
		t.Run(fmt.Sprintf("durable=%v", durableCache), func(t *testing.T) {
			b := Open(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
			s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: durableCache}).Shards()[0]
			key := []byte("k")
			// the versions of an in-memory cache start at the clock
			first := b.Put(s, "start", "", 0)
			for i, step := range []struct {
				submit Request
				want   string
			}{
				{Request{Op: GetValue}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{Request{Op: PutValue, Value: []byte("a")}, "succeeded applied=true found=false version=1 value=\"\" sum=0"},
				{Request{Op: GetValue}, "succeeded applied=false found=true version=1 value=\"a\" sum=0"},
				{Request{Op: PutValue, Value: []byte("b"), Condition: IfAbsent}, "succeeded applied=false found=true version=1 value=\"\" sum=0"},
				{Request{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 7}, "succeeded applied=false found=true version=1 value=\"\" sum=0"},
				{Request{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 1}, "succeeded applied=true found=true version=2 value=\"\" sum=0"},
				{Request{Op: GetCounter}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{Request{Op: AddCounter, Delta: 5}, "succeeded applied=true found=false version=3 value=\"\" sum=5"},
				{Request{Op: AddCounter, Delta: -7}, "succeeded applied=true found=true version=4 value=\"\" sum=-2"},
				{Request{Op: AddCounter, Delta: math.MinInt64}, "counter_overflow applied=false found=true version=4 value=\"\" sum=0"},
				{Request{Op: AddCounter, Delta: math.MaxInt64}, "succeeded applied=true found=true version=5 value=\"\" sum=9223372036854775805"},
				{Request{Op: AddCounter, Delta: 3}, "counter_overflow applied=false found=true version=5 value=\"\" sum=0"},
				{Request{Op: GetCounter}, "succeeded applied=false found=true version=5 value=\"\" sum=9223372036854775805"},
				{Request{Op: GetValue, MaxResultBytes: 1}, "succeeded applied=false found=true version=2 value=\"b\" sum=0"},
				{Request{Op: DeleteValue, Condition: IfVersion, Version: 1}, "succeeded applied=false found=true version=2 value=\"\" sum=0"},
				{Request{Op: DeleteValue}, "succeeded applied=true found=true version=2 value=\"b\" sum=0"},
				{Request{Op: DeleteValue}, "succeeded applied=true found=false version=0 value=\"\" sum=0"},
				{Request{Op: GetValue}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{Request{Op: PutValue, Value: []byte("long"), Condition: IfAbsent}, "succeeded applied=true found=false version=7 value=\"\" sum=0"},
				{Request{Op: DeleteValue, MaxResultBytes: 3}, "too_large applied=false found=true version=7 value=\"\" sum=0"},
				{Request{Op: GetValue, MaxResultBytes: 4}, "succeeded applied=false found=true version=7 value=\"long\" sum=0"},
			} {
				r := step.submit
				if r.Key = key; r.Condition == IfVersion {
					r.Version += first
				}
				if b.doCache(s, &r); r.CurrentVersion != 0 {
					r.CurrentVersion -= first
				}
				if got := formatResponse(&r); got != step.want {
					t.Errorf("step %d:\ngot  %s\nwant %s", i, got, step.want)
				}
			}
			b.Delete("c")
			shardtest.Check(t, "outcome after the deletion", b.Get(s, "k").Outcome, model.StreamDeleted)
			shardtest.Check(t, "memory of caches after the deletion", s.Tenant().Memory.TotalBytes(), 0)
		})
	}
}

// While the disk is stalled, only responses that depend on an uncommitted change wait.
func TestCacheResponsesWaitOnlyForTheirKey(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir()}
	gate := shardtest.Stuck(&d.WAL)
	b := Open(t, shardtest.Options{}, d)
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(Responses, 10)
	submit := func(l *core.Loop, op Op, key string) {
		Submit(l, s, &Request{Op: op, Key: []byte(key), Value: []byte("v"), Done: done})
	}
	b.On(s, func(l *core.Loop) {
		submit(l, PutValue, "a")
		submit(l, GetValue, "a")
		submit(l, DeleteValue, "a")
		submit(l, GetValue, "a") // must not report the deletion of a before its commit
		shardtest.Check(t, "responses that depend on a", len(done), 0)
		submit(l, GetValue, "b")
		shardtest.Check(t, "responses that do not", len(done), 1)
	})
	shardtest.Check(t, "the one", string((<-done).Key), "b")
	close(gate)
	for i, want := range []string{"", "v", "v", ""} {
		shardtest.Check(t, fmt.Sprint("response ", i), string((<-done).Result), want)
	}
}

// The test writes more values than fit in memory, rewrites the log, and reads everything back:
// immediately, after a shutdown, and after a crash.
func TestCacheSurvivesRewriteAndRestart(t *testing.T) {
	t.Parallel()
	d := shardtest.OnSimulatedDisk()
	o := shardtest.Options{Host: shard.HostConfig{Limits: fanout.Limits{BudgetBytes: 4 << 20}}} // 1 MiB of values
	b := Open(t, o, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.Periodic}
	s := b.Stream(cfg).Shards()[0]
	const keys = 2000
	value := func(key int, version int) string { return fmt.Sprintf("%0*d", 2000+key, version) }
	latest, versions := make([]int, keys), make([]record.Offset, keys)
	r := rand.New(rand.NewPCG(1, 1))
	write := func(puts int) {
		for range puts {
			k := r.IntN(keys)
			latest[k]++
			versions[k] = b.Put(s, fmt.Sprint(k), value(k, latest[k]), 0)
		}
		b.doCache(s, &Request{Op: AddCounter, Key: []byte("n"), Delta: int64(puts)})
	}
	checkAll := func(what string, puts int64) {
		t.Helper()
		for k := range keys {
			got := b.Get(s, fmt.Sprint(k))
			switch {
			case latest[k] == 0 && !got.Found:
			case string(got.Result) != value(k, latest[k]) || got.CurrentVersion != versions[k]:
				t.Fatalf("%s: key %d has version %d: %.40q, want %d: %.40q", what, k, got.CurrentVersion, got.Result, versions[k],
					value(k, latest[k]))
			}
		}
		shardtest.Check(t, what+": the counter", b.doCache(s, &Request{Op: GetCounter, Key: []byte("n")}).Counter, puts)
	}
	write(15000) // 45 MB in total, of which 6 MB are live
	checkAll("at once", 15000)
	b.Eventually(s, "the log is rewritten", func(*core.Loop) bool {
		return s.Changelog().StartOffset() > 0 && s.Log().Contents().Bytes < 40<<20
	})
	checkAll("after rewriting", 15000)
	killed := d.CrashImage() // the writes have reached the files
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	for _, d := range []shardtest.Durable{d, killed} {
		b = Open(t, o, d)
		shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
		s = b.Stream(cfg).Shards()[0]
		checkAll("after a start", 15000)
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// A deleted key must not reappear after a crash because its tombstone was removed before its value
// (nats-server 8505).
func TestDeletedKeyStaysDeletedAfterCrash(t *testing.T) {
	t.Parallel()
	d := shardtest.OnSimulatedDisk()
	b := Open(t, shardtest.Options{}, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.Stream(cfg).Shards()[0]
	for i := range 100 {
		b.Put(s, fmt.Sprint("gone", i), "value", time.Duration(i%2)*time.Second)
		b.Put(s, fmt.Sprint("stays", i), "value", 0)
	}
	for i := range 100 {
		b.doCache(s, &Request{Op: DeleteValue, Key: fmt.Append(nil, "gone", i)})
	}
	big := make([]byte, 64<<10)
	// enough to checkpoint all parts and then rewrite
	for range 2 * (changelog.DefaultGarbageLimitBytes + 2*changelog.CheckpointIntervalBytes) / len(big) {
		b.Put(s, "churn", string(big), 0)
	}
	b.Eventually(s, "what was deleted has left the log", func(*core.Loop) bool { return s.Changelog().StartOffset() > 300 })
	for restart := range 3 {
		d = d.CrashImage()
		b.Close()
		b = Open(t, shardtest.Options{}, d)
		s = b.Stream(cfg).Shards()[0]
		for i := range 100 {
			if got := b.Get(s, fmt.Sprint("gone", i)); got.Found {
				t.Fatalf("restart %d: gone%d is back: %s", restart, i, formatResponse(got))
			}
			if got := b.Get(s, fmt.Sprint("stays", i)); string(got.Result) != "value" {
				t.Fatalf("restart %d: stays%d is missing: %s", restart, i, formatResponse(got))
			}
		}
	}
}

// Corruption destroys one change, and the bytes of a value that a checkpoint refers to. Both keys,
// and every key that the lost change could have affected, are rejected until they are written
// again.
func TestCorruptCacheRejectsPossiblyStaleKeys(t *testing.T) {
	disk := faultfs.New(64 << 20)
	d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{FS: disk}}
	b := Open(t, shardtest.Options{}, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.Stream(cfg).Shards()[0]
	b.Put(s, "before", "is well", 0)
	b.Put(s, "corrupt", "bytes to break", 0)
	b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
	b.Put(s, "before", "a change to break", 0)
	b.Put(s, "behind", "is well", 0)
	disk = disk.CrashProcess()
	b.Close()
	for _, name := range disk.FileNames() {
		for _, text := range []string{"bytes to break", "a change to break"} {
			if at := bytes.Index(disk.ReadFile(name), []byte(text)); at >= 0 {
				disk.FlipBit(name, int64(at), 1)
			}
		}
	}
	d.WAL.FS = disk
	b = Open(t, shardtest.Options{}, d)
	s = b.Stream(cfg).Shards()[0]
	shardtest.Check(t, "outcome of a key written after the corruption", formatResponse(b.Get(s, "behind")),
		`succeeded applied=false found=true version=3 value="is well" sum=0`)
	for _, key := range []string{"before", "corrupt", "never there"} {
		shardtest.Check(t, "outcome of "+key, b.Get(s, key).Outcome, model.PossiblyStale)
		shardtest.Check(t, "condition on "+key, b.doCache(s, &Request{Op: PutValue, Key: []byte(key), Condition: IfAbsent}).Outcome, model.PossiblyStale)
		shardtest.Check(t, "counter of "+key, b.doCache(s, &Request{Op: AddCounter, Key: []byte(key)}).Outcome, model.PossiblyStale)
	}
	b.Put(s, "before", "new", 0)
	shardtest.Check(t, "value after a put", string(b.Get(s, "before").Result), "new")
	shardtest.Check(t, "outcome of a delete", formatResponse(b.doCache(s, &Request{Op: DeleteValue, Key: []byte("corrupt")})),
		`succeeded applied=true found=false version=0 value="" sum=0`)
	shardtest.Check(t, "outcome after it", b.Get(s, "corrupt").Outcome, model.Succeeded)
}

// No key expires early when the wall clock jumps, and expired keys are deleted within a second.
func TestKeyExpiryIgnoresClockJumps(t *testing.T) {
	t.Parallel()
	var wall atomic.Int64
	wall.Store(time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC).UnixMicro())
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}, WAL: wal.Options{
		SyncMarkerDelay: time.Hour, Now: func() time.Time { return time.UnixMicro(wall.Load()) },
	}}
	o := shardtest.Options{Host: shard.HostConfig{NowMicros: wall.Load}}
	b := Open(t, o, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.Stream(cfg).Shards()[0]
	pass := func(d time.Duration) { wall.Add(d.Microseconds()); b.Advance(d) }
	for i := range 3000 {
		b.Put(s, fmt.Sprint(i), "v", time.Minute)
	}
	b.Put(s, "long", "v", time.Hour)
	for _, step := range []time.Duration{-time.Hour, 10 * 365 * 24 * time.Hour} {
		wall.Add(step.Microseconds())
		shardtest.Check(t, fmt.Sprint("found after a step of the clock by ", step), b.Get(s, "0").Found, true)
		wall.Add(-step.Microseconds())
	}
	pass(59 * time.Second)
	shardtest.Check(t, "found after 59 s", b.Get(s, "0").Found, true)
	pass(time.Second)
	shardtest.Check(t, "found after 60 s", b.Get(s, "0").Found, false)
	shardtest.Check(t, "put if absent", b.doCache(s, &Request{Op: PutValue, Key: []byte("0"), Condition: IfAbsent}).Applied, true)
	for range 5 {
		pass(time.Second)
	}
	b.Eventually(s, "the expired values are deleted", func(*core.Loop) bool {
		return storeOf(s).Counts() == cachestate.Counts{
			Values: 2, ExpiringKeys: 1, Bytes: storeOf(s).Counts().Bytes}
	})
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	// the machine restarts with an unset clock
	wall.Add(-20 * 365 * 24 * time.Hour.Microseconds())
	b = Open(t, o, d)
	s = b.Stream(cfg).Shards()[0]
	shardtest.Check(t, "found after a restart", b.Get(s, "long").Found, true)
	pass(time.Hour)
	shardtest.Check(t, "found an hour later", b.Get(s, "long").Found, false)
}

// At the key memory limit, new keys are rejected and no existing key is evicted.
func TestNewKeysAreRejectedAtMemoryLimit(t *testing.T) {
	b := Open(t, shardtest.Options{Host: shard.HostConfig{Tenants: quota.NewTable(6 << 20)}}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.Periodic}).Shards()[0]
	n := 0
	for ; ; n++ {
		r := b.doCache(s, &Request{Op: PutValue, Key: fmt.Appendf(nil, "%01000d", n)})
		if r.Outcome == model.KeyMemoryFull {
			break
		}
		if shardtest.Check(t, "outcome", r.Outcome, model.Succeeded); n > 10000 {
			t.Fatal("keys of 10 MB are taken, with a budget of 6 MiB")
		}
	}
	shardtest.Check(t, "at least 1500 keys of 1000 bytes", n > 1500, true)
	last := fmt.Appendf(nil, "%01000d", n-1)
	shardtest.Check(t, "outcome of a put of a key that is there", b.doCache(s, &Request{Op: PutValue, Key: last}).Outcome, model.Succeeded)
	shardtest.Check(t, "outcome of a new counter", b.doCache(s, &Request{Op: AddCounter, Key: last, Delta: 1}).Outcome, model.KeyMemoryFull)
	shardtest.Check(t, "the first key is there", b.Get(s, fmt.Sprintf("%01000d", 0)).Found, true)
}

// A keyState is the state of one key in the model of a cache.
type keyState struct {
	found   bool
	value   string
	version record.Offset
}

// linearizable is the model for the history of one key. The input is the request, and the output is
// its response, or nil if there was none.
var linearizable = porcupine.Model{
	Init: func() any { return keyState{} },
	Step: func(state, input, output any) (bool, any) {
		s, r, unknown := state.(keyState), input.(*Request), output == nil
		holds := r.Condition == Always || r.Condition == IfAbsent && !s.found || r.Condition == IfVersion && s.found && s.version == r.Version
		next := s
		switch {
		case r.Op == PutValue && holds:
			next = keyState{true, string(r.Value), r.CurrentVersion}
		case r.Op == DeleteValue && holds:
			next = keyState{}
		}
		if unknown {
			return true, next
		}
		found := r.Found == s.found && (!s.found || r.Op == PutValue && r.Applied || r.CurrentVersion == s.version)
		returned := r.Op == PutValue || r.Condition != Always || string(r.Result) == s.value
		return found && returned && (r.Op == GetValue || r.Applied == holds), next
	},
}

// Clients work on a few keys through power cuts and restarts, with continuous checkpoints and
// rewriting. The history of each key must be linearizable.
func TestCacheIsLinearizable(t *testing.T) {
	cuts := shardtest.Iterations(10, 20, 60)
	rewritten, trimmed := uint64(0), record.Offset(0)
	for seed := range cuts {
		// the other keys are written rarely, so that rewriting copies them
		const clients, keys, busy = 6, 12, 4
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		o := shardtest.Options{SkipOwnerChecks: true, Host: shard.HostConfig{Limits: fanout.Limits{BudgetBytes: 1 << 20}}}
		cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
		var mu sync.Mutex
		var now int64                             // guarded by mu
		var histories [keys][]porcupine.Operation // guarded by mu
		tick := func() int64 {
			mu.Lock()
			defer mu.Unlock()
			now++
			return now
		}
		for run := range 3 {
			b := Open(t, o, d)
			shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
			s := b.Stream(cfg).Shards()[0]
			var cut atomic.Pointer[faultfs.Disk]
			var cutAt atomic.Int64
			var left atomic.Int64
			rng := rand.New(rand.NewPCG(seed, uint64(run)))
			left.Store(int64(50 + rng.IntN(300)))
			disk.OnOp(func(faultfs.Op) {
				if left.Add(-1) != 0 {
					return
				}
				// Every write acknowledged before this point must survive. Other goroutines can still use the disk,
				// so the lock keeps requests with a later time out of the image.
				mu.Lock()
				defer mu.Unlock()
				cutAt.Store(now)
				survival := []faultfs.CrashMode{faultfs.DropUnsynced, faultfs.KeepUnsynced, faultfs.TearAt512Bytes, faultfs.TearAt4KiB,
					faultfs.KeepRandomSectors}[seed%5]
				cut.Store(disk.Crash(survival, rand.New(rand.NewPCG(seed, 12))))
			})
			var work sync.WaitGroup
			for client := range clients {
				rng := rand.New(rand.NewPCG(seed, uint64(run*clients+client)))
				work.Go(func() {
					version := record.Offset(0)
					for i := 0; cut.Load() == nil && !t.Failed(); i++ {
						key := rng.IntN(busy)
						if rng.IntN(8) == 0 {
							key = rng.IntN(keys)
						}
						r := &Request{Op: Op(rng.IntN(3)), Key: fmt.Append(nil, key),
							Value: fmt.Append(nil, run, client, i), Condition: Condition(rng.IntN(3)), Version: version}
						if key >= busy && i > 0 && rng.IntN(8) > 0 {
							r.Op = GetValue
						}
						if r.Op == GetValue {
							r.Condition = Always
						}
						if r.Op == DeleteValue && r.Condition == IfAbsent {
							r.Condition = IfVersion
						}
						op := porcupine.Operation{ClientId: run*clients + client, Input: r, Call: tick()}
						if b.doCache(s, r); r.Outcome != model.Succeeded {
							t.Errorf("seed %d: %s", seed, formatResponse(r))
							return
						}
						version = r.CurrentVersion
						op.Output, op.Return = r, tick()
						mu.Lock()
						histories[key] = append(histories[key], op)
						mu.Unlock()
					}
				})
			}
			work.Go(func() {
				for cut.Load() == nil && !t.Failed() {
					b.On(s, func(*core.Loop) {
						s.Changelog().SetNextCheckpoint(0)
						s.Changelog().QueueRewrite()
					})
				}
			})
			work.Wait()
			if t.Failed() {
				return
			}
			rewritten += s.Host().Changelogs.Counters.ValuesRewritten.Load()
			b.Close()
			trimmed += s.Changelog().StartOffset()
			disk = cut.Load()
			d.WAL.FS = disk
			for k := range histories {
				kept := histories[k][:0]
				for _, op := range histories[k] {
					switch at := cutAt.Load(); {
					case op.Call > at: // issued after the power cut, so it never happened
						continue
					case op.Return > at:
						op.Output, op.Return = nil, math.MaxInt64
						if op.Input.(*Request).Op == GetValue {
							continue
						}
					}
					kept = append(kept, op)
				}
				histories[k] = kept
			}
		}
		for k, history := range histories {
			if got := porcupine.CheckOperationsTimeout(linearizable, history, 20*time.Second); got == porcupine.Illegal {
				t.Errorf("seed %d: the history of key %d is not linearizable", seed, k)
			}
		}
	}
	if rewritten == 0 || trimmed == 0 {
		t.Errorf("%d values were copied, and %d offsets have left the logs", rewritten, trimmed)
	}
}

func TestRewriterForgetsDeletedStreamsAtOnce(t *testing.T) {
	b := Open(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	stream := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true})
	s := stream.Shards()[0]
	b.Put(s, "k", "v", 0)
	b.On(s, func(l *core.Loop) {
		shardtest.Check(t, "tracked before", s.Changelog().Stats().IsTracked, true)
		shard.CloseForTest(l, s)
		shardtest.Check(t, "tracked afterwards", s.Changelog().Stats().IsTracked, false)
	})
}

// From 2056 on, the longest TTL ends after the last second that the store can represent.
func TestLongestTTLDoesNotWrapAround(t *testing.T) {
	t.Parallel()
	now := time.Date(2060, 1, 1, 0, 0, 0, 0, time.UTC)
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}, WAL: wal.Options{
		SyncMarkerDelay: time.Hour, Now: func() time.Time { return now },
	}}
	b := Open(t, shardtest.Options{Host: shard.HostConfig{NowMicros: now.UnixMicro}}, d)
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	b.Put(s, "k", "v", MaxTTL)
	b.doCache(s, &Request{Op: AddCounter, Key: []byte("k"), Delta: 1, TTL: MaxTTL})
	shardtest.Check(t, "value found", b.Get(s, "k").Found, true)
	shardtest.Check(t, "counter found", b.doCache(s, &Request{Op: GetCounter, Key: []byte("k")}).Found, true)
}
