package broker

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/memnet"
)

// stopUploadsOf makes the uploads of one lane fail. The simulation of package cluster covers lanes without a leader.
func (f restoreFixture) stopUploadsOf(lane uint64) (resume func()) {
	laneKeys := fmt.Sprintf("/lanes/%020d/", lane)
	return f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: laneKeys, Effect: storetest.Fail})
}

// countRecords returns the number of records in each shard of a stream of broker a.
func (f restoreFixture) countRecords(c *client.Client, stream string) (counts []int) {
	f.t.Helper()
	for _, s := range f.findStream(f.brokers["a"], stream).Shards() {
		page, err := c.ReadPage(f.ctx, stream, s.Index(), 0, client.ReadOptions{})
		f.must(err)
		counts = append(counts, len(page.Records))
	}
	return counts
}

func TestIncompletePointIsRestoredOnlyOnRequest(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.config("a").Cores = 2
		f.addNodes("a")
		b, c, url := f.brokers["a"], f.dial("a"), f.store.URL()
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		f.must(c.CreateStream(f.ctx, "moved", client.StreamOptions{Shards: 1}))
		f.must(errorOf(c.Publish(f.ctx, "moved", nil)))
		f.must(f.transactOnEveryShard(c))
		moved := f.findStream(b, "moved")
		older := 1 - moved.Shards()[0].LaneID()
		// The complete point has an unfinished copy of the shard in that lane.
		unfinished := mover.NewCopy(moved.Shards()[0], shard.FindLane(b.cores.hosts, older), 1)
		f.must(errorOf(unfinished.CatchUp(f.ctx, func(int) error { return nil })))
		complete := f.takePoint()

		resume := f.stopUploadsOf(older)
		f.must(errorOf(c.Publish(f.ctx, "moved", nil)))
		f.must(movetest.Complete(f.ctx, b.catalog, catalog.MoveRequest{Stream: moved, ToLane: older}))
		f.must(f.transactOnEveryShard(c))
		f.abandonTransaction("a", "ledger")
		f.publishRange(c, 0, 1)
		memnet.Advance(70 * time.Second)
		f.wantError(errorOf(b.objects.archiver.BackUp(f.ctx, false)), "incomplete restore point")
		f.awaitLog("code=backup-stale")

		points, err := ListRestorePoints(f.ctx, url)
		f.must(err)
		newest := points[len(points)-1]
		for _, want := range []string{
			fmt.Sprintf("Lane %d has only the writes before %s", older, complete.Format(time.RFC3339Nano)),
			"default/ledger",
			"created in lane", "of stream default/default/orders",
			"data: shard 0 of stream default/default/moved", "transaction",
		} {
			if !newest.Incomplete || !strings.Contains(newest.Details, want) {
				t.Errorf("%q is missing in %+v", want, newest)
			}
		}

		g, result := f.restore(url)
		if result.Incomplete || !result.CreatedAt.Equal(complete) ||
			!strings.Contains(fmt.Sprint(result.Notes), "--incomplete") {
			t.Errorf("the default restore has the result %+v", result)
		}
		g.wantLedgerEntries(g.dial("a"), 1)
		g.stop("a")

		g, result = f.restore(url, WithIncomplete())
		if !result.Incomplete || !strings.Contains(strings.Join(result.Notes, "\n"), newest.Details) {
			t.Errorf("the incomplete restore has the result %+v", result)
		}
		restored := g.dial("a")
		g.must(g.transactOnEveryShard(restored))
		g.must(errorOf(restored.Publish(g.ctx, "moved", nil)))
		memnet.Advance(10 * time.Second) // The abandoned transaction is aborted.
		for stream, want := range map[string][2]int{"ledger": {2, 3}, "orders": {0, 1}, "moved": {1, 0}} {
			counts := g.countRecords(restored, stream)
			// The lanes are those of the original broker, because the restored broker merges its lanes.
			for i, s := range f.findStream(b, stream).Shards() {
				if isOlder := s.LaneID() == older; isOlder && counts[i] != want[0] || !isOlder && counts[i] != want[1] {
					t.Errorf("%s has %d records, want %d in lane %d and %d elsewhere",
						s.Log().Name(), counts[i], want[0], older, want[1])
				}
			}
		}

		resume()
		f.takePoint()
		if result, err := Restore(t.Context(), url, "", WithIncomplete()); err != nil || result.Incomplete {
			t.Errorf("after the lane has caught up, got %+v and the error %v", result, err)
		}
	})
}

func TestIncompletePointsBeforeTheFirstCompletePoint(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.config("a").Cores = 2
		f.stopUploadsOf(1)
		f.addNodes("a")
		f.publishRange(f.dial("a"), 0, 1)
		memnet.Advance(30 * time.Second)
		f.wantError(errorOf(Restore(f.ctx, f.store.URL(), "")), "--incomplete")
		g, result := f.restore(f.store.URL(), WithIncomplete())
		if !strings.Contains(result.Notes[0], "Lane 1 has no backup yet") {
			t.Errorf("the notes are %q", result.Notes)
		}
		counts := g.countRecords(g.dial("a"), "orders")
		for i, s := range f.findStream(f.brokers["a"], "orders").Shards() {
			if counts[i] != 1-int(s.LaneID()) {
				t.Errorf("%s in lane %d has %d records", s.Log().Name(), s.LaneID(), counts[i])
			}
		}
	})
}
