package cache

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
)

// cacheCounter is a CacheCompleter that counts completed and rejected requests.
type cacheCounter struct{ n, rejected int }

func (c *cacheCounter) OnCacheResponse(_ *core.Loop, r *Request) {
	c.n++
	if r.Outcome != model.Succeeded {
		c.rejected++
	}
}

// BenchmarkCache measures requests for 10,000 keys with 256 B values, 64 in flight, including their
// responses. Compare BenchmarkDurableAppend.
func BenchmarkCache(b *testing.B) {
	for _, mode := range []wal.Mode{wal.OnCommit, wal.Periodic} {
		for op, name := range map[Op]string{GetValue: "get", PutValue: "put", AddCounter: "add"} {
			b.Run(fmt.Sprintf("%s/mode=%v", name, mode), func(b *testing.B) {
				h, _, pass := shardtest.IdleDurable(b, shard.HostConfig{}, mode, 1)
				Register(h)
				s := shard.NewStream(2, model.StreamConfig{Kind: model.KindCache, Shards: 1, Durable: true, FsyncMode: mode})
				s.Open([]*shard.Host{h}, []uint64{0})
				done := &cacheCounter{}
				const keys = 10_000
				asks := make([]Request, 64)
				value := make([]byte, 256)
				n := 0
				round := func(op Op) {
					want := done.n + len(asks)
					for i := range asks {
						r := &asks[i]
						r.Op, r.Done, r.Value, r.Delta, n = op, done, value, 1, n+1
						r.Key = fmt.Appendf(r.Key[:0], "key-%012d", n%keys)
						Submit(h.Loop(), s.Shards()[0], r)
					}
					pass(false)
					for done.n < want {
						pass(true)
					}
				}
				for n < keys {
					round(PutValue)
				}
				b.ReportAllocs()
				for b.Loop() {
					round(op)
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(asks)), "ns/request")
				if done.rejected > 0 {
					b.Errorf("%d refused", done.rejected)
				}
			})
		}
	}
}

// BenchmarkRewrite measures the effect of rewriting on request latency. 16 clients overwrite
// and read 4 KiB values, either without rewriting or with rewriting as soon as half of the log is
// garbage. The p99 latencies, including the round trip to the loop, are 0.2 and 0.9 ms for a get,
// and 3.6 and 7.8 ms for a put (2-vCPU EPYC, 2026-12-17). In production the log may grow by another
// changelog.DefaultGarbageLimitBytes, so rewriting copies less.
func BenchmarkRewrite(b *testing.B) {
	for _, rewrites := range []bool{false, true} {
		b.Run(fmt.Sprintf("rewrites=%v", rewrites), func(b *testing.B) {
			broker := Open(b, shardtest.Options{SkipOwnerChecks: true}, shardtest.Durable{Dir: b.TempDir(), WAL: wal.Options{SegmentBytes: 16 << 20}})
			s := broker.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true, FsyncMode: wal.Periodic}).Shards()[0]
			const keys, clients = 4096, 16
			broker.On(s, func(*core.Loop) {
				if s.Changelog(); !rewrites {
					s.Host().Changelogs.GarbageLimitBytes = math.MaxInt64 / 2
				} else {
					s.Host().Changelogs.GarbageLimitBytes = 0
				}
			})
			value := make([]byte, 4096)
			var mu sync.Mutex
			var took [2][]time.Duration
			work := func(n int, seed uint64) {
				rng := rand.New(rand.NewPCG(seed, 0))
				var mine [2][]time.Duration
				for i := range n {
					r := &Request{Op: Op(i % 2), Key: fmt.Append(nil, rng.IntN(keys)), Value: value}
					began := time.Now()
					if broker.doCache(s, r); r.Outcome != model.Succeeded {
						b.Error(r.Outcome)
						return
					}
					mine[r.Op] = append(mine[r.Op], time.Since(began))
				}
				mu.Lock()
				defer mu.Unlock()
				for op := range took {
					took[op] = append(took[op], mine[op]...)
				}
			}
			work(8*keys, 0) // create some garbage in the log
			took = [2][]time.Duration{}
			before := s.Host().Changelogs.Counters.ValuesRewritten.Load()
			b.ResetTimer()
			var wg sync.WaitGroup
			for i := range uint64(clients) {
				wg.Go(func() { work(max(b.N/clients, 100), i+1) })
			}
			wg.Wait()
			b.StopTimer()
			for op, name := range []string{"get", "put"} {
				slices.Sort(took[op])
				b.ReportMetric(float64(took[op][len(took[op])*99/100].Microseconds()), name+"-p99-us")
			}
			b.ReportMetric(float64(s.Host().Changelogs.Counters.ValuesRewritten.Load()-before), "copies")
		})
	}
}
