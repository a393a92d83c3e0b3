package broker

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/client"
	"felix/netio/memnet"
	"felix/replicate/placement"
	"felix/wal/record"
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

func TestLongBackupStallsCompaction(t *testing.T) { memnet.Test(t, testLongBackupStallsCompaction) }

func testLongBackupStallsCompaction(t *testing.T) {
	f := newTestCluster(t, "a")
	b := f.brokers["a"]
	f.createOverwrittenTable("users", 10*time.Second)
	isStalled := func() bool {
		return slices.ContainsFunc(b.monitor.LatestStatus().Problems, func(p health.Problem) bool {
			return p.Code == health.CompactionStalled && strings.Contains(p.Description, "users waits for a backup")
		})
	}
	for i, want := range []bool{false, false, false, true} {
		for _, log := range b.store.Logs() {
			log.PauseRewritesOffCore()
		}
		memnet.Advance(20 * time.Second)
		if isStalled() != want {
			t.Fatalf("after step %d, the problems are %v", i, b.monitor.LatestStatus().Problems)
		}
	}
	memnet.Advance(30 * time.Second)
	if isStalled() {
		t.Error("the problem has outlasted the pause")
	}
}

func TestRetentionRequestsAPassFromAnotherBroker(t *testing.T) {
	memnet.Test(t, testRetentionRequestsAPassFromAnotherBroker)
}

func testRetentionRequestsAPassFromAnotherBroker(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.awaitStable()
	// With these settings, only retention can start a second pass.
	settings := Compaction{Policy: "compact,delete", MinDirtyRatio: 1}
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "users", Durable: true, Shards: 1, Compaction: settings}))
	c := f.dial("a")
	const keyCount = 40
	for key := range keyCount {
		f.must(errorOf(c.Publish(f.ctx, "users", []byte("old"), client.Key(fmt.Sprint(key)))))
	}
	patch := catalog.Patch{Shards: new(uint32(2)), Retention: &model.Retention{MaxSizeBytes: 16 << 10}}
	f.must(errorOf(f.brokers["a"].catalog.Streams.Patch(f.ctx, DefaultName, DefaultName, "users", patch)))
	stream := f.findStream(f.brokers["a"], "users")
	for i, s := range stream.Shards() {
		pin := func(v *placement.View, to string) (*placement.Step, error) { return v.PinLeader(s.LaneID(), to) }
		f.must(f.runCommand(pin, []string{"a", "b"}[i]))
	}
	f.awaitStable()
	if !stream.Shards()[0].ServedLocally() || stream.Shards()[1].ServedLocally() {
		t.Fatal("the shards do not have different leaders")
	}

	c = f.dial("b")
	var moved []string
	for i := range keyCount {
		if key := fmt.Sprint(i); stream.KeyHistory().Home(record.KeyHash([]byte(key)), 1) == 1 {
			value := make([]byte, 70_000)
			rand.Read(value)
			f.must(errorOf(c.Publish(f.ctx, "users", value, client.Key(key))))
			moved = append(moved, key)
		}
	}
	f.await("retention has run", func() bool {
		return f.findStream(f.brokers["b"], "users").Shards()[1].Log().Contents().Start > 0
	})
	page, err := c.ReadPage(f.ctx, "users", 0, 0, client.ReadOptions{})
	f.must(err)
	for _, r := range page.Records {
		if string(r.Key) == moved[0] {
			t.Errorf("retention has uncovered the old value of key %s", r.Key)
		}
	}
	if len(page.Records) < keyCount-len(moved) {
		t.Errorf("the first shard has %d records, want at least %d", len(page.Records), keyCount-len(moved))
	}
}
