package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal"
)

// A restoreFixture is a cluster with an object store.
type restoreFixture struct {
	*testCluster
	store *storetest.Store
}

func newRestoreFixture(t *testing.T, store *storetest.Store) restoreFixture {
	f := restoreFixture{newTestCluster(t), store}
	for _, name := range []string{"a", "b", "c"} {
		f.config(name).ObjectStore.URL = store.URL()
	}
	return f
}

// takePoint stores a point, and returns a time that selects it.
func (f restoreFixture) takePoint() time.Time {
	f.t.Helper()
	memnet.Advance(time.Millisecond)
	status, err := f.brokers["a"].objects.archiver.BackUp(f.ctx, false)
	f.must(err)
	memnet.Advance(time.Millisecond)
	return status.PointTime
}

// restore starts broker a of a new cluster from a directory or a URL.
func (f restoreFixture) restore(source string, options ...RestoreOption) (restoreFixture, *RestoreResult) {
	f.t.Helper()
	g := newRestoreFixture(f.t, f.store)
	result, err := Restore(f.ctx, source, g.config("a").DataDir, options...)
	f.must(err)
	g.addNodes("a")
	return g, result
}

func (f restoreFixture) createTieredStream(c *client.Client) {
	f.t.Helper()
	f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true, LocalMaxBytes: 1}))
}

// publishEvents publishes a record for each letter, whose size depends on that letter.
func (f restoreFixture) publishEvents(c *client.Client, letters string) {
	f.t.Helper()
	for _, letter := range []byte(letters) {
		f.must(errorOf(c.Publish(f.ctx, "events", eventOf(letter))))
	}
}

func eventOf(letter byte) []byte { return bytes.Repeat([]byte{letter}, 2<<(letter%4*5)) }

func (f restoreFixture) offloadEvents() {
	f.t.Helper()
	b := f.brokers["a"]
	f.must(errorOf(b.objects.bucket.Confirm(f.ctx)))
	f.must(b.objects.offloader.Flush(f.ctx, f.findStream(b, "events").Shards()[0]))
}

func (f restoreFixture) wantEvents(letters string) {
	f.t.Helper()
	sub, err := f.dial("a").Subscribe(f.ctx, "events", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	for i, letter := range []byte(letters) {
		m, err := sub.Next(f.ctx)
		f.must(err)
		if f.recordsBefore("events", client.Ack{Offset: m.Offset}) != i || !bytes.Equal(m.Data, eventOf(letter)) {
			f.t.Fatalf("offset %d has %.5q, want %c as record %d", m.Offset, m.Data, letter, i)
		}
	}
}

func TestClusterIsRestoredFromTheBucketAlone(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		names := []string{"a", "b", "c"}
		if testing.Short() {
			names = names[:1]
			f.config("a").Cores = 2
		}
		f.addNodes(names...)
		b, c, url := f.brokers["a"], f.dial("a"), f.store.URL()
		f.publishRange(c, 0, 3)
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		f.must(f.transactOnEveryShard(c))
		f.must(c.Cache("prices").Put(f.ctx, "tea", []byte("2"), 0))
		f.takePoint()

		keepObsoleteCopies(b)
		f.moveToNextLane(b, "orders", uint64(len(b.node.LaneIDs())))
		f.publishRange(c, 3, 6)
		f.must(f.transactOnEveryShard(c))
		f.abandonTransaction("a", "ledger")
		f.must(c.Cache("prices").Put(f.ctx, "tea", []byte("3"), 0))
		group, err := c.Group("orders", "workers")
		f.must(err)
		f.must(group.Create(f.ctx, client.FromOffsets(map[uint32]client.Offset{0: 6, 1: 5, 2: 6})))
		beforeMistake := f.takePoint()
		f.must(c.DeleteStream(f.ctx, "orders"))
		f.takePoint()
		f.stop(names...)

		writes := f.store.Count(storetest.Put | storetest.Delete)
		f.store.Inject(storetest.Fault{Ops: storetest.Get, Effect: storetest.Fail, Times: 2})
		drill, _ := f.restore(url)
		if _, err := drill.dial("a").ReadPage(f.ctx, "orders", 0, 0, client.ReadOptions{}); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("a read of the deleted stream returns %v", err)
		}
		drill.wantError(errorOf(drill.brokers["a"].objects.archiver.BackUp(f.ctx, false)), "take-over")
		drill.stop("a")
		f.wantError(errorOf(Restore(f.ctx, url, t.TempDir(), WithTakeOver(false))), "--force")
		if f.store.Count(storetest.Put|storetest.Delete) > writes+2 { // The rejected take-over has used a probe.
			t.Error("the drill has changed the bucket")
		}

		memnet.Advance(time.Minute)
		g, result := f.restore(url, WithRestoreTime(beforeMistake), WithTakeOver(false))
		if orphans := g.brokers["a"].catalog.OrphanShards; len(orphans) > 0 || result.CreatedAt.After(beforeMistake) {
			t.Errorf("the point of %v has the orphans %v", result.CreatedAt, orphans)
		}
		group, err = g.dial("a").Group("orders", "workers")
		g.must(err)
		for job, err := range group.Messages(g.ctx) {
			g.must(err)
			if string(job.Data) != "order 16" {
				t.Errorf("the group continues with %q", job.Data)
			}
			break
		}
		g.addNodes(names[1:]...)
		g.publishRange(g.dial("a"), 6, 7)
		g.takePoint()

		h, _ := g.restore(url)
		c = h.dial("a")
		h.wantRecords(c, 7)
		h.wantLedgerEntries(c, 2)
		if value, _, err := c.Cache("prices").Get(h.ctx, "tea"); string(value) != "3" {
			t.Errorf("the cache has %q (%v)", value, err)
		}
	})
}

func TestRestoreNeverFallsBackToAnOlderPoint(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		url, data := f.store.URL(), t.TempDir()
		f.wantError(errorOf(Restore(f.ctx, url, "")), "no restore point")
		f.addNodes("a")
		for i := range 2 {
			f.publishRange(f.dial("a"), i, i+1)
			f.takePoint()
		}
		f.stop("a")
		points, _, err := restore.ListPoints(f.ctx, f.store)
		f.must(err)
		newest := points[len(points)-1].Key
		point, err := backup.GetPoint(f.ctx, f.store, newest)
		f.must(err)
		for _, key := range append(slices.Collect(point.Keys()), newest) {
			remove := f.store.Inject(storetest.Fault{Ops: storetest.Get, Key: key, Effect: storetest.Corrupt})
			f.wantError(errorOf(Restore(f.ctx, url, "")), key, "corrupt", "--at")
			f.wantError(errorOf(Restore(f.ctx, url, data, WithTakeOver(true))), key, "corrupt", "--at")
			remove()
		}

		data = t.TempDir() // The earlier attempts have already restored the first object.
		first := slices.Collect(point.Keys())[1]
		remove := f.store.Inject(storetest.Fault{Key: first, Effect: storetest.Hang})
		ctx, cancel := context.WithTimeout(f.ctx, time.Second)
		defer cancel()
		f.wantError(errorOf(Restore(ctx, url, data, WithTakeOver(true))), "deadline")
		remove()

		// The failures have left no claim.
		if claims := f.store.Keys(bucket.ClaimsPrefix); len(claims) != 1 {
			t.Errorf("the claims are %v", claims)
		}
		f.must(errorOf(Restore(f.ctx, url, data, WithTakeOver(true))))
		result, err := Restore(t.Context(), url, "")
		f.must(err)
		f.wantError(fmt.Errorf("%q", result.Notes), "earlier timeline")
		f.must(f.store.Delete(f.ctx, first))
		f.wantError(errorOf(Restore(f.ctx, url, "")), first, "does not exist", "--at")
	})
}

func TestRestoredTieredStreamReplacesLostUploads(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.addNodes("a")
		c, url := f.dial("a"), f.store.URL()
		f.createTieredStream(c)
		f.publishEvents(c, "abcd")
		f.offloadEvents()
		oldest := f.store.Keys(f.brokers["a"].objects.bucket.Record().Timeline.TierPrefix())[0]
		f.publishEvents(c, "ef")
		at := f.takePoint()
		f.publishEvents(c, "ghi")
		f.offloadEvents()
		f.stop("a")

		remove := f.store.Inject(storetest.Fault{Ops: storetest.Get, Key: "/tier/", Effect: storetest.Fail})
		g, result := f.restore(url, WithRestoreTime(at), WithTakeOver(true))
		if result.MissingObjects > 0 || result.Files[0].TieredRecords == 0 {
			t.Errorf("the result is %+v", result)
		}
		g.publishEvents(g.dial("a"), "XYZ")
		remove()
		g.offloadEvents()
		g.takePoint()
		h, _ := g.restore(url)
		h.wantEvents("abcdefXYZ")

		f.store.CorruptObject(oldest)
		result, err := Restore(t.Context(), url, "")
		f.must(err)
		f.wantError(fmt.Errorf("%d corrupt: %s", result.MissingObjects, result.Notes), "1 corrupt", oldest)

		f.must(f.store.Delete(f.ctx, oldest))
		for _, data := range []string{"", t.TempDir()} {
			result, err := Restore(t.Context(), url, data)
			f.must(err)
			f.wantError(fmt.Errorf("%d missing with %d records: %s", result.MissingObjects, result.MissingRecords,
				result.Notes),
				"1 missing with 4 records", oldest, "events", "--shard 0 --before 4`")
		}
	})
}

func TestFullBackupCatchesUpWithLocalRetention(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.addNodes("a")
		b, c := f.brokers["a"], f.dial("a")
		f.publishRange(c, 0, 1)
		f.createTieredStream(c)
		f.publishEvents(c, "ab")
		events := f.findStream(b, "events").Shards()[0].ID()
		isEvents := func(r wal.MissingRange) bool { return r.Shard == events && r.Slot == 0 }
		isOffloaded := false
		source := b.backupSource()
		source.Snapshot = func(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error) {
			snapshot, fetch, err := b.node.FetchSnapshot(ctx, id)
			return snapshot, func(ranges []wal.MissingRange) ([]byte, error) {
				if !isOffloaded && slices.ContainsFunc(ranges, isEvents) {
					f.offloadEvents()
					f.publishEvents(c, "cd")
					isOffloaded = true
				}
				return fetch(ranges)
			}, err
		}
		var sent bytes.Buffer
		f.must(source.Send(f.ctx, &sent, backup.Options{WithoutTiered: true}))
		if copies := bytes.Count(sent.Bytes(), []byte("order 0")); copies != 1 {
			t.Errorf("the backup has sent %d copies of another stream", copies)
		}
		dir := t.TempDir()
		f.must(errorOf(SaveBackup(dir, &sent)))
		g, result := f.restore(dir)
		if tiered := result.Files[0].TieredRecords; tiered == 0 || result.MissingRecords != tiered {
			t.Errorf("the manifest is %+v", result)
		}
		g.wantEvents("abcd")
		g.wantRecords(g.dial("a"), 1)
	})
}
