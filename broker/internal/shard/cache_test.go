package shard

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

	"felix/broker/internal/cache"
	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

type cacheResponses chan *CacheRequest

func (c cacheResponses) OnCacheResponse(_ *core.Loop, r *CacheRequest) { c <- r }

// doCache submits r to a cache shard and waits for the response.
func (b *broker) doCache(s *Shard, r *CacheRequest) *CacheRequest {
	done := make(cacheResponses, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitCache(l, r) })); err != nil {
		b.t.Error(err)
		return r
	}
	return <-done
}

func (b *broker) get(s *Shard, key string) *CacheRequest {
	return b.doCache(s, &CacheRequest{Op: GetValue, Key: []byte(key)})
}

func (b *broker) put(s *Shard, key, value string, ttl time.Duration) record.Offset {
	r := b.doCache(s, &CacheRequest{Op: PutValue, Key: []byte(key), Value: []byte(value), TTL: ttl})
	check(b.t, "outcome of a put", r.Outcome, model.Succeeded)
	return r.CurrentVersion
}

// formatResponse returns the response fields of r as text.
func formatResponse(r *CacheRequest) string {
	return fmt.Sprintf("%v applied=%v found=%v version=%d value=%q sum=%d", r.Outcome, r.Applied, r.Found, r.CurrentVersion,
		r.Result, r.Counter)
}

func TestCacheRequests(t *testing.T) {
	for _, durableCache := range []bool{false, true} {
		t.Run(fmt.Sprintf("durable=%v", durableCache), func(t *testing.T) {
			b := openBroker(t, options{}, durable{dir: t.TempDir()})
			s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: durableCache}).Shards()[0]
			key := []byte("k")
			// the versions of an in-memory cache start at the clock
			first := b.put(s, "start", "", 0)
			for i, step := range []struct {
				submit CacheRequest
				want   string
			}{
				{CacheRequest{Op: GetValue}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("a")}, "succeeded applied=true found=false version=1 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue}, "succeeded applied=false found=true version=1 value=\"a\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfAbsent}, "succeeded applied=false found=true version=1 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 7}, "succeeded applied=false found=true version=1 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 1}, "succeeded applied=true found=true version=2 value=\"\" sum=0"},
				{CacheRequest{Op: GetCounter}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: AddCounter, Delta: 5}, "succeeded applied=true found=false version=3 value=\"\" sum=5"},
				{CacheRequest{Op: AddCounter, Delta: -7}, "succeeded applied=true found=true version=4 value=\"\" sum=-2"},
				{CacheRequest{Op: AddCounter, Delta: math.MinInt64}, "counter_overflow applied=false found=true version=4 value=\"\" sum=0"},
				{CacheRequest{Op: AddCounter, Delta: math.MaxInt64}, "succeeded applied=true found=true version=5 value=\"\" sum=9223372036854775805"},
				{CacheRequest{Op: AddCounter, Delta: 3}, "counter_overflow applied=false found=true version=5 value=\"\" sum=0"},
				{CacheRequest{Op: GetCounter}, "succeeded applied=false found=true version=5 value=\"\" sum=9223372036854775805"},
				{CacheRequest{Op: GetValue, MaxResultBytes: 1}, "succeeded applied=false found=true version=2 value=\"b\" sum=0"},
				{CacheRequest{Op: DeleteValue, Condition: IfVersion, Version: 1}, "succeeded applied=false found=true version=2 value=\"\" sum=0"},
				{CacheRequest{Op: DeleteValue}, "succeeded applied=true found=true version=2 value=\"b\" sum=0"},
				{CacheRequest{Op: DeleteValue}, "succeeded applied=true found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue}, "succeeded applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("long"), Condition: IfAbsent}, "succeeded applied=true found=false version=7 value=\"\" sum=0"},
				{CacheRequest{Op: DeleteValue, MaxResultBytes: 3}, "too_large applied=false found=true version=7 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue, MaxResultBytes: 4}, "succeeded applied=false found=true version=7 value=\"long\" sum=0"},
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
			b.delete("c")
			check(t, "outcome after the deletion", b.get(s, "k").Outcome, model.StreamDeleted)
			check(t, "memory of caches after the deletion", s.tenant.Memory.TotalBytes(), 0)
		})
	}
}

// While the disk is stalled, only responses that depend on an uncommitted change wait.
func TestCacheResponsesWaitOnlyForTheirKey(t *testing.T) {
	d := durable{dir: t.TempDir()}
	gate := stuck(&d.wal)
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(cacheResponses, 10)
	submit := func(l *core.Loop, op CacheOp, key string) {
		s.SubmitCache(l, &CacheRequest{Op: op, Key: []byte(key), Value: []byte("v"), Done: done})
	}
	b.on(s, func(l *core.Loop) {
		submit(l, PutValue, "a")
		submit(l, GetValue, "a")
		submit(l, DeleteValue, "a")
		submit(l, GetValue, "a") // must not report the deletion of a before its commit
		check(t, "responses that depend on a", len(done), 0)
		submit(l, GetValue, "b")
		check(t, "responses that do not", len(done), 1)
	})
	check(t, "the one", string((<-done).Key), "b")
	close(gate)
	for i, want := range []string{"", "v", "v", ""} {
		check(t, fmt.Sprint("response ", i), string((<-done).Result), want)
	}
}

// The test writes more values than fit in memory, compacts the log, and reads everything back:
// immediately, after a shutdown, and after a crash.
func TestCacheSurvivesCompactionAndRestart(t *testing.T) {
	t.Parallel()
	d := onSimulatedDisk()
	o := options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 4 << 20}}} // 1 MiB of values
	b := openBroker(t, o, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.Periodic}
	s := b.stream(cfg).Shards()[0]
	const keys = 2000
	value := func(key int, version int) string { return fmt.Sprintf("%0*d", 2000+key, version) }
	latest, versions := make([]int, keys), make([]record.Offset, keys)
	r := rand.New(rand.NewPCG(1, 1))
	write := func(puts int) {
		for range puts {
			k := r.IntN(keys)
			latest[k]++
			versions[k] = b.put(s, fmt.Sprint(k), value(k, latest[k]), 0)
		}
		b.doCache(s, &CacheRequest{Op: AddCounter, Key: []byte("n"), Delta: int64(puts)})
	}
	checkAll := func(what string, puts int64) {
		t.Helper()
		for k := range keys {
			got := b.get(s, fmt.Sprint(k))
			switch {
			case latest[k] == 0 && !got.Found:
			case string(got.Result) != value(k, latest[k]) || got.CurrentVersion != versions[k]:
				t.Fatalf("%s: key %d has version %d: %.40q, want %d: %.40q", what, k, got.CurrentVersion, got.Result, versions[k],
					value(k, latest[k]))
			}
		}
		check(t, what+": the counter", b.doCache(s, &CacheRequest{Op: GetCounter, Key: []byte("n")}).Counter, puts)
	}
	write(15000) // 45 MB in total, of which 6 MB are live
	checkAll("at once", 15000)
	b.eventually(s, "the log is compacted", func(*core.Loop) bool {
		return s.changelog.StartOffset() > 0 && s.Log().Contents().Bytes < 40<<20
	})
	checkAll("after compaction", 15000)
	killed := d.crashImage() // the writes have reached the files
	if err := b.close(); err != nil {
		t.Fatal(err)
	}
	for _, d := range []durable{d, killed} {
		b = openBroker(t, o, d)
		check(t, "warnings", fmt.Sprint(b.warnings), "[]")
		s = b.stream(cfg).Shards()[0]
		checkAll("after a start", 15000)
		if err := b.close(); err != nil {
			t.Fatal(err)
		}
	}
}

// A deleted key must not reappear after a crash because its tombstone was removed before its value
// (nats-server 8505).
func TestDeletedKeyStaysDeletedAfterCrash(t *testing.T) {
	t.Parallel()
	d := onSimulatedDisk()
	b := openBroker(t, options{}, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.stream(cfg).Shards()[0]
	for i := range 100 {
		b.put(s, fmt.Sprint("gone", i), "value", time.Duration(i%2)*time.Second)
		b.put(s, fmt.Sprint("stays", i), "value", 0)
	}
	for i := range 100 {
		b.doCache(s, &CacheRequest{Op: DeleteValue, Key: fmt.Append(nil, "gone", i)})
	}
	big := make([]byte, 64<<10)
	// enough to checkpoint all parts and then compact
	for range 2 * (changelog.DefaultGarbageLimitBytes + 2*snapshotIntervalBytes) / len(big) {
		b.put(s, "churn", string(big), 0)
	}
	b.eventually(s, "what was deleted has left the log", func(*core.Loop) bool { return s.changelog.StartOffset() > 300 })
	for restart := range 3 {
		d = d.crashImage()
		b.close()
		b = openBroker(t, options{}, d)
		s = b.stream(cfg).Shards()[0]
		for i := range 100 {
			if got := b.get(s, fmt.Sprint("gone", i)); got.Found {
				t.Fatalf("restart %d: gone%d is back: %s", restart, i, formatResponse(got))
			}
			if got := b.get(s, fmt.Sprint("stays", i)); string(got.Result) != "value" {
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
	d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk}}
	b := openBroker(t, options{}, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.stream(cfg).Shards()[0]
	b.put(s, "before", "is well", 0)
	b.put(s, "corrupt", "bytes to break", 0)
	b.on(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
	b.put(s, "before", "a change to break", 0)
	b.put(s, "behind", "is well", 0)
	disk = disk.CrashProcess()
	b.close()
	for _, name := range disk.FileNames() {
		for _, text := range []string{"bytes to break", "a change to break"} {
			if at := bytes.Index(disk.ReadFile(name), []byte(text)); at >= 0 {
				disk.FlipBit(name, int64(at), 1)
			}
		}
	}
	d.wal.FS = disk
	b = openBroker(t, options{}, d)
	s = b.stream(cfg).Shards()[0]
	check(t, "outcome of a key written after the corruption", formatResponse(b.get(s, "behind")),
		`succeeded applied=false found=true version=3 value="is well" sum=0`)
	for _, key := range []string{"before", "corrupt", "never there"} {
		check(t, "outcome of "+key, b.get(s, key).Outcome, model.PossiblyStale)
		check(t, "condition on "+key, b.doCache(s, &CacheRequest{Op: PutValue, Key: []byte(key), Condition: IfAbsent}).Outcome, model.PossiblyStale)
		check(t, "counter of "+key, b.doCache(s, &CacheRequest{Op: AddCounter, Key: []byte(key)}).Outcome, model.PossiblyStale)
	}
	b.put(s, "before", "new", 0)
	check(t, "value after a put", string(b.get(s, "before").Result), "new")
	check(t, "outcome of a delete", formatResponse(b.doCache(s, &CacheRequest{Op: DeleteValue, Key: []byte("corrupt")})),
		`succeeded applied=true found=false version=0 value="" sum=0`)
	check(t, "outcome after it", b.get(s, "corrupt").Outcome, model.Succeeded)
}

// No key expires early when the wall clock jumps, and expired keys are deleted within a second.
func TestKeyExpiryIgnoresClockJumps(t *testing.T) {
	t.Parallel()
	var wall atomic.Int64
	wall.Store(time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC).UnixMicro())
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}, wal: wal.Options{
		SyncMarkerDelay: time.Hour, Now: func() time.Time { return time.UnixMicro(wall.Load()) },
	}}
	o := options{host: HostConfig{NowMicros: wall.Load}}
	b := openBroker(t, o, d)
	cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	s := b.stream(cfg).Shards()[0]
	pass := func(d time.Duration) { wall.Add(d.Microseconds()); b.advance(d) }
	for i := range 3000 {
		b.put(s, fmt.Sprint(i), "v", time.Minute)
	}
	b.put(s, "long", "v", time.Hour)
	for _, step := range []time.Duration{-time.Hour, 10 * 365 * 24 * time.Hour} {
		wall.Add(step.Microseconds())
		check(t, fmt.Sprint("found after a step of the clock by ", step), b.get(s, "0").Found, true)
		wall.Add(-step.Microseconds())
	}
	pass(59 * time.Second)
	check(t, "found after 59 s", b.get(s, "0").Found, true)
	pass(time.Second)
	check(t, "found after 60 s", b.get(s, "0").Found, false)
	check(t, "put if absent", b.doCache(s, &CacheRequest{Op: PutValue, Key: []byte("0"), Condition: IfAbsent}).Applied, true)
	for range 5 {
		pass(time.Second)
	}
	b.eventually(s, "the expired values are deleted", func(*core.Loop) bool {
		return s.cacheStore.Counts() == cache.Counts{
			Values: 2, ExpiringKeys: 1, Bytes: s.cacheStore.Counts().Bytes}
	})
	if err := b.close(); err != nil {
		t.Fatal(err)
	}
	// the machine restarts with an unset clock
	wall.Add(-20 * 365 * 24 * time.Hour.Microseconds())
	b = openBroker(t, o, d)
	s = b.stream(cfg).Shards()[0]
	check(t, "found after a restart", b.get(s, "long").Found, true)
	pass(time.Hour)
	check(t, "found an hour later", b.get(s, "long").Found, false)
}

// At the key memory limit, new keys are rejected and no existing key is evicted.
func TestNewKeysAreRejectedAtMemoryLimit(t *testing.T) {
	b := openBroker(t, options{host: HostConfig{Tenants: quota.NewTable(6 << 20)}}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.Periodic}).Shards()[0]
	n := 0
	for ; ; n++ {
		r := b.doCache(s, &CacheRequest{Op: PutValue, Key: fmt.Appendf(nil, "%01000d", n)})
		if r.Outcome == model.KeyMemoryFull {
			break
		}
		if check(t, "outcome", r.Outcome, model.Succeeded); n > 10000 {
			t.Fatal("keys of 10 MB are taken, with a budget of 6 MiB")
		}
	}
	check(t, "at least 1500 keys of 1000 bytes", n > 1500, true)
	last := fmt.Appendf(nil, "%01000d", n-1)
	check(t, "outcome of a put of a key that is there", b.doCache(s, &CacheRequest{Op: PutValue, Key: last}).Outcome, model.Succeeded)
	check(t, "outcome of a new counter", b.doCache(s, &CacheRequest{Op: AddCounter, Key: last, Delta: 1}).Outcome, model.KeyMemoryFull)
	check(t, "the first key is there", b.get(s, fmt.Sprintf("%01000d", 0)).Found, true)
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
		s, r, unknown := state.(keyState), input.(*CacheRequest), output == nil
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
// compaction. The history of each key must be linearizable.
func TestCacheIsLinearizable(t *testing.T) {
	cuts := iterations(10, 20, 60)
	compacted, trimmed := uint64(0), record.Offset(0)
	for seed := range cuts {
		// the other keys are written rarely, so that compaction copies them
		const clients, keys, busy = 6, 12, 4
		disk := faultfs.New(256 << 20)
		d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		o := options{skipOwnerChecks: true, host: HostConfig{Limits: fanout.Limits{BudgetBytes: 1 << 20}}}
		cfg := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
		var now atomic.Int64
		var mu sync.Mutex
		var histories [keys][]porcupine.Operation // guarded by mu
		for run := range 3 {
			b := openBroker(t, o, d)
			check(t, "warnings", fmt.Sprint(b.warnings), "[]")
			s := b.stream(cfg).Shards()[0]
			var cut atomic.Pointer[faultfs.Disk]
			var cutAt atomic.Int64
			var left atomic.Int64
			rng := rand.New(rand.NewPCG(seed, uint64(run)))
			left.Store(int64(50 + rng.IntN(300)))
			disk.OnOp(func(faultfs.Op) {
				if left.Add(-1) != 0 {
					return
				}
				// Every write acknowledged before this point must survive.
				cutAt.Store(now.Add(1))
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
						r := &CacheRequest{Op: CacheOp(rng.IntN(3)), Key: fmt.Append(nil, key),
							Value: fmt.Append(nil, run, client, i), Condition: CacheCondition(rng.IntN(3)), Version: version}
						if key >= busy && i > 0 && rng.IntN(8) > 0 {
							r.Op = GetValue
						}
						if r.Op == GetValue {
							r.Condition = Always
						}
						if r.Op == DeleteValue && r.Condition == IfAbsent {
							r.Condition = IfVersion
						}
						op := porcupine.Operation{ClientId: run*clients + client, Input: r, Call: now.Add(1)}
						if b.doCache(s, r); r.Outcome != model.Succeeded {
							t.Errorf("seed %d: %s", seed, formatResponse(r))
							return
						}
						version = r.CurrentVersion
						op.Output, op.Return = r, now.Add(1)
						mu.Lock()
						histories[key] = append(histories[key], op)
						mu.Unlock()
					}
				})
			}
			work.Go(func() {
				for cut.Load() == nil && !t.Failed() {
					b.on(s, func(*core.Loop) {
						s.Changelog().SetNextCheckpoint(0)
						s.changelog.QueueCompaction()
					})
				}
			})
			work.Wait()
			if t.Failed() {
				return
			}
			compacted += s.host.Changelogs.Counters.ValuesCompacted.Load()
			b.close()
			trimmed += s.changelog.StartOffset()
			disk = cut.Load()
			d.wal.FS = disk
			for k := range histories {
				kept := histories[k][:0]
				for _, op := range histories[k] {
					switch at := cutAt.Load(); {
					case op.Call > at: // issued after the power cut, so it never happened
						continue
					case op.Return > at:
						op.Output, op.Return = nil, math.MaxInt64
						if op.Input.(*CacheRequest).Op == GetValue {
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
	if compacted == 0 || trimmed == 0 {
		t.Errorf("%d values were copied, and %d offsets have left the logs", compacted, trimmed)
	}
}
