package cluster_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/cluster"
	"felix/wal"
)

// storeUnreadableProducers stores a snapshot of idempotent producers that cannot be parsed, on a
// stopped standalone machine.
func (w *world) storeUnreadableProducers(m *machine, lane, shard uint64, snapshot []byte) {
	const producersSlot = 1
	options := wal.Options{Lane: lane, FS: m.disk, Now: time.Now, SegmentBytes: 256 << 10}
	log, _, err := wal.Open(cluster.LaneDir("lanes", lane), options)
	w.must(err)
	batch := wal.Batch{Kind: wal.KindSnapshotSlot, Slot: producersSlot, Shard: shard, Records: snapshot}
	_, err = log.Append(&batch, wal.OnCommit, 0)
	w.must(errors.Join(err, log.Close()))
}

func TestMemberLogsOnceWhyShardCannotBeLoaded(t *testing.T) {
	const knownVersion, unknownVersion = 1, 0xff
	checkLoadErrorIsLoggedOnce(t, []byte{knownVersion, 0xff}, "the state of idempotent producers may be incomplete")
	checkLoadErrorIsLoggedOnce(t, []byte{unknownVersion}, "idempotent producers are unavailable")
}

func checkLoadErrorIsLoggedOnce(t *testing.T, snapshot []byte, reason string) {
	simulate(t, *firstSeed, func(w *world, _ *history) {
		m := w.machines[0]
		shard := m.process.catalog.Lanes.ShardsIn(0)[0]
		w.killTogether(m)
		w.storeUnreadableProducers(m, 0, shard.ID(), snapshot)
		w.boot(m)
		w.bootstrap(m)
		w.join(w.newMachine("b"))
		sleep(10 * time.Second)
		var count int
		w.locked(func() { count = strings.Count(w.log.String(), reason) })
		if count != 1 {
			w.t.Errorf("the reason was logged %d times, want 1", count)
		}
	})
}
