package replication

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/tests/sim"
)

func TestLaterReplicaFormatIsNotReplaced(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		m := w.Machines[2]
		path := cluster.LaneDir("lanes", 0) + "/END"
		start := w.PlannedStop(m)
		original := slices.Clone(m.Disk.ReadFile(path))
		later := slices.Clone(original)
		later[56] |= 64 // an unknown flag
		binary.LittleEndian.PutUint32(later[4:], crc32.Checksum(later[8:], crc32.MakeTable(crc32.Castagnoli)))
		m.Disk.WriteFile(path, later)
		start()
		sim.Sleep(time.Minute)
		start = w.Kill(m)
		if !slices.Equal(m.Disk.ReadFile(path), later) {
			w.Must(errors.New("the replica's files were changed"))
		}
		m.Disk.WriteFile(path, original)
		start()
		w.AwaitStable()
	})
}
