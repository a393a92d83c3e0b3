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

	"felix/broker/inner/cache"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

type keyedAnswers chan *CacheRequest

func (c keyedAnswers) OnCacheResponse(_ *core.Loop, r *CacheRequest) { c <- r }

// askKeyed asks the shard of a cache and waits for the answer.
func (b *broker) askKeyed(s *Shard, r *CacheRequest) *CacheRequest {
	done := make(keyedAnswers, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitCache(l, r) })); err != nil {
		b.t.Error(err)
		return r
	}
	return <-done
}

func (b *broker) get(s *Shard, key string) *CacheRequest {
	return b.askKeyed(s, &CacheRequest{Op: GetValue, Key: []byte(key)})
}

func (b *broker) put(s *Shard, key, value string, ttl time.Duration) record.Offset {
	r := b.askKeyed(s, &CacheRequest{Op: PutValue, Key: []byte(key), Value: []byte(value), TTL: ttl})
	check(b.t, "outcome of a put", r.Outcome, Succeeded)
	return r.CurrentVersion
}

// said is what an answer says.
func said(r *CacheRequest) string {
	return fmt.Sprintf("%v applied=%v found=%v version=%d value=%q sum=%d", r.Outcome, r.Applied, r.Found, r.CurrentVersion,
		r.Result, r.Counter)
}

func TestCacheRequests(t *testing.T) {
	for _, durableCache := range []bool{false, true} {
		t.Run(fmt.Sprintf("durable=%v", durableCache), func(t *testing.T) {
			b := openBroker(t, options{}, durable{dir: t.TempDir()})
			s := b.stream(StreamConfig{Name: "c", Kind: KindCache, Durable: durableCache}).Shards[0]
			key := []byte("k")
			first := b.put(s, "start", "", 0) // versions of a cache in memory begin at the clock
			for i, step := range []struct {
				ask  CacheRequest
				want string
			}{
				{CacheRequest{Op: GetValue}, "answered applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("a")}, "answered applied=true found=false version=1 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue}, "answered applied=false found=true version=1 value=\"a\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfAbsent}, "answered applied=false found=true version=1 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 7}, "answered applied=false found=true version=1 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("b"), Condition: IfVersion, Version: 1}, "answered applied=true found=true version=2 value=\"\" sum=0"},
				{CacheRequest{Op: GetCounter}, "answered applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: AddCounter, Delta: 5}, "answered applied=true found=false version=3 value=\"\" sum=5"},
				{CacheRequest{Op: AddCounter, Delta: -7}, "answered applied=true found=true version=4 value=\"\" sum=-2"},
				{CacheRequest{Op: AddCounter, Delta: math.MinInt64}, "sum_overflow applied=false found=true version=4 value=\"\" sum=0"},
				{CacheRequest{Op: AddCounter, Delta: math.MaxInt64}, "answered applied=true found=true version=5 value=\"\" sum=9223372036854775805"},
				{CacheRequest{Op: AddCounter, Delta: 3}, "sum_overflow applied=false found=true version=5 value=\"\" sum=0"},
				{CacheRequest{Op: GetCounter}, "answered applied=false found=true version=5 value=\"\" sum=9223372036854775805"},
				{CacheRequest{Op: GetValue, MaxResultBytes: 1}, "answered applied=false found=true version=2 value=\"b\" sum=0"},
				{CacheRequest{Op: DeleteValue, Condition: IfVersion, Version: 1}, "answered applied=false found=true version=2 value=\"\" sum=0"},
				{CacheRequest{Op: DeleteValue}, "answered applied=true found=true version=2 value=\"b\" sum=0"},
				{CacheRequest{Op: DeleteValue}, "answered applied=true found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue}, "answered applied=false found=false version=0 value=\"\" sum=0"},
				{CacheRequest{Op: PutValue, Value: []byte("long"), Condition: IfAbsent}, "answered applied=true found=false version=7 value=\"\" sum=0"},
				{CacheRequest{Op: DeleteValue, MaxResultBytes: 3}, "too_large applied=false found=true version=7 value=\"\" sum=0"},
				{CacheRequest{Op: GetValue, MaxResultBytes: 4}, "answered applied=false found=true version=7 value=\"long\" sum=0"},
			} {
				r := step.ask
				if r.Key = key; r.Condition == IfVersion {
					r.Version += first
				}
				if b.askKeyed(s, &r); r.CurrentVersion != 0 {
					r.CurrentVersion -= first
				}
				if got := said(&r); got != step.want {
					t.Errorf("step %d:\ngot  %s\nwant %s", i, got, step.want)
				}
			}
			b.delete("c")
			check(t, "outcome after the deletion", b.get(s, "k").Outcome, StreamDeleted)
			check(t, "memory of caches after the deletion", b.slabs.Charged() < 1<<20, true)
		})
	}
}

// TestAnswersWaitForTheirKey holds the disk up: an answer that speaks of a change waits for it, others do not.
func TestAnswersWaitForTheirKey(t *testing.T) {
	d := durable{dir: t.TempDir()}
	gate := stuck(&d.wal)
	b := openBroker(t, options{}, d)
	s := b.stream(StreamConfig{Name: "c", Kind: KindCache, Durable: true}).Shards[0]
	done := make(keyedAnswers, 10)
	ask := func(l *core.Loop, op CacheOp, key string) {
		s.SubmitCache(l, &CacheRequest{Op: op, Key: []byte(key), Value: []byte("v"), Done: done})
	}
	b.on(s, func(l *core.Loop) {
		ask(l, PutValue, "a")
		ask(l, GetValue, "a")
		ask(l, DeleteValue, "a")
		ask(l, GetValue, "a") // it may not say that a is gone before that is sure
		check(t, "answers that speak of a", len(done), 0)
		ask(l, GetValue, "b")
		check(t, "answers that do not", len(done), 1)
	})
	check(t, "the one", string((<-done).Key), "b")
	close(gate)
	for i, want := range []string{"", "v", "v", ""} {
		check(t, fmt.Sprint("answer ", i), string((<-done).Result), want)
	}
}

// TestCacheSurvives writes more than the memory for values takes, compacts, and reads all of it back: at once, after a
// close and after a kill.
func TestCacheSurvives(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}}
	o := options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 4 << 20}}} // 1 MiB of values
	b := openBroker(t, o, d)
	cfg := StreamConfig{Name: "c", Kind: KindCache, Durable: true, FsyncMode: wal.Periodic}
	s := b.stream(cfg).Shards[0]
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
		b.askKeyed(s, &CacheRequest{Op: AddCounter, Key: []byte("n"), Delta: int64(puts)})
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
		check(t, what+": the counter", b.askKeyed(s, &CacheRequest{Op: GetCounter, Key: []byte("n")}).Counter, puts)
	}
	write(15000) // 45 MB in all, of which 6 live
	checkAll("at once", 15000)
	b.eventually(s, "the log is compacted", func(*core.Loop) bool {
		return s.changelog.start > 0 && s.changelog.lane.Log().ContentsOffCore(s.changelog.id).Bytes < 40<<20
	})
	checkAll("after compaction", 15000)
	killed := copyDir(t, d.dir) // as after a kill: the writes have reached the files
	if err := b.close(); err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{d.dir, killed} {
		d.dir = dir
		b = openBroker(t, o, d)
		check(t, "notices", fmt.Sprint(b.notices), "[]")
		s = b.stream(cfg).Shards[0]
		checkAll("after a start", 15000)
		if err := b.close(); err != nil {
			t.Fatal(err)
		}
	}
}

// TestPurgedKeyStaysAway is nats-server 8505: a deleted key came back after a crash, since what had deleted it was gone
// before what it had deleted.
func TestPurgedKeyStaysAway(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}}
	b := openBroker(t, options{}, d)
	cfg := StreamConfig{Name: "c", Kind: KindCache, Durable: true}
	s := b.stream(cfg).Shards[0]
	for i := range 100 {
		b.put(s, fmt.Sprint("gone", i), "value", time.Duration(i%2)*time.Second)
		b.put(s, fmt.Sprint("stays", i), "value", 0)
	}
	for i := range 100 {
		b.askKeyed(s, &CacheRequest{Op: DeleteValue, Key: fmt.Append(nil, "gone", i)})
	}
	big := make([]byte, 64<<10)
	for range 2 * (compactSlackBytes + 2*snapshotIntervalBytes) / len(big) { // checkpoints of all parts, and compaction behind them
		b.put(s, "churn", string(big), 0)
	}
	b.eventually(s, "what was deleted has left the log", func(*core.Loop) bool { return s.changelog.start > 300 })
	for restart := range 3 {
		d.dir = copyDir(t, d.dir) // a kill
		b.close()
		b = openBroker(t, options{}, d)
		s = b.stream(cfg).Shards[0]
		for i := range 100 {
			if got := b.get(s, fmt.Sprint("gone", i)); got.Found {
				t.Fatalf("restart %d: gone%d is back: %s", restart, i, said(got))
			}
			check(t, "a key that stays", string(b.get(s, fmt.Sprint("stays", i)).Result), "value")
		}
	}
}

// TestDamagedCache loses a change to bit rot, and the bytes of a value that a checkpoint knows of. Both keys are refused
// until they are written again, as is every key that the lost change may have been about.
func TestDamagedCache(t *testing.T) {
	disk := faultfs.New(64 << 20)
	d := durable{dir: "d", streams: &shelf{}, wal: wal.Options{FS: disk}}
	b := openBroker(t, options{}, d)
	cfg := StreamConfig{Name: "c", Kind: KindCache, Durable: true}
	s := b.stream(cfg).Shards[0]
	b.put(s, "before", "is well", 0)
	b.put(s, "rotten", "bytes that rot", 0)
	b.on(s, func(*core.Loop) { s.ensureChangelog().writeFullCheckpoint() })
	b.put(s, "before", "a change that rots", 0)
	b.put(s, "behind", "is well", 0)
	disk = disk.Kill()
	b.close()
	for _, name := range disk.Names() {
		for _, text := range []string{"bytes that rot", "a change that rots"} {
			if at := bytes.Index(disk.ReadFile(name), []byte(text)); at >= 0 {
				disk.FlipBit(name, int64(at), 1)
			}
		}
	}
	d.wal.FS = disk
	b = openBroker(t, options{}, d)
	s = b.stream(cfg).Shards[0]
	check(t, "outcome of a key written behind the damage", said(b.get(s, "behind")),
		`answered applied=false found=true version=3 value="is well" sum=0`)
	for _, key := range []string{"before", "rotten", "never there"} {
		check(t, "outcome of "+key, b.get(s, key).Outcome, PossiblyStale)
		check(t, "condition on "+key, b.askKeyed(s, &CacheRequest{Op: PutValue, Key: []byte(key), Condition: IfAbsent}).Outcome, PossiblyStale)
		check(t, "counter of "+key, b.askKeyed(s, &CacheRequest{Op: AddCounter, Key: []byte(key)}).Outcome, PossiblyStale)
	}
	b.put(s, "before", "new", 0)
	check(t, "value after a put", string(b.get(s, "before").Result), "new")
	check(t, "outcome of a delete", said(b.askKeyed(s, &CacheRequest{Op: DeleteValue, Key: []byte("rotten")})),
		`answered applied=true found=false version=0 value="" sum=0`)
	check(t, "outcome after it", b.get(s, "rotten").Outcome, Succeeded)
}

// TestExpiry lets nothing expire early, whatever the wall clock does, and writes the deletes a second later.
func TestExpiry(t *testing.T) {
	var wall atomic.Int64
	wall.Store(time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC).UnixMicro())
	d := durable{dir: t.TempDir(), streams: &shelf{}, wal: wal.Options{
		IdleMarkDelay: time.Hour, Now: func() time.Time { return time.UnixMicro(wall.Load()) },
	}}
	o := options{host: HostConfig{NowMicros: wall.Load}}
	b := openBroker(t, o, d)
	cfg := StreamConfig{Name: "c", Kind: KindCache, Durable: true}
	s := b.stream(cfg).Shards[0]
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
	check(t, "put if absent", b.askKeyed(s, &CacheRequest{Op: PutValue, Key: []byte("0"), Condition: IfAbsent}).Applied, true)
	for range 5 {
		pass(time.Second)
	}
	b.eventually(s, "the expired values are deleted", func(*core.Loop) bool {
		return s.store.Counts() == cache.Counts{
			Values: 2, Expiring: 1, Bytes: s.store.Counts().Bytes}
	})
	if err := b.close(); err != nil {
		t.Fatal(err)
	}
	wall.Add(-20 * 365 * 24 * time.Hour.Microseconds()) // the machine starts with a clock that was never set
	b = openBroker(t, o, d)
	s = b.stream(cfg).Shards[0]
	check(t, "found after a restart", b.get(s, "long").Found, true)
	pass(time.Hour)
	check(t, "found an hour later", b.get(s, "long").Found, false)
}

// TestKeysAreRefused fills the memory that keys may take: new ones are refused, none is evicted.
func TestKeysAreRefused(t *testing.T) {
	b := openBroker(t, options{host: HostConfig{Limits: fanout.Limits{BudgetBytes: 4 << 20}}}, durable{dir: t.TempDir()})
	s := b.stream(StreamConfig{Name: "c", Kind: KindCache, Durable: true, FsyncMode: wal.Periodic}).Shards[0]
	n := 0
	for ; ; n++ {
		r := b.askKeyed(s, &CacheRequest{Op: PutValue, Key: fmt.Appendf(nil, "%01000d", n)})
		if r.Outcome == KeyMemoryFull {
			break
		}
		if check(t, "outcome", r.Outcome, Succeeded); n > 10000 {
			t.Fatal("keys of 10 MB are taken, with a budget of 4 MiB")
		}
	}
	check(t, "at least 1500 keys of 1000 bytes", n > 1500, true)
	last := fmt.Appendf(nil, "%01000d", n-1)
	check(t, "outcome of a put of a key that is there", b.askKeyed(s, &CacheRequest{Op: PutValue, Key: last}).Outcome, Succeeded)
	check(t, "outcome of a new counter", b.askKeyed(s, &CacheRequest{Op: AddCounter, Key: last, Delta: 1}).Outcome, KeyMemoryFull)
	check(t, "the first key is there", b.get(s, fmt.Sprintf("%01000d", 0)).Found, true)
}

// A keyState is what the model of a cache has under one key.
type keyState struct {
	found   bool
	value   string
	version record.Offset
}

// linearizable judges the histories of single keys: input is the request, output its answer, nil when there was none.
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

// TestCacheIsLinearizable has clients work on few keys of a cache, on a disk whose power goes, and go on after the next
// start. Checkpoints and compaction never rest. What the clients saw must have one order for each key.
func TestCacheIsLinearizable(t *testing.T) {
	cuts := uint64(60)
	if testing.Short() {
		cuts = 10
	}
	compacted, trimmed := uint64(0), record.Offset(0)
	for seed := range cuts {
		const clients, keys, busy = 6, 12, 4 // the others are written rarely, so that compaction copies them
		disk := faultfs.New(256 << 20)
		d := durable{dir: "d", streams: &shelf{}, wal: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		o := options{unowned: true, host: HostConfig{Limits: fanout.Limits{BudgetBytes: 1 << 20}}}
		cfg := StreamConfig{Name: "c", Kind: KindCache, Durable: true}
		var now atomic.Int64
		var mu sync.Mutex
		var histories [keys][]porcupine.Operation // guarded by mu
		for life := range 3 {
			b := openBroker(t, o, d)
			check(t, "notices", fmt.Sprint(b.notices), "[]")
			s := b.stream(cfg).Shards[0]
			var cut atomic.Pointer[faultfs.Disk]
			var cutAt atomic.Int64
			var left atomic.Int64
			rng := rand.New(rand.NewPCG(seed, uint64(life)))
			left.Store(int64(50 + rng.IntN(300)))
			disk.OnOp(func(faultfs.Op) {
				if left.Add(-1) != 0 {
					return
				}
				// Whoever has an answer by now must find it again.
				cutAt.Store(now.Add(1))
				survival := []faultfs.CrashMode{faultfs.DropAll, faultfs.KeepAll, faultfs.Torn512, faultfs.Torn4K,
					faultfs.Shuffled}[seed%5]
				cut.Store(disk.Crash(survival, rand.New(rand.NewPCG(seed, 12))))
			})
			var work sync.WaitGroup
			for client := range clients {
				rng := rand.New(rand.NewPCG(seed, uint64(life*clients+client)))
				work.Go(func() {
					version := record.Offset(0)
					for i := 0; cut.Load() == nil && !t.Failed(); i++ {
						key := rng.IntN(busy)
						if rng.IntN(8) == 0 {
							key = rng.IntN(keys)
						}
						r := &CacheRequest{Op: CacheOp(rng.IntN(3)), Key: fmt.Append(nil, key),
							Value: fmt.Append(nil, life, client, i), Condition: CacheCondition(rng.IntN(3)), Version: version}
						if key >= busy && i > 0 && rng.IntN(8) > 0 {
							r.Op = GetValue
						}
						if r.Op == GetValue {
							r.Condition = Always
						}
						if r.Op == DeleteValue && r.Condition == IfAbsent {
							r.Condition = IfVersion
						}
						op := porcupine.Operation{ClientId: life*clients + client, Input: r, Call: now.Add(1)}
						if b.askKeyed(s, r); r.Outcome != Succeeded {
							t.Errorf("seed %d: %s", seed, said(r))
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
						s.ensureChangelog().checkpoint.dueLaneBytes = 0
						s.store.compactSlackBytes = 0
						s.store.compact()
					})
				}
			})
			work.Wait()
			if t.Failed() {
				return
			}
			compacted += s.host.CacheCounters().Compacted.Load()
			b.close()
			trimmed += s.changelog.start
			disk = cut.Load()
			d.wal.FS = disk
			for k := range histories {
				kept := histories[k][:0]
				for _, op := range histories[k] {
					switch at := cutAt.Load(); {
					case op.Call > at: // of a life that never was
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
				t.Errorf("seed %d: the answers about key %d have no order", seed, k)
			}
		}
	}
	if compacted == 0 || trimmed == 0 {
		t.Errorf("%d values were copied, and %d offsets have left the logs", compacted, trimmed)
	}
}
