package replication

import (
	"errors"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/tests/sim"
	"felix/wal"
)

// storeUnreadableProducers stores a snapshot of idempotent producers that cannot be parsed, on a
// stopped standalone machine.
func storeUnreadableProducers(w *sim.World, m *sim.Machine, lane, shard uint64, snapshot []byte) {
	const producersSlot = 1
	options := wal.Options{Lane: lane, FS: m.Disk, Now: time.Now, SegmentBytes: 256 << 10}
	log, _, err := wal.Open(cluster.LaneDir("lanes", lane), options)
	w.Must(err)
	batch := wal.Batch{Kind: wal.KindSnapshotSlot, Slot: producersSlot, Shard: shard, Records: snapshot}
	_, err = log.Append(&batch, wal.OnCommit, 0)
	w.Must(errors.Join(err, log.Close()))
}

func TestMemberLogsOnceWhyShardCannotBeLoaded(t *testing.T) {
	const knownVersion, unknownVersion = 1, 0xff
	checkLoadErrorIsLoggedOnce(t, []byte{knownVersion, 0xff}, "the state of idempotent producers may be incomplete")
	checkLoadErrorIsLoggedOnce(t, []byte{unknownVersion}, "idempotent producers are unavailable")
}

func checkLoadErrorIsLoggedOnce(t *testing.T, snapshot []byte, reason string) {
	sim.Run(t, *sim.FirstSeed, func(w *sim.World, _ *sim.History) {
		m := w.Machines[0]
		shard := m.Process.Catalog.Lanes.ShardsIn(0)[0]
		w.KillTogether(m)
		storeUnreadableProducers(w, m, 0, shard.ID(), snapshot)
		w.Boot(m)
		w.Bootstrap(m)
		w.Join(w.NewMachine("b"))
		sim.Sleep(10 * time.Second)
		var count int
		w.Locked(func() { count = strings.Count(w.Log.String(), reason) })
		if count != 1 {
			w.T.Errorf("the reason was logged %d times, want 1", count)
		}
	})
}
