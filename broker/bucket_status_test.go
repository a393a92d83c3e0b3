package broker

import (
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/netio/memnet"
)

func TestBucketProblemsBeginAndEnd(t *testing.T) { memnet.Test(t, testBucketProblemsBeginAndEnd) }

func testBucketProblemsBeginAndEnd(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, store := memnet.Context(t), storetest.Memory(t)
	b, err := startInTestMode(ctx, Config{
		Cores: 1, Log: LogConfig{SegmentBytes: 1 << 20},
		ObjectStore: ObjectStoreConfig{URL: store.URL(), TierUploadAfter: time.Second},
	})
	must(err)
	defer b.Close()
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
	must(err)
	defer c.Close()
	must(b.CreateStream(ctx, StreamConfig{Name: "events", Durable: true, Tiering: Tiering{Enabled: true, LocalMaxAge: time.Second}}))
	must(b.objects.BackUp(ctx, false))
	wantProblemsAfter := func(d time.Duration, want ...health.Code) {
		t.Helper()
		memnet.Advance(d)
		problems := b.Problems()
		for _, code := range []health.Code{
			health.BucketFailing, health.BucketNotOwned, health.BackupStale, health.ObjectCorrupt, health.TieringStalled,
		} {
			isOpen := slices.ContainsFunc(problems, func(p Problem) bool { return p.Code == code })
			if isOpen != slices.Contains(want, code) {
				t.Fatalf("got %v, want %v", problems, want)
			}
		}
	}

	// A single failure is no outage, even if no request of its kind follows.
	store.Inject(storetest.Fault{Ops: storetest.Delete, Times: 1, Effect: storetest.Fail})
	if err := b.objects.bucket.Check(ctx); err == nil {
		t.Error("the check has succeeded without a deletion")
	}
	wantProblemsAfter(20 * time.Second)

	store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Hang})
	_, err = c.Publish(ctx, "events", []byte("x"))
	must(err)
	wantProblemsAfter(90*time.Second, health.BucketFailing, health.BackupStale, health.TieringStalled)
	if age := b.monitor.Collect()["felix_backup_age_seconds"][0].Value; age < 90 {
		t.Errorf("the backup is %v s old after an outage of 90 s", age)
	}
	store.Clear()
	wantProblemsAfter(time.Minute)

	for _, key := range store.Keys("") {
		if strings.Contains(key, "/tier/") {
			must(store.Delete(ctx, key))
		}
	}
	if _, err := c.ReadPage(ctx, "events", 0, 0, client.ReadOptions{}); err == nil {
		t.Error("the record was read without its object")
	}
	wantProblemsAfter(4*time.Second, health.ObjectCorrupt)

	must(store.Delete(ctx, store.Keys("claims/")[0]))
	wantProblemsAfter(15*time.Second, health.ObjectCorrupt, health.BucketNotOwned)
}
