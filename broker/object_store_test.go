package broker

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

func (f *testCluster) awaitOwnership(want bucket.State, names ...string) {
	f.t.Helper()
	for _, name := range names {
		f.await(name+" is "+string(want), func() bool { return f.brokers[name].objects.status().State == want })
	}
}

func (f *testCluster) restartWithURL(name, url string) {
	f.stop(name)
	f.config(name).ObjectStore.URL = url
	f.restart(name)
}

func TestClusterHasOneClaim(t *testing.T) { memnet.Test(t, testClusterHasOneClaim) }

func testClusterHasOneClaim(t *testing.T) {
	store := storetest.Memory(t)
	f := newTestCluster(t)
	for _, name := range []string{"a", "b", "c"} {
		f.config(name).ObjectStore.URL = store.URL()
	}
	// A package starts its broker before the operator makes that broker join.
	f.restart("b")
	f.must(f.brokers["b"].objects.bucket.Check(f.ctx))
	f.awaitOwnership(bucket.StateUnclaimed, "b")
	f.stop("b")

	store.Inject(storetest.Fault{Effect: storetest.Hang})
	f.addNodes("a", "b", "c")
	store.Clear()
	start := time.Now()
	f.awaitOwnership(bucket.StateOwner, "a", "b", "c")
	claims := store.Keys(bucket.ClaimsPrefix)
	if took := time.Since(start); len(claims) != 1 || took > time.Second {
		t.Fatalf("got the claims %v after %v", claims, took)
	}

	f.must(store.Delete(f.ctx, claims[0]))
	f.wantError(f.brokers["b"].objects.bucket.Check(f.ctx), "was emptied", "take-over --force")
	timeline, err := f.brokers["b"].objects.bucket.TakeOver(f.ctx, true)
	f.must(err)
	for name, b := range f.brokers {
		f.await(name+" has the new timeline", func() bool { return b.objects.status().Timeline == timeline })
		f.awaitOwnership(bucket.StateOwner, name)
	}

	unshared := storetest.Named(t, store.Client().Location().Bucket, storetest.NewMemory(time.Now))
	for url, want := range map[string]bucket.State{
		"": bucket.StateUnconfigured, bucket.Off: bucket.StateDisabled,
		unshared.URL(): bucket.StateMissing, storetest.Memory(t).URL(): bucket.StateWrongLocation,
	} {
		f.restartWithURL("c", url)
		f.awaitOwnership(want, "c")
	}
	if keys := unshared.Keys(""); keys != nil {
		t.Errorf("another store with the cluster's URL has received %v", keys)
	}
}

func TestOwnershipAfterRestoreAndRebuild(t *testing.T) {
	t.Parallel()
	store := storetest.Dir(t)
	f := newTestCluster(t)
	config := f.config("a")
	f.restart("a")
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "orders", Durable: true}))
	f.restartWithURL("a", store.URL())
	a := f.brokers["a"]
	f.must(a.objects.bucket.Check(f.ctx))
	f.awaitOwnership(bucket.StateOwner, "a")
	f.wantError(a.catalog.Bucket.Swap(f.ctx, bucket.Record{}, bucket.Record{Pending: true}), "has just changed")

	view := store.View(t)
	f.config("drill").ObjectStore.URL = view.URL()
	f.must(errorOf(Restore(f.ctx, f.saveBackupOf("a"), f.config("drill").DataDir)))
	f.restart("drill")
	f.wantError(f.brokers["drill"].objects.bucket.Check(f.ctx), "was restored")
	f.must(f.brokers["drill"].Drain(f.ctx))
	f.stop("a", "drill")
	if writes := view.Count(storetest.Put | storetest.Delete); writes > 0 {
		t.Errorf("the restored broker made %d writes", writes)
	}

	// A rebuilt catalog lacks permissions, so its points must not replace those of the intact catalog.
	f.must(os.Truncate(filepath.Join(config.DataDir, "meta", "catalog.journal"), 0))
	f.must(errorOf(unstable.RebuildCatalog(config.DataDir, false, time.Now)))
	f.restart("a")
	f.awaitOwnership(bucket.StateForeign, "a")
	f.must(errorOf(f.brokers["a"].objects.bucket.TakeOver(f.ctx, true)))
	if s := f.brokers["a"].objects.status(); s.Timeline.Number != 2 || len(s.Inherited) != 1 {
		t.Errorf("after the take-over: got %+v", s)
	}
}
