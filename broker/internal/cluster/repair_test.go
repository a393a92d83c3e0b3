package cluster_test

import (
	"bytes"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
)

func TestNewReplicaReadsTheLogOnce(t *testing.T) {
	runScenario(t, 1, func(w *world, _ *history) {
		const shards, rounds, recordBytes = 1024, 2, 2 << 10
		w.create("wide", shards)
		source := w.machines[0]
		for range rounds {
			var outcomes []<-chan model.Outcome
			for i := range shards {
				outcome, _ := source.process.shard("wide", i).AppendOffCore(singleRecord(strings.Repeat("x", recordBytes)))
				outcomes = append(outcomes, outcome)
			}
			for _, outcome := range outcomes {
				if got := <-outcome; got != model.Appended {
					t.Fatalf("a publish ends with %v", got)
				}
			}
		}
		before := source.readBytes.Load()
		joiner := w.newMachine("b")
		w.join(joiner)
		w.awaitStable()
		for i := range shards {
			if _, payloads, _ := joiner.process.contents(joiner.process.shard("wide", i)); len(payloads) != rounds {
				t.Fatalf("the new replica has %d records of shard %d", len(payloads), i)
			}
		}
		const dataBytes = shards * rounds * recordBytes
		if read := source.readBytes.Load() - before; read < dataBytes/2 || read > dataBytes*3/2 {
			t.Errorf("the source read %d bytes for %d bytes of data", read, dataBytes)
		}
	})
}

// Without its group header and the index file, a batch is known only from the footer of its segment.
func TestDefragRepairsBatchBehindCorruptGroupHeader(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		const marker = "the unread record"
		w.create("other", 1)
		leader, followers, _ := w.roles("other")
		w.expectPublish(leader, "other", singleRecord("trimmed"), model.Appended)
		w.expectPublish(leader, "other", singleRecord(marker), model.Appended)
		for range 40 {
			w.expectPublish(leader, "other", singleRecord(strings.Repeat(".", 16<<10)), model.Appended)
		}
		sleep(time.Second)
		disk, segment := followers[0].disk, ""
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
		w.must(leader.process.shard("other", 0).TrimOffCore(leader.process.ctx, 1, shard.AnyTime))
		sleep(2 * simPurgeAfter)
		if segment == "" || slices.Contains(disk.FileNames(), segment) {
			w.t.Errorf("the corrupt segment %q was not freed", segment)
		}
		hasRecord := func(name string) bool { return bytes.Contains(disk.ReadFile(name), []byte(marker)) }
		if !slices.ContainsFunc(disk.FileNames(), hasRecord) {
			w.t.Error("the follower has dropped the record instead of repairing it")
		}
	})
}
