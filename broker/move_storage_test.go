package broker

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/reclaim/purge"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
)

// copyWithoutSwitch fences the first shard of s and copies it to the other of two lanes.
func (f *testCluster) copyWithoutSwitch(b *Broker, s *shard.Stream) {
	source := s.Shards()[0]
	f.must(mover.NewCopy(source, shard.FindLane(b.cores.hosts, 1-source.LaneID()), 1).Finish(f.ctx))
}

func keepObsoleteCopies(b *Broker) {
	for _, host := range b.cores.hosts {
		host.KeepsObsoleteCopies.Store(true)
	}
}

// The catalog is lost before the stream's description in the log shows the outcome of a move.
func TestRebuildFindsMovesThatTheDescriptionLacks(t *testing.T) {
	for name, move := range map[string]func(*testCluster, *Broker, *shard.Stream){
		"source deleted": func(f *testCluster, b *Broker, _ *shard.Stream) {
			f.moveToNextLane(b, "numbers", 2)
			f.awaitNoObsoleteCopies(b, "numbers", 2)
		},
		"source kept": func(f *testCluster, b *Broker, _ *shard.Stream) {
			keepObsoleteCopies(b)
			f.moveToNextLane(b, "numbers", 2)
		},
		"there and back": func(f *testCluster, b *Broker, _ *shard.Stream) {
			keepObsoleteCopies(b)
			f.moveToNextLane(b, "numbers", 2)
			f.moveToNextLane(b, "numbers", 2)
		},
		"rolled back": func(f *testCluster, b *Broker, s *shard.Stream) {
			keepObsoleteCopies(b)
			f.copyWithoutSwitch(b, s)
			f.must(errorOf(b.catalog.Moves.Cancel(f.ctx, s, 0, 1, "")))
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTwoCoreBroker(t)
			b, c := f.brokers["a"], f.dial("a")
			f.must(c.CreateStream(f.ctx, "numbers", client.StreamOptions{}))
			f.must(errorOf(c.Publish(f.ctx, "numbers", []byte("before"))))
			s := f.findStream(b, "numbers")
			first := s.Shards()[0]
			description, _, _, err := b.store.Logs()[first.LaneID()].ReadSnapshotSlotOffCore(first.ID(), model.SlotDescription)
			f.must(err)
			move(f, b, s)
			synctest.Wait()
			s.StoreDescription(description)
			f.must(errorOf(c.Publish(f.ctx, "numbers", []byte("after"))))
			f.stop("a")

			dataDir := f.config("a").DataDir
			f.must(os.Remove(filepath.Join(dataDir, "meta", datadir.JournalFile)))
			f.must(errorOf(unstable.RebuildCatalog(dataDir, false, time.Now)))
			f.restart("a")
			ack, err := f.dial("a").Publish(f.ctx, "numbers", []byte("rebuilt"))
			f.must(err)
			if ack.Offset != 2 {
				t.Fatalf("the stream continues at offset %d, want 2", ack.Offset)
			}
			f.awaitNoObsoleteCopies(f.brokers["a"], "numbers", 2)
		})
	}
}

func TestPurgeReportsMovingShard(t *testing.T) {
	for name, move := range map[string]func(*testCluster, *Broker, *shard.Stream){
		"copying": func(f *testCluster, b *Broker, s *shard.Stream) {
			f.must(errorOf(b.catalog.Moves.Start(f.ctx,
				catalog.MoveRequest{Stream: s, ToLane: 1 - s.Shards()[0].LaneID()})))
			synctest.Wait()
		},
		"fenced": (*testCluster).copyWithoutSwitch,
		"obsolete copy": func(f *testCluster, b *Broker, s *shard.Stream) {
			keepObsoleteCopies(b)
			f.copyWithoutSwitch(b, s)
			f.must(errorOf(b.catalog.Moves.Cancel(f.ctx, s, 0, 1, "")))
			synctest.Wait()
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTwoCoreBroker(t)
			b, c := f.brokers["a"], f.dial("a")
			f.must(b.catalog.CreateStreamWithParents(f.ctx, model.StreamConfig{
				Tenant: "default", Namespace: "default", Name: "keys", Kind: model.KindCache, Durable: true,
			}))
			for range 2 {
				f.must(c.Cache("keys").Put(f.ctx, "key", make([]byte, 64<<10), 0))
			}
			move(f, b, f.findStream(b, "keys"))
			local := purge.Local{
				Store: b.store, Hosts: b.cores.hosts, Catalog: b.catalog, Node: b.node,
			}
			_, err := local.RewriteChangelogs(f.ctx, 0)
			if err == nil || !strings.Contains(err.Error(), "the shard has moved") {
				t.Errorf("the purge ends with %v", err)
			}
		})
	}
}

// One of the two lanes of a move is lost while the other still has a copy of the shard.
func TestAcceptingLostLaneKeepsTheCopyOfAMove(t *testing.T) {
	for name, move := range map[string]func(*testCluster, *Broker, *shard.Stream){
		"after the switch": func(f *testCluster, b *Broker, _ *shard.Stream) { f.moveToNextLane(b, "numbers", 2) },
		"after a rollback": func(f *testCluster, b *Broker, s *shard.Stream) {
			f.copyWithoutSwitch(b, s)
			f.must(errorOf(b.catalog.Moves.Cancel(f.ctx, s, 0, 1, "")))
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTwoCoreBroker(t)
			b, c := f.brokers["a"], f.dial("a")
			f.must(c.CreateStream(f.ctx, "numbers", client.StreamOptions{}))
			f.must(errorOf(c.Publish(f.ctx, "numbers", []byte("only copy"))))
			keepObsoleteCopies(b)
			s := f.findStream(b, "numbers")
			move(f, b, s)
			lost := s.Shards()[0].Lane()
			f.config("a").Log.AcceptLostLane = datadir.LostLaneID(lost.ID(), lost.LogID())
			f.stop("a")
			f.must(os.RemoveAll(datadir.LanePath(filepath.Join(f.config("a").DataDir, "lanes"), lost.ID())))
			for range 2 {
				f.restart("a")
				memnet.Advance(5 * time.Second)
				if orphans := f.brokers["a"].catalog.OrphanShards; len(orphans) != 1 || orphans[0].End != 1 {
					t.Fatalf("the broker keeps %+v, want the copy with one record", orphans)
				}
				f.stop("a")
			}
		})
	}
}
