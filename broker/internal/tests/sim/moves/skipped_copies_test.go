package moves

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/tests/sim"
)

// A tieredMove is a move of a tiered shard whose records are all uploaded, and all still on the disks.
type tieredMove struct {
	w    *sim.World
	name string
	moveRoles
}

// tieredMoveRecords takes the mover about a second.
const tieredMoveRecords = 240

func planTieredMove(w *sim.World) tieredMove {
	w.Store.LocalMaxAge = 24 * time.Hour
	m := tieredMove{w: w, name: "trimmed"}
	id := sim.CreateTiered(w, m.name, model.Retention{})
	source, followers := w.AwaitLeader(m.name)
	for i := range tieredMoveRecords {
		w.ExpectPublish(source, m.name, sim.SingleRecord(fmt.Sprintf("%-16000s", fmt.Sprintf("<%d>", i))),
			model.Appended)
	}
	s := source.Process.Shard(m.name, 0)
	w.Eventually("the records are uploaded", func() bool { return s.Log().HistoryBounds().End == tieredMoveRecords })
	sim.Sleep(time.Second)
	to, destination := w.OtherLane(m.name)
	m.moveRoles = moveRoles{source, followers[0], s.LaneID(), to, id}
	if m.survivor == destination {
		m.survivor = followers[1]
	}
	return m
}

// run moves the shard. The survivor stops receiving the entries of the destination after the given time.
func (m tieredMove) run(cutAfter time.Duration) {
	w := m.w
	time.AfterFunc(cutAfter, func() { w.DropRaft(m.to, m.survivor) })
	w.StartMove(m.source, m.name, m.to)
	w.ExpectMoveEnd(m.source, "")
	sim.Sleep(time.Second)
}

func TestRecoveryDuringMoveSkipsOnlyLocalCopiesWithIntactObjects(t *testing.T) {
	cuts := map[string]func(m tieredMove){
		"part of the copy, and no source": func(m tieredMove) {
			m.run(500 * time.Millisecond)
			m.w.Kill(m.survivor)
			sim.DeleteLaneFiles(m.survivor, m.from)
		},
		"none of the copy, and a source with a gap": func(m tieredMove) {
			m.run(0)
			m.w.Kill(m.survivor)
			m.survivor.FlipText(m.from, []byte("<100>"))
		},
	}
	faults := map[string]func(w *sim.World, m tieredMove, key string){
		"intact":  nil,
		"missing": func(w *sim.World, _ tieredMove, key string) { w.Must(w.Store.Delete(w.T.Context(), key)) },
		"corrupt": func(w *sim.World, _ tieredMove, key string) { w.Store.CorruptObject(key) },
		"missing, and an outage": func(w *sim.World, m tieredMove, key string) {
			w.Must(w.Store.Delete(w.T.Context(), key))
			time.AfterFunc(2*time.Second, func() {
				time.AfterFunc(time.Minute,
					m.survivor.Process.StoreView.Inject(storetest.Fault{Effect: storetest.Fail}))
			})
		},
	}
	for cutName, cut := range cuts {
		for faultName, fault := range faults {
			if testing.Short() && faultName != "corrupt" {
				continue
			}
			t.Run(cutName+"/"+faultName, func(t *testing.T) {
				sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
					m := planTieredMove(w)
					first := sim.NeededKeys(w, m.name)[0]
					cut(m)
					if fault != nil {
						fault(w, m, first)
					}
					sim.RecoverStreamAlone(w, m.survivor, m.name)
					if start := m.survivor.Process.Shard(m.name, 0).Log().HistoryBounds().LiveStart; start == 0 {
						w.T.Fatal("the recovery has skipped no local copy")
					}
					w.AwaitMovesAtRest()
					if fault != nil {
						expectKept(w, m.survivor, m.stream, 1)
					} else if dirs := keptDirs(m.survivor); len(dirs) > 0 {
						w.T.Errorf("%v were kept, although the objects are intact", dirs)
					}
				}, sim.WithObjectStore(time.Minute))
			})
		}
	}
}
