package broker

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/client"
	"felix/netio/memnet"
)

// createOverwrittenTable creates a compacted stream in which every key has the values "old-NAME" and "new-NAME".
func (f *testCluster) createOverwrittenTable(name string, maxLag time.Duration) {
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{
		Name: name, Durable: true, Shards: 3, Compaction: Compaction{Policy: "compact",
			MaxLag: maxLag},
	}))
	c := f.dial("a")
	for key := range 20 {
		values := [][]byte{[]byte("old-" + name), []byte("new-" + name)}
		f.must(errorOf(c.PublishBatch(f.ctx, name, client.Records(values...), client.Key(fmt.Sprint(key)))))
	}
}

func TestForcedPassIsVisibleOnAllBrokers(t *testing.T) {
	memnet.Test(t, testForcedPassIsVisibleOnAllBrokers)
}

func testForcedPassIsVisibleOnAllBrokers(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.awaitStable()
	f.createOverwrittenTable("users", 0)
	f.createOverwrittenTable("carts", 0)
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "plain", Durable: true}))
	purge := func(query string) error {
		return f.call("b", "", http.MethodPost, "/v1/storage/purge?"+query, nil, nil)
	}
	f.wantError(purge("stream=plain"), "not compacted by key")
	f.wantError(purge("stream=nothing"), "not found")
	f.wantError(purge("stream="), "name a stream")
	f.must(purge("stream=users"))
	f.await("the purge is done", func() bool {
		return f.brokers["b"].storage.Report(f.ctx).Purge.State == api.PurgeDone
	})
	if found := f.markersOnDisk([]string{"old-users", "old-carts"}); !slices.Equal(found, []string{"old-carts"}) {
		t.Errorf("the disks have %q", found)
	}
	var metrics string
	for broker, b := range f.brokers {
		for name, isClean := range map[string]bool{"users": true, "carts": false} {
			var info api.Stream
			f.must(f.call(broker, "", http.MethodGet,
				api.NamespacePath(DefaultName, DefaultName)+"/streams/"+name, nil, &info))
			for _, c := range append(info.ShardContents, *info.Contents) {
				if c.Bytes == 0 || (c.UncompactedBytes == 0) != isClean || c.LastCompaction.IsZero() == isClean {
					t.Errorf("%s on %s: %+v", name, broker, c)
				}
			}
			f.await("the status agrees", func() bool {
				return slices.ContainsFunc(b.monitor.Status(f.ctx).Streams, func(s health.Stream) bool {
					return s.Stream == name && s.CleanupPolicy == "compact" && s.StoredBytes == info.Contents.Bytes &&
						s.UncompactedBytes == info.Contents.UncompactedBytes &&
						s.LastCompaction.Equal(info.Contents.LastCompaction)
				})
			})
		}
		metrics += metricsOf(b)
	}
	const series = `felix_stream_uncompacted_bytes{tenant="default",namespace="default",stream=`
	if !strings.Contains(metrics, series+`"users",policy="compact"} 0`) || strings.Contains(metrics, series+`"plain"`) {
		t.Errorf("only compacted streams must have the series %s", series)
	}
}

func TestLongMoveStallsCompaction(t *testing.T) { memnet.Test(t, testLongMoveStallsCompaction) }

func testLongMoveStallsCompaction(t *testing.T) {
	f := newTestCluster(t, "a")
	b := f.brokers["a"]
	f.createOverwrittenTable("users", 10*time.Second)
	isStalled := func() bool {
		return slices.ContainsFunc(b.monitor.LatestStatus().Problems, func(p health.Problem) bool {
			return p.Code == health.CompactionStalled && strings.Contains(p.Description, "users waits for a move")
		})
	}
	setProgress := func(progress *model.MoveProgress) {
		for _, s := range f.findStream(b, "users").Shards() {
			s.Move.Progress.Store(progress)
		}
	}
	setProgress(&model.MoveProgress{Generation: 1})
	for i, want := range []bool{false, false, false, true} {
		memnet.Advance(20 * time.Second)
		if isStalled() != want {
			t.Fatalf("after step %d, the problems are %v", i, b.monitor.LatestStatus().Problems)
		}
	}
	setProgress(nil)
	memnet.Advance(30 * time.Second)
	if isStalled() {
		t.Error("the problem has outlasted the pause")
	}
}

func TestGrownTableIsAProblem(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a")
		b, c := f.brokers["a"], f.dial("a")
		f.createOverwrittenTable("users", time.Second)
		for _, name := range []string{"log", "table"} {
			f.must(c.CreateStream(f.ctx, name, client.StreamOptions{Shards: 1}))
			f.must(c.GrowStream(f.ctx, name, 2))
		}
		// Only an earlier release can store this combination.
		f.findStream(b, "table").SetSettings(f.findStream(b, "users").Settings())
		problems := func() (text string) {
			memnet.Advance(time.Minute)
			for _, p := range b.monitor.LatestStatus().Problems {
				if p.Code == health.CompactionStalled {
					text += p.Stream + ": " + p.Advice
				}
			}
			return text
		}
		if got := problems(); !strings.HasPrefix(got, "table: Copy") || strings.Count(got, "Copy") != 1 {
			t.Errorf("the problems are %q", got)
		}
		f.must(c.DeleteStream(f.ctx, "table"))
		if got := problems(); got != "" {
			t.Errorf("after the deletion, the problems are %q", got)
		}
	})
}
