package cluster_test

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/cluster"
)

func TestLaterReplicaFormatIsNotReplaced(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		m := w.machines[2]
		path := cluster.LaneDir("lanes", 0) + "/END"
		start := w.plannedStop(m)
		original := slices.Clone(m.disk.ReadFile(path))
		later := slices.Clone(original)
		later[56] |= 64 // an unknown flag
		binary.LittleEndian.PutUint32(later[4:], crc32.Checksum(later[8:], crc32.MakeTable(crc32.Castagnoli)))
		m.disk.WriteFile(path, later)
		start()
		sleep(time.Minute)
		start = w.kill(m)
		if !slices.Equal(m.disk.ReadFile(path), later) {
			w.must(errors.New("the replica's files were changed"))
		}
		m.disk.WriteFile(path, original)
		start()
		w.awaitStable()
	})
}
