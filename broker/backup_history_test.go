package broker

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/core/await"
)

// A tableBroker is a standalone broker with one lane and a stream that is compacted by key.
type tableBroker struct{ *resizedBroker }

func newTableBroker(t *testing.T) tableBroker {
	r := tableBroker{newResizedBroker(t)}
	r.restart(1)
	r.must(r.catalog.CreateStreamWithParents(t.Context(), model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "table", Durable: true,
		Compaction: model.Compaction{Policy: model.CleanupCompactDelete},
	}))
	return r
}

func (r tableBroker) table() *shard.Shard {
	return r.catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte("table")).Shards()[0]
}

func (r tableBroker) put(keysAndValues ...string) {
	outcome, err := r.table().AppendOffCore(compactiontest.Updates(keysAndValues...))
	r.must(err)
	if got := <-outcome; got != model.Appended {
		r.t.Fatalf("a publish ends with %v", got)
	}
}

func (r tableBroker) compact() error { return r.cleaner.Compact(r.t.Context(), r.table()) }

func (r tableBroker) replay() string {
	values, log := map[string]string{}, r.table().Log()
	for at := log.Contents().Start; at < log.Contents().End; {
		page, next, err := log.Read(at, 0, 0, 0)
		r.must(err)
		for _, record := range page {
			key, _, value := record.Split()
			values[string(key)] = string(value)
		}
		at = next
	}
	return fmt.Sprint(values)
}

func TestBackupDuringCompactionRestoresEveryKey(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"first pass", "later pass", "trim in the history", "trim in the live log"} {
		t.Run(name, func(t *testing.T) {
			r := newTableBroker(t)
			r.put("a", "1", "b", "1", "c", "1")
			if name != "first pass" {
				r.must(r.compact())
			}
			r.put("c", "2")
			r.put("d", "2", "a", "2")
			want := "map[a:2 b:1 c:2 d:2]"
			var sent bytes.Buffer
			// The first write follows the first snapshot of the lane.
			r.must(r.Backup(t.Context(), writerFunc(func(b []byte) (int, error) {
				switch name {
				case "trim in the history":
					r.must(r.table().TrimOffCore(t.Context(), 1, shard.AnyTime))
				case "trim in the live log":
					r.must(r.table().TrimOffCore(t.Context(), 4, shard.AnyTime))
					want = "map[a:2 d:2]"
				default:
					r.put("a", "2")
					r.must(r.compact())
				}
				return sent.Write(b)
			})))
			dir := t.TempDir()
			r.next.DataDir = t.TempDir()
			r.must(errorOf(SaveBackup(dir, &sent)))
			r.must(errorOf(Restore(t.Context(), dir, r.next.DataDir)))
			r.restart(1)
			restored := r.replay()
			r.must(r.compact())
			if compacted := r.replay(); restored != want || compacted != want {
				t.Errorf("the restored table is %s, and %s after a pass; want %s", restored, compacted, want)
			}
		})
	}
}

func TestCorruptChunkIsReportedInOffsetsOfItsShard(t *testing.T) {
	t.Parallel()
	r := newTableBroker(t)
	r.next.Log.ScrubInterval = time.Second
	r.restart(1)
	r.put("a", "1", "a", "2", "b", "unread record", "c", strings.Repeat("x", 200<<10))
	r.must(r.compact())
	segments, _ := filepath.Glob(r.lanePath(0) + "/*.seg")
	content, err := os.ReadFile(segments[0])
	r.must(err)
	file, err := os.OpenFile(segments[0], os.O_WRONLY, 0)
	r.must(err)
	r.must(errorOf(file.WriteAt([]byte("U"), int64(bytes.LastIndex(content, []byte("unread record"))))))
	r.must(file.Close())

	poller := await.Poller{Interval: 10 * time.Millisecond, Timeout: testTimeout}
	// A read in the background can report the chunk first.
	poller.Until(t, "the scrubber finds the chunk", func() bool {
		return strings.Contains(fmt.Sprint(r.store.Corruptions()), "found by the scrubber")
	})
	_, _, err = r.table().Log().Read(0, 0, 0, 0)
	r.put("d", "1")
	if texts := fmt.Sprint(r.store.Corruptions()); err == nil || strings.Count(texts, "--before 3") != 2 {
		t.Errorf("a read returns %v, and the reports are %s", err, texts)
	}
	r.must(r.table().TrimOffCore(t.Context(), 3, shard.AnyTime))
	if texts := r.store.Corruptions(); len(texts) > 0 {
		t.Errorf("the reports after the trim are %q", texts)
	}
	r.must(r.compact())
}

func TestRebuiltCatalogKeepsCompactedRecords(t *testing.T) {
	t.Parallel()
	r := newTableBroker(t)
	r.put("a", "1", "a", "2", "b", "1")
	r.must(r.compact())
	r.must(r.Close())
	r.must(os.Remove(r.dir.MetaPath("catalog.journal")))
	result, err := unstable.RebuildCatalog(r.next.DataDir, false, time.Now)
	r.must(err)
	r.restart(1)
	if s := result.Streams[0]; s.ShardCount != 1 || r.replay() != "map[a:2 b:1]" {
		t.Errorf("the rebuild has found %+v, and the table is %s", s, r.replay())
	}
	if !r.table().Stream().Compaction().IsEnabled() {
		t.Error("the stream has lost its policy")
	}
}
