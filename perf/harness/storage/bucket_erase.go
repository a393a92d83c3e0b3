package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/stores"
)

// maxLostTime is the target for the writes that the loss of all disks takes with it.
const maxLostTime = 15 * time.Second

// A timedWriter repeats a write, and records the time of each acknowledgement.
type timedWriter struct {
	name    string
	write   func(ctx context.Context, number client.Offset) error
	count   func(restored *node) int64 // verifies the restored writes, and returns their number
	ackedAt []time.Time
}

func (w *timedWriter) run(ctx context.Context) error {
	for pace.Sleep(ctx, 10*time.Millisecond) {
		if err := w.write(ctx, client.Offset(len(w.ackedAt))); err != nil && ctx.Err() == nil {
			return fmt.Errorf("%s: %w", w.name, err)
		} else if err == nil {
			w.ackedAt = append(w.ackedAt, time.Now())
		}
	}
	return nil
}

// eraseAllDisks returns a scenario that kills a loaded cluster just before a round of its backup, and restores it.
func eraseAllDisks(kind stores.Kind) func(*run) {
	return func(r *run) {
		store := r.startObjectStore(kind)
		nodes := r.startClusterWith(store)
		n := nodes[0]
		history := n.createTieredStream("history", 1, 70_000, miB)
		writers := []*timedWriter{n.newRecordWriter(history), n.newTransactionWriter(), n.newCounterWriter()}
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		var running errgroup.Group
		for _, w := range writers {
			running.Go(func() error { return w.run(ctx) })
		}
		r.Sleep(16 * time.Second)
		n.awaitTiered(history, 0.5)
		n.cli("bucket", "check")
		backup := n.bucketStatus().Backup
		r.Sleep(time.Until(backup.Time.Add(time.Duration(backup.Interval) * time.Second)))
		cancel()
		erasedAt := time.Now()
		for _, member := range nodes {
			r.Must(member.Node.Node.Stop(syscall.SIGKILL))
		}
		for _, member := range nodes {
			r.Must(os.RemoveAll(member.Config.DataDir))
		}
		r.Must(running.Wait())

		store.FetchedTieredBytes.Store(0)
		restored, result := r.restoreFrom(store)
		if fetched := store.FetchedTieredBytes.Load(); fetched > miB {
			r.Errorf("the restore downloaded %s of tiered records", formatBytes(fetched))
		}
		var lost time.Duration
		for _, w := range writers {
			count := int(w.count(restored))
			r.Logf("%s: %d acknowledged, %d restored", w.name, len(w.ackedAt), count)
			if count < len(w.ackedAt) {
				lost = max(lost, erasedAt.Sub(w.ackedAt[count]))
			}
		}
		reported := erasedAt.Sub(result.CreatedAt)
		r.report(fmt.Sprintf("All disks of three loaded brokers are erased, with %s", store.Kind),
			fmt.Sprintf("%.2f s of writes lost; the restore reports %.2f s", lost.Seconds(), reported.Seconds()),
			"at most 15 s, and at most the reported time", lost <= reported && reported <= maxLostTime)
	}
}

func (n *node) newRecordWriter(s *stream) *timedWriter {
	write := func(ctx context.Context, number client.Offset) error {
		_, err := n.client.Publish(ctx, s.name, s.appendPayload(nil, 0, number))
		return err
	}
	count := func(restored *node) int64 {
		s.ends[0] = client.Offset(restored.storedRecords(s))
		restored.verify(s)
		return int64(s.ends[0])
	}
	return &timedWriter{name: "tiered records", write: write, count: count}
}

// newTransactionWriter writes each number to all shards of a stream, which are in different lanes.
func (n *node) newTransactionWriter() *timedWriter {
	const name, shards = "transfers", 3
	n.Must(n.client.CreateStream(n.Context(), name, client.StreamOptions{Shards: shards}))
	write := func(ctx context.Context, number client.Offset) error {
		return n.client.Transact(ctx, func(tx *client.Tx) (err error) {
			for shard := range uint32(shards) {
				err = errors.Join(err, tx.Publish(name, fmt.Append(nil, number), client.ToShard(shard)))
			}
			return err
		})
	}
	count := func(restored *node) int64 {
		sub, err := restored.client.Subscribe(n.Context(), name, client.FromEarliest(), client.UntilEnd())
		n.Must(err)
		defer sub.Close()
		counts := make([]int64, shards)
		for m, err := range sub.All(n.Context()) {
			n.Must(err)
			if string(m.Data) != fmt.Sprint(counts[m.Shard]) {
				n.Fatalf("shard %d has transaction %s in the place of %d", m.Shard, m.Data, counts[m.Shard])
			}
			counts[m.Shard]++
		}
		if slices.Min(counts) != slices.Max(counts) {
			n.Fatalf("a transaction was restored in part: the shards have %v records", counts)
		}
		return counts[0]
	}
	return &timedWriter{name: "transactions", write: write, count: count}
}

func (n *node) newCounterWriter() *timedWriter {
	const name, key = "totals", "orders"
	n.cli("cache", "create", name)
	write := func(ctx context.Context, _ client.Offset) error {
		_, err := n.client.Cache(name).Add(ctx, key, 1, 0)
		return err
	}
	count := func(restored *node) int64 {
		sum, _, err := restored.client.Cache(name).Counter(n.Context(), key)
		n.Must(err)
		return sum
	}
	return &timedWriter{name: "additions to a counter", write: write, count: count}
}
