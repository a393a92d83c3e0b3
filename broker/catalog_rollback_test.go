package broker

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// In each case, a standalone broker loses the change that has extended a stream's retention. before is a copy of
// its data directory from before that change.
func TestLostCatalogChangesDeleteNothing(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(f restoreFixture, data, before string){
		"rebuild from a stale description": func(f restoreFixture, data, before string) {
			f.must(os.RemoveAll(filepath.Join(data, "lanes")))
			f.must(os.Rename(filepath.Join(before, "lanes"), filepath.Join(data, "lanes")))
			f.must(os.Remove(filepath.Join(data, "meta", "catalog.journal")))
			f.must(errorOf(unstable.RebuildCatalog(data, false, time.Now)))
			f.restart("a")
			f.must(errorOf(f.brokers["a"].objects.bucket.TakeOver(f.ctx, true)))
		},
		"truncated journal": func(f restoreFixture, data, before string) {
			journal := filepath.Join("meta", "catalog.journal")
			f.must(os.Rename(filepath.Join(before, journal), filepath.Join(data, journal)))
			f.must(os.Remove(filepath.Join(data, "meta", "catalog.end")))
			f.restart("a")
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newRestoreFixture(t, storetest.Memory(t))
			f.ctx = memnet.Context(t)
			f.addNodes("a")
			config := StreamConfig{Name: "limited", Durable: true, Shards: 1, Retention: Retention{MaxAge: pausedLimit}}
			f.must(f.brokers["a"].CreateStream(f.ctx, config))
			f.must(errorOf(f.dial("a").Publish(f.ctx, "limited", []byte("value"))))
			f.takePoint()
			f.stop("a")
			data, before := f.config("a").DataDir, filepath.Join(t.TempDir(), "before")
			f.must(os.CopyFS(before, os.DirFS(data)))
			f.restart("a")
			extension := map[string]any{"retention": map[string]any{"max_age_seconds": 3600}}
			f.must(f.call("a", "", http.MethodPatch, restStreams+"/limited", extension, nil))
			f.stop("a")

			lose(f, data, before)
			f.stop("a")
			f.restart("a")
			memnet.Advance(2 * time.Minute)
			if !f.hasFirstRecord(f.dial("a"), "limited") {
				t.Error("the earlier retention has deleted the record")
			}
			b := f.brokers["a"]
			if s := b.objects.status(); s.State != bucket.StateOwner || len(s.Inherited) != 1 {
				t.Errorf("the bucket has the status %+v", s)
			}
			reportsTimeline := func() bool {
				return slices.ContainsFunc(b.Problems(), func(p health.Problem) bool {
					return p.Code == health.DataKept && p.SuggestedCommand == "felix bucket release"
				})
			}
			if !reportsTimeline() || !f.reportsPausedRetention("a") {
				t.Errorf("doctor reports %v", b.Problems())
			}

			f.must(b.objects.bucket.Release(f.ctx))
			f.must(f.call("a", "", http.MethodPost, resumeRetentionRoute, nil, nil))
			memnet.Advance(time.Minute)
			if reportsTimeline() || f.reportsPausedRetention("a") || f.hasFirstRecord(f.dial("a"), "limited") {
				t.Errorf("the record remains, or doctor still reports %v", b.Problems())
			}
		})
	}
}

func TestRestoreWithTakeOverEndsNoFurtherTimeline(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.ctx = memnet.Context(t)
		f.addNodes("a")
		f.publishRange(f.dial("a"), 0, 1)
		f.takePoint()
		f.stop("a")
		g, _ := f.restore(f.config("a").ObjectStore.URL, WithTakeOver(true))
		memnet.Advance(time.Minute)
		if s := g.brokers["a"].objects.status(); len(s.Inherited) != 1 || s.EndedTimelines() != nil {
			t.Errorf("the bucket has the status %+v", s)
		}
	})
}
