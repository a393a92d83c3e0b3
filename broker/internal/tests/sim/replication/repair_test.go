package replication

import (
	"bytes"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
)

func TestNewReplicaReadsTheLogOnce(t *testing.T) {
	sim.RunOnCluster(t, 1, func(w *sim.World, _ *sim.History) {
		const shards, rounds, recordBytes = 1024, 2, 2 << 10
		w.Create("wide", shards)
		source := w.Machines[0]
		for range rounds {
			var outcomes []<-chan model.Outcome
			for i := range shards {
				a := sim.SingleRecord(strings.Repeat("x", recordBytes))
				outcome, _ := source.Process.Shard("wide", i).AppendOffCore(a)
				outcomes = append(outcomes, outcome)
			}
			for _, outcome := range outcomes {
				if got := <-outcome; got != model.Appended {
					t.Fatalf("a publish ends with %v", got)
				}
			}
		}
		before := source.ReadBytes.Load()
		joiner := w.NewMachine("b")
		w.Join(joiner)
		w.AwaitStable()
		for i := range shards {
			if _, payloads, _ := joiner.Process.Contents(joiner.Process.Shard("wide", i)); len(payloads) != rounds {
				t.Fatalf("the new replica has %d records of shard %d", len(payloads), i)
			}
		}
		const dataBytes = shards * rounds * recordBytes
		if read := source.ReadBytes.Load() - before; read < dataBytes/2 || read > dataBytes*3/2 {
			t.Errorf("the source read %d bytes for %d bytes of data", read, dataBytes)
		}
	})
}

// Without its group header and the index file, a batch is known only from the footer of its segment.
func TestDefragRepairsBatchBehindCorruptGroupHeader(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		const marker = "the unread record"
		w.Create("other", 1)
		leader, followers, _ := w.Roles("other")
		w.ExpectPublish(leader, "other", sim.SingleRecord("trimmed"), model.Appended)
		w.ExpectPublish(leader, "other", sim.SingleRecord(marker), model.Appended)
		for range 40 {
			w.ExpectPublish(leader, "other", sim.SingleRecord(strings.Repeat(".", 16<<10)), model.Appended)
		}
		sim.Sleep(time.Second)
		disk, segment := followers[0].Disk, ""
		for _, name := range disk.FileNames() {
			content := disk.ReadFile(name)
			if at := bytes.Index(content, []byte(marker)); at >= 0 {
				segment = name
				disk.FlipBit(name, int64(at/4096*4096), 3)
			}
			if path.Ext(name) == ".index" {
				for at := 0; at < len(content); at += 64 {
					disk.FlipBit(name, int64(at), 3)
				}
			}
		}
		w.Must(leader.Process.Shard("other", 0).TrimOffCore(leader.Process.Ctx, 1, shard.AnyTime))
		sim.Sleep(2 * sim.PurgeAfter)
		if segment == "" || slices.Contains(disk.FileNames(), segment) {
			w.T.Errorf("the corrupt segment %q was not freed", segment)
		}
		hasRecord := func(name string) bool { return bytes.Contains(disk.ReadFile(name), []byte(marker)) }
		if !slices.ContainsFunc(disk.FileNames(), hasRecord) {
			w.T.Error("the follower has dropped the record instead of repairing it")
		}
	})
}
