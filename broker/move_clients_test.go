package broker

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/unstable"
	"felix/client"
	"felix/core/pace"
	"felix/netio/memnet"
)

func newTwoCoreBroker(t *testing.T) *testCluster {
	f := newTestCluster(t)
	f.config("a").Cores = 2
	f.addNodes("a")
	return f
}

func TestCallsAndWatchesFollowMoves(t *testing.T) {
	t.Parallel()
	f := newTwoCoreBroker(t)
	b, c := f.brokers["a"], f.dial("a")
	f.must(c.CreateStream(f.ctx, "calls", client.StreamOptions{}))
	cache := model.StreamConfig{Tenant: "default", Namespace: "default", Name: "keys", Kind: model.KindCache, Durable: true}
	f.must(b.catalog.CreateStreamWithParents(f.ctx, cache))

	ctx, cancel := context.WithCancel(f.ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	responder := f.dial("a")
	running.Go(func() {
		err := responder.Serve(ctx, "calls", func(_ context.Context, request client.Envelope) (client.Envelope, error) {
			return request, nil
		})
		if ctx.Err() == nil {
			t.Errorf("the responder has stopped: %v", err)
		}
	})
	f.await("the responder has registered", func() bool {
		return errorOf(c.Request(ctx, "calls", client.Envelope{})) == nil
	})
	running.Go(func() {
		for ctx.Err() == nil {
			if _, err := c.Request(ctx, "calls", client.Envelope{}); err != nil && ctx.Err() == nil {
				t.Errorf("call during a move: %v", err)
				return
			}
		}
	})
	nextChange, stop := iter.Pull2(c.Cache("keys").Watch(ctx, client.WatchOptions{Prefix: "key", Retained: true}))
	defer stop()
	for round := range 4 {
		f.must(c.Cache("keys").Put(ctx, fmt.Sprint("key", round), []byte{byte(round)}, 0))
		for isSeen := false; !isSeen; {
			change, err, _ := nextChange()
			f.must(err)
			isSeen = bytes.Equal(change.Value, []byte{byte(round)})
		}
		f.moveToNextLane(b, "keys", 2)
		f.moveToNextLane(b, "calls", 2)
		f.must(errorOf(c.Request(ctx, "calls", client.Envelope{})))
	}
}

func TestMoveToBrokerMovesOnlyThatShard(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testMoveToBrokerMovesOnlyThatShard)
}

func testMoveToBrokerMovesOnlyThatShard(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.must(f.dial("a").CreateStream(f.ctx, "wide", client.StreamOptions{Shards: 6}))
	assignments := func() []api.Assignment {
		var list api.List[api.Assignment]
		f.must(f.call("a", "", http.MethodGet, "/v1/shard-assignments", nil, &list))
		return list.Items
	}
	before := assignments()
	request := api.MoveRequest{TenantID: "default", Namespace: "default", Stream: "wide", Destination: "b"}
	if before[0].Leader == "b" {
		request.Destination = "c"
	}
	var result api.MoveResult
	f.must(f.call("a", "", http.MethodPost, "/v1/shard-moves", request, &result))
	f.await("the shard has moved", func() bool { return assignments()[0].Leader == request.Destination })
	for i, after := range assignments()[1:] {
		if *after.Lane != *before[i+1].Lane || after.Leader != before[i+1].Leader {
			t.Errorf("shard %d has changed from %+v to %+v", i+1, before[i+1], after)
		}
	}
}

func TestMoveRequestsOutlastChangesOfLanesAndLeaders(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testMoveRequestsOutlastChangesOfLanesAndLeaders)
}

func testMoveRequestsOutlastChangesOfLanesAndLeaders(t *testing.T) {
	link := memnet.NewLink(t, memnet.Shape{})
	names := []string{"a", "b", "c"}
	f := newTestCluster(t, names...)
	slowLink := memnet.NewLink(t, memnet.Shape{}, f.brokers["c"].membership.PeerAddr())
	f.must(f.dial("a").CreateStream(f.ctx, "orders", client.StreamOptions{}))
	link.Set(memnet.Shape{Delay: time.Millisecond})
	// Broker c learns of each change after the others, but is not slow enough to count as degraded.
	slowLink.Set(memnet.Shape{Delay: 5 * time.Millisecond})

	changing, stop := context.WithCancel(f.ctx)
	var operators sync.WaitGroup
	defer operators.Wait()
	defer stop()
	for i, name := range slices.Repeat(names, 4) {
		request := api.MoveRequest{TenantID: "default", Namespace: "default", Stream: "orders", DryRun: true}
		request.Lane = new(uint64(i % 2))
		operators.Go(func() {
			for pace.Sleep(changing, time.Duration(i+1)*time.Millisecond) {
				err := f.call(name, "", http.MethodPost, "/v1/shard-moves", request, new(api.MoveResult))
				if err != nil && !strings.Contains(err.Error(), "it is already moving") {
					t.Errorf("broker %s: %v", name, err)
				}
			}
		})
	}
	for _, name := range names {
		f.moveLeadersTo(name)
		for range 4 {
			f.moveToNextLane(f.brokers["a"], "orders", 3)
			pace.Sleep(f.ctx, 50*time.Millisecond)
		}
	}
}

// The shard moves from the lane that the backup reads last to the lane that it has already read.
func TestBackupIncludesShardThatMovesMeanwhile(t *testing.T) {
	t.Parallel()
	f := newTwoCoreBroker(t)
	b, c := f.brokers["a"], f.dial("a")
	f.must(c.CreateStream(f.ctx, "numbers", client.StreamOptions{}))
	for range 3 {
		f.must(errorOf(c.Publish(f.ctx, "numbers", []byte("record"))))
	}
	if f.findStream(b, "numbers").Shards()[0].LaneID() == 0 {
		f.moveToNextLane(b, "numbers", 2)
	}
	var sent bytes.Buffer
	f.must(b.Backup(f.ctx, writerFunc(func(data []byte) (int, error) {
		if sent.Len() == 0 {
			f.moveToNextLane(b, "numbers", 2)
		}
		return sent.Write(data)
	})))
	dir := t.TempDir()
	f.must(errorOf(SaveBackup(dir, &sent)))
	f.must(errorOf(Restore(f.ctx, dir, f.config("restored").DataDir)))
	f.must(f.start("restored"))
	ack, err := f.dial("restored").Publish(f.ctx, "numbers", []byte("record"))
	if f.must(err); f.recordsBefore("numbers", ack) != 3 {
		t.Errorf("the restored stream continues after %d records, want 3", f.recordsBefore("numbers", ack))
	}
}

func TestRebuildPrefersTheCurrentCopyOfMovedShard(t *testing.T) {
	t.Parallel()
	f := newTwoCoreBroker(t)
	b, c := f.brokers["a"], f.dial("a")
	f.must(c.CreateStream(f.ctx, "numbers", client.StreamOptions{}))
	keepObsoleteCopies(b)
	for range 2 {
		f.moveToNextLane(b, "numbers", 2)
		f.must(errorOf(c.Publish(f.ctx, "numbers", []byte("record"))))
	}
	f.stop("a")
	dataDir := f.config("a").DataDir
	f.must(os.Remove(filepath.Join(dataDir, "meta", datadir.JournalFile)))
	result, err := unstable.RebuildCatalog(dataDir, false, time.Now)
	f.must(err)
	if len(result.Streams) != 1 || result.Streams[0].RecordCount != 2 {
		t.Errorf("rebuilt %+v, want one stream with 2 records", result)
	}
	f.restart("a")
	ack, err := f.dial("a").Publish(f.ctx, "numbers", []byte("record"))
	if f.must(err); ack.Offset != 2 {
		t.Errorf("the stream continues at offset %d, want 2", ack.Offset)
	}
}
