package broker

import (
	"bytes"
	"fmt"
	"reflect"
	"testing"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/memnet"
)

// publishMixedEvents publishes about 3,000 records in plain and compressed batches, and transactions with both
// outcomes.
func (f restoreFixture) publishMixedEvents(c *client.Client) {
	f.t.Helper()
	for round := range 40 {
		var batch [][]byte
		for i := range 75 {
			batch = append(batch, fmt.Appendf(nil, "%*d", 1<<(i%11), round))
		}
		if round%2 == 0 {
			f.must(errorOf(c.PublishBatch(f.ctx, "events", client.Records(batch...),
				client.Compression(client.Snappy))))
		} else {
			f.must(errorOf(c.PublishBatch(f.ctx, "events", client.Records(batch...), client.Key("k"))))
		}
		if round%16 != 1 {
			continue
		}
		id := f.abandonTransaction("shop", "events")
		f.must(f.brokers["a"].transactions.Abort(f.ctx,
			txn.Key{Tenant: DefaultName, Namespace: DefaultName, Name: "shop"}, id))
		f.must(c.Transact(f.ctx, func(tx *client.Tx) error { return tx.Publish("events", []byte("committed")) }))
	}
}

func (f restoreFixture) readEvents(from client.Offset) (records []client.Record) {
	f.t.Helper()
	for c := f.dial("a"); ; {
		page, err := c.ReadPage(f.ctx, "events", 0, from, client.ReadOptions{})
		f.must(err)
		if page.Next == from {
			return records
		}
		records, from = append(records, page.Records...), page.Next
	}
}

func (f restoreFixture) emptyBucket() {
	for _, key := range f.store.Keys("") {
		f.must(f.store.Delete(f.ctx, key))
	}
}

func TestFullBackupHasTieredRecords(t *testing.T) {
	t.Parallel()
	const start = 7 // inside a compressed batch
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		memnet.Run(t, fmt.Sprint(len(names), " brokers"), func(t *testing.T) {
			f := newRestoreFixture(t, storetest.Memory(t))
			f.config("a").ObjectStore.TierObjectBytes = 256 // for a directory with pages
			f.addNodes(names...)
			if len(names) > 1 {
				f.moveLeadersTo("a")
			}
			c := f.dial("a")
			f.createTieredStream(c)
			f.publishMixedEvents(c)
			f.offloadEvents()
			events := f.findStream(f.brokers["a"], "events").Shards()[0]
			f.must(events.TrimOffCore(f.ctx, start, shard.AnyTime))
			f.publishEvents(c, "abcd")
			want := f.readEvents(start)
			if remote := events.Log().RemoteEnd(); len(want) != 3000-start+3+4 || remote < 2900 {
				t.Fatalf("the stream has %d records, and those below %d are only in the store", len(want), remote)
			}
			saved := f.saveBackupOf(names[len(names)-1])
			f.stop(names...)
			f.emptyBucket()

			for kind, url := range map[string]string{
				"emptied": f.store.URL(), "other": storetest.Memory(t).URL(), "no": "",
			} {
				g := restoreFixture{testCluster: newTestCluster(t)}
				g.config("a").ObjectStore.URL = url
				g.must(errorOf(Restore(g.ctx, saved, g.config("a").DataDir)))
				g.addNodes("a")
				check := func(when string) {
					if got := g.readEvents(start); !reflect.DeepEqual(got, want) {
						t.Fatalf("%s bucket, %s: got %d records, want %d equal ones", kind, when, len(got), len(want))
					}
				}
				check("after the restore")
				if url != "" {
					g.must(g.brokers["a"].objects.TakeOver(g.ctx, false))
					g.offloadEvents()
					check("after the upload")
				}
				g.stop("a")
				g.restart("a")
				check("after a restart")
			}
		})
	}
}

func TestFullBackupNeedsNoObjectOfRecordsWithLocalCopies(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.addNodes("a")
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true}))
		f.publishEvents(c, "abcd")
		f.offloadEvents()
		f.emptyBucket()
		g, _ := f.restore(f.saveBackupOf("a"))
		g.wantEvents("abcd")
		if bounds := g.findStream(g.brokers["a"], "events").Shards()[0].Log().HistoryBounds(); bounds.Exists {
			t.Errorf("the restored shard counts its records as uploaded: %+v", bounds)
		}
	})
}

func TestFullBackupFailsIfATieredObjectIsUnreadable(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.addNodes("a")
		c := f.dial("a")
		f.createTieredStream(c)
		f.publishEvents(c, "abcd")
		f.offloadEvents()
		key := f.store.Keys(f.brokers["a"].objects.bucket.Record().Timeline.TierPrefix())[0]
		f.store.CorruptObject(key)
		f.wantError(f.brokers["a"].Backup(f.ctx, new(bytes.Buffer)), "events", key, "--without-tiered")
		f.restartWithURL("a", "off")
		f.wantError(f.brokers["a"].Backup(f.ctx, new(bytes.Buffer)), "events", "object_store", "--without-tiered")
	})
}

func TestTakeOverOfAnEmptyBucketNeedsForceIfTheBackupRefersToObjects(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newOffsetsFixture(t, true)
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true}))
		f.publishEvents(c, "abcd")
		f.offloadEvents()
		var sent bytes.Buffer
		f.must(f.brokers["a"].Backup(f.ctx, &sent, WithoutTiered()))
		saved := t.TempDir()
		f.must(errorOf(SaveBackup(saved, &sent)))
		f.config("a").ObjectStore.URL = storetest.Memory(t).URL()
		f.replace(saved)
		f.wantError(f.brokers["a"].objects.TakeOver(f.ctx, false), "would stay unreadable", "--force")
	})
}
