package broker

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/api"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
)

// An offsetsFixture follows one shard of the stream "events" through restores and recoveries.
type offsetsFixture struct {
	restoreFixture
	shard uint32
	used  map[client.Offset]bool // the offsets of all records, including those that were lost
}

// newOffsetsFixture starts broker a. With hasClock, the bubble's clock first advances from the year 2000 to the
// present.
func newOffsetsFixture(t *testing.T, hasClock bool) *offsetsFixture {
	if hasClock {
		memnet.Advance(time.Until(time.Date(2027, time.January, 1, 0, 0, 0, 0, time.UTC)))
	}
	f := &offsetsFixture{restoreFixture: newRestoreFixture(t, storetest.Memory(t)), used: map[client.Offset]bool{}}
	for _, name := range []string{"a", "b", "c"} {
		f.config(name).Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	}
	f.addNodes("a")
	return f
}

func (f *offsetsFixture) createEvents() {
	f.must(f.dial("a").CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1}))
}

// replace restores broker a from a directory or a URL.
func (f *offsetsFixture) replace(source string, options ...RestoreOption) *RestoreResult {
	f.t.Helper()
	f.stop("a")
	memnet.Advance(time.Second)
	f.config("a").DataDir = f.t.TempDir()
	result, err := Restore(f.ctx, source, f.config("a").DataDir, options...)
	f.must(err)
	f.addNodes("a")
	return result
}

// publish publishes records of mixed sizes, checks that no offset repeats, and returns their offsets.
func (f *offsetsFixture) publish(count int) (offsets []client.Offset) {
	f.t.Helper()
	c := f.dial("a")
	defer c.Close()
	for i := range count {
		ack, err := c.Publish(f.ctx, "events", eventOf(byte('a'+i%26)), client.ToShard(f.shard))
		f.must(err)
		if f.used[ack.Offset] || ack.Offset >= 1<<53 {
			f.t.Fatalf("offset %d is used for the second time, or exceeds 2^53", ack.Offset)
		}
		f.used[ack.Offset] = true
		offsets = append(offsets, ack.Offset)
	}
	return offsets
}

func (f *offsetsFixture) wantOffsets(reader string, got, want []client.Offset) {
	f.t.Helper()
	if !slices.Equal(got, want) {
		f.t.Fatalf("%s got the offsets %v, want %v", reader, got, want)
	}
}

func (f *offsetsFixture) receive(sub *client.Subscription, count int) (offsets []client.Offset) {
	f.t.Helper()
	defer sub.Close()
	for range count {
		m, err := sub.Next(f.ctx)
		f.must(err)
		offsets = append(offsets, m.Offset)
	}
	return offsets
}

// wantFrom checks what the readers of each protocol get that know only an offset.
func (f *offsetsFixture) wantFrom(from client.Offset, want []client.Offset) {
	f.t.Helper()
	c := f.dial("a")
	defer c.Close()
	sub, err := c.Subscribe(f.ctx, "events", client.Shard(f.shard), client.FromOffset(from))
	f.must(err)
	f.wantOffsets("a subscription", f.receive(sub, len(want)), want)

	var got []client.Offset
	for next, isAtEnd := from, false; !isAtEnd; {
		page, err := c.ReadPage(f.ctx, "events", f.shard, next, client.ReadOptions{MaxRecords: 7})
		f.must(err)
		for _, r := range page.Records {
			got = append(got, r.Offset)
		}
		next, isAtEnd = page.Next, page.Next == next
	}
	f.wantOffsets("a reader of pages", got, want)

	query := fmt.Sprintf("shard=%d&offset=%d", f.shard, from)
	f.wantOffsets("an HTTP reader", f.scan(query), want)
	for _, level := range []kgo.IsolationLevel{kgo.ReadCommitted(), kgo.ReadUncommitted()} {
		f.wantOffsets("a Kafka consumer", f.consume(from, len(want), level), want)
	}
}

func (f *offsetsFixture) scan(query string) (offsets []client.Offset) {
	f.t.Helper()
	var page api.RecordPage
	f.must(f.call("a", "", http.MethodGet, restStreams+"/events/records?limit=200&"+query, nil, &page))
	if page.TrimmedRecords != 0 {
		f.t.Errorf("the page for %s reports %d trimmed records", query, page.TrimmedRecords)
	}
	for _, r := range page.Items {
		offsets = append(offsets, client.Offset(r.Offset))
	}
	return offsets
}

func (f *offsetsFixture) consume(from client.Offset, count int, level kgo.IsolationLevel) (offsets []client.Offset) {
	f.t.Helper()
	position := map[string]map[int32]kgo.Offset{"events": {int32(f.shard): kgo.NoResetOffset().At(int64(from))}}
	c, err := kgo.NewClient(kgo.SeedBrokers(f.brokers["a"].KafkaAddr().String()), kgo.FetchIsolationLevel(level),
		kgo.Dialer(memnet.For(f.t).DialContext), kgo.ConsumePartitions(position),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()))
	f.must(err)
	defer c.Close()
	for len(offsets) < count {
		fetches := c.PollFetches(f.ctx)
		f.must(fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { offsets = append(offsets, client.Offset(r.Offset)) })
	}
	return offsets
}

func (f *offsetsFixture) wantRecordCount(want int) {
	f.t.Helper()
	var stream api.Stream
	f.must(f.call("a", "", http.MethodGet, restStreams+"/events", nil, &stream))
	if got := stream.ShardContents[f.shard].Records; got != uint64(want) {
		f.t.Errorf("the shard reports %d records, want %d", got, want)
	}
}

func (f *offsetsFixture) trimBefore(offset client.Offset) {
	f.t.Helper()
	f.must(f.findStream(f.brokers["a"], "events").Shards()[f.shard].TrimOffCore(f.ctx, offset, 1<<63-1))
}

func TestRollbackReusesNoOffset(t *testing.T) {
	t.Parallel()
	// Each case prepares the loss of all later writes, and returns the function that causes it.
	cases := map[string]func(f *offsetsFixture) (rollBack func()){
		"full backup": func(f *offsetsFixture) func() {
			saved := f.saveBackupOf("a")
			return func() { f.replace(saved) }
		},
		"full backup of a cluster": func(f *offsetsFixture) func() {
			f.addNodes("b", "c")
			saved := f.saveBackupOf("b")
			return func() {
				f.stop("b", "c")
				f.replace(saved)
			}
		},
		"continuous backup": func(f *offsetsFixture) func() {
			at := f.takePoint()
			return func() { f.replace(f.store.URL(), WithRestoreTime(at)) }
		},
		"recovery of a cluster": func(f *offsetsFixture) func() {
			f.addNodes("b", "c")
			f.moveLeadersTo("b")
			f.stop("a")
			data, before := f.config("a").DataDir, filepath.Join(f.t.TempDir(), "before")
			f.must(os.CopyFS(before, os.DirFS(data)))
			f.restart("a")
			return func() {
				f.stop("a", "b", "c")
				f.must(os.RemoveAll(filepath.Join(data, "lanes")))
				f.must(os.Rename(filepath.Join(before, "lanes"), filepath.Join(data, "lanes")))
				f.restart("a")
				f.recover("a", "b", "c")
			}
		},
	}
	for name, prepare := range cases {
		memnet.Run(t, name, func(t *testing.T) {
			f := newOffsetsFixture(t, true)
			f.createEvents()
			kept := f.publish(10)
			rollBack := prepare(f)
			f.publish(40)
			rollBack()
			waiting, err := f.dial("a").Subscribe(f.ctx, "events", client.Shard(0), client.FromOffset(50))
			added := f.publish(60)
			f.must(err)
			f.wantOffsets("a waiting subscription", f.receive(waiting, 60), added)
			check := func() {
				f.wantFrom(50, added)
				f.wantFrom(0, slices.Concat(kept, added))
				f.wantRecordCount(70)
				newestFirst := f.scan("")
				slices.Reverse(newestFirst)
				f.wantOffsets("a backward scan", newestFirst, slices.Concat(kept, added))
			}
			check()
			f.stop("a")
			f.restart("a")
			f.awaitStable()
			check()

			f.trimBefore(added[0])
			f.wantFrom(50, added)
			f.wantRecordCount(60)
		})
	}
}

func TestRepeatedRestoresReuseNoOffset(t *testing.T) {
	t.Parallel()
	for _, hasClock := range []bool{true, false} {
		memnet.Run(t, fmt.Sprint("right clock: ", hasClock), func(t *testing.T) {
			f := newOffsetsFixture(t, hasClock)
			f.createEvents()
			kept := f.publish(3)
			first := f.saveBackupOf("a")
			f.replace(first)
			middle := f.publish(3)
			second := f.saveBackupOf("a")
			last := f.publish(3)
			for _, step := range []struct {
				saved string
				kept  []client.Offset
			}{{second, slices.Concat(kept, middle)}, {second, slices.Concat(kept, middle)}, {first, kept}} {
				result := f.replace(step.saved)
				for _, file := range result.Files {
					if file.Records > 100 {
						t.Errorf("%s counts %d records", file.Name, file.Records)
					}
				}
				added := f.publish(3)
				f.wantFrom(0, slices.Concat(step.kept, added))
				if hasClock {
					f.wantFrom(last[2]+1, added)
				}
				last = added
			}
		})
	}
}

func TestRestoreReusesNoOffsetOfAShardWithoutRecordsInTheBackup(t *testing.T) {
	t.Parallel()
	grow := func(f *offsetsFixture) {
		f.must(f.dial("a").GrowStream(f.ctx, "events", 2))
		f.shard = 1
	}
	recreate := func(f *offsetsFixture) {
		f.must(f.dial("a").DeleteStream(f.ctx, "events"))
		f.createEvents()
	}
	nothing := func(*offsetsFixture) {}
	for name, tt := range map[string]struct{ beforeBackup, afterBackup func(*offsetsFixture) }{
		"empty stream": {(*offsetsFixture).createEvents, nothing},
		"later stream": {nothing, (*offsetsFixture).createEvents},
		"later shard":  {(*offsetsFixture).createEvents, grow},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newOffsetsFixture(t, true)
			tt.beforeBackup(f)
			saved := f.saveBackupOf("a")
			tt.afterBackup(f)
			f.publish(5)
			f.replace(saved)
			tt.afterBackup(f)
			f.wantFrom(5, f.publish(8))
			f.wantRecordCount(8)

			recreate(f)
			f.shard = 0
			f.publish(2)
		})
	}
}

func TestLostCatalogReusesNoOffsetOfAForgottenStream(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newOffsetsFixture(t, true)
		f.createEvents()
		f.publish(3)
		f.must(f.dial("a").DeleteStream(f.ctx, "events"))
		f.publishRange(f.dial("a"), 0, 1)
		f.stop("a")
		f.must(os.Remove(f.metaFile("a", "catalog.journal")))
		f.must(errorOf(unstable.RebuildCatalog(f.config("a").DataDir, false, time.Now)))
		f.restart("a")
		f.createEvents()
		f.wantFrom(3, f.publish(5))
		f.publishRange(f.dial("a"), 1, 2) // has lost nothing, and skips nothing
	})
}

func TestGroupsCrossSkippedOffsets(t *testing.T) {
	t.Parallel()
	for _, losesRecords := range []bool{false, true} {
		memnet.Run(t, fmt.Sprint("trimmed: ", losesRecords), func(t *testing.T) {
			f := newOffsetsFixture(t, true)
			f.createEvents()
			kept := f.publish(4)
			g, err := f.dial("a").Group("events", "workers")
			f.must(err)
			f.must(errors.Join(g.Create(f.ctx, client.FromEarliest()), g.Close()))
			sub, err := f.dial("a").Subscribe(f.ctx, "events", client.Named("cache"), client.FromEarliest())
			f.must(err)
			f.must(sub.Close())
			f.replace(f.saveBackupOf("a"))
			want, lost := slices.Concat(kept, f.publish(6)), 0
			if losesRecords {
				lost = 5
				f.trimBefore(want[lost])
				want = want[lost:]
			}

			c := f.dial("a")
			g, err = c.Group("events", "workers")
			f.must(err)
			defer g.Close()
			info, err := g.Describe(f.ctx)
			f.must(err)
			if info[0].Lag != uint64(len(want)) || info[0].LostRecords != uint64(lost) {
				t.Errorf("the group reports %+v, want a lag of %d and %d lost records", info[0], len(want), lost)
			}
			var got []client.Offset
			for m, err := range g.Messages(f.ctx) {
				f.must(err)
				got = append(got, m.Offset)
				if len(got) == len(want) {
					break
				}
			}
			f.wantOffsets("the group", got, want)

			sub, err = c.Subscribe(f.ctx, "events", client.Named("cache"))
			f.must(err)
			if losesRecords {
				_, err := sub.Next(f.ctx)
				if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.From != 0 || gap.To != want[0] {
					t.Fatalf("the named subscription got %v, want a gap up to %d", err, want[0])
				}
			}
			f.wantOffsets("the named subscription", f.receive(sub, len(want)), want)
		})
	}
}

func TestConditionalPublishAfterARestore(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newOffsetsFixture(t, true)
		f.createEvents()
		f.publish(3)
		saved := f.saveBackupOf("a")
		f.publish(2)
		f.replace(saved)
		f.replace(f.saveBackupOf("a"))
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "new", client.StreamOptions{Shards: 1}))
		for _, step := range []struct {
			stream   string
			expected client.Offset
			succeeds bool
		}{{"new", 0, true}, {"new", 0, false}, {"events", 2, false}, {"events", 5, false}, {"events", 3, true},
			{"events", 3, false}} {
			_, ok, err := c.PublishIf(f.ctx, step.stream, step.expected, client.Records([]byte("value")))
			if err != nil || ok != step.succeeds {
				t.Errorf("%+v: got %v, %v", step, ok, err)
			}
		}
	})
}

func TestSkippedOffsetsSurviveCopies(t *testing.T) {
	t.Parallel()
	for name, copyShard := range map[string]func(*offsetsFixture){
		"replicas": func(f *offsetsFixture) {
			f.addNodes("b", "c")
			f.moveLeadersTo("b")
			f.stop("a", "c")
			f.restart("c", "a")
			f.awaitStable()
			f.moveLeadersTo("c")
		},
		"move": func(f *offsetsFixture) {
			f.stop("a")
			f.config("a").Cores = 2
			f.restart("a")
			f.moveToNextLane(f.brokers["a"], "events", 2)
		},
		"continuous backup": func(f *offsetsFixture) {
			f.takePoint()
			f.replace(f.store.URL())
		},
		"tiering": func(f *offsetsFixture) {
			tiering := map[string]any{"tiering": map[string]any{"enabled": true, "local_max_size_bytes": 1}}
			f.must(f.call("a", "", http.MethodPatch, restStreams+"/events", tiering, nil))
			f.offloadEvents()
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newOffsetsFixture(t, true)
			f.createEvents()
			kept := f.publish(4)
			f.takePoint()
			f.replace(f.store.URL(), WithTakeOver(true))
			added := f.publish(6)
			copyShard(f)
			added = append(added, f.publish(2)...)
			f.wantFrom(0, slices.Concat(kept, added))
			f.wantFrom(50, added)
			f.wantRecordCount(12)
			for _, p := range f.brokers["a"].Problems() {
				if strings.HasPrefix(string(p.Code), "disk-") {
					t.Errorf("doctor reports %+v", p)
				}
			}
		})
	}
}

func TestCompactionPassesSkippedOffsets(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newOffsetsFixture(t, true)
		f.must(f.dial("a").CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Compact: true}))
		put := func(key string) client.Offset {
			ack, err := f.dial("a").Publish(f.ctx, "events", []byte("value"), client.Key(key))
			f.must(err)
			return ack.Offset
		}
		put("overwritten")
		old := put("old")
		f.replace(f.saveBackupOf("a"))
		f.must(f.call("a", "", http.MethodPost, resumeRetentionRoute, nil, nil))
		added := []client.Offset{put("overwritten"), put("new")}
		b := f.brokers["a"]
		f.must(b.cleaner.Compact(f.ctx, f.findStream(b, "events").Shards()[0]))
		f.wantFrom(0, append([]client.Offset{old}, added...))
		f.wantFrom(50, added)
		f.wantRecordCount(3)
	})
}

func TestRepeatedRestoreReusesNoCacheVersion(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newOffsetsFixture(t, true)
		caches := api.NamespacePath(DefaultName, DefaultName) + "/caches"
		f.must(f.call("a", "", http.MethodPost, caches, map[string]any{"cache": "locks"}, nil))
		saved := f.saveBackupOf("a")
		var previous client.Offset
		for range 3 {
			locks := f.dial("a").Cache("locks")
			f.must(locks.Put(f.ctx, "key", nil, 0))
			_, version, err := locks.Get(f.ctx, "key")
			f.must(err)
			if version <= previous {
				t.Errorf("version %d follows version %d", version, previous)
			}
			previous = version
			f.replace(saved)
		}
	})
}
