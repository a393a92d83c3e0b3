package cluster_test

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
)

// A tieredMove is a move of a tiered shard whose records are all uploaded, and all still on the disks.
type tieredMove struct {
	*tieredLog
	moveRoles
}

// tieredMoveRecords takes the mover about a second.
const tieredMoveRecords = 240

func (w *world) planTieredMove(b *history) tieredMove {
	w.store.localMaxAge = 24 * time.Hour
	m := tieredMove{tieredLog: b.newTieredLog(trimmedStream, model.Retention{})}
	source, followers := m.awaitLeader()
	for i := range tieredMoveRecords {
		w.expectPublish(source, m.name, singleRecord(fmt.Sprintf("%-16000s", fmt.Sprintf("<%d>", i))), model.Appended)
	}
	s := source.process.shard(m.name, 0)
	w.eventually("the records are uploaded", func() bool { return s.Log().HistoryBounds().End == tieredMoveRecords })
	sleep(time.Second)
	to, destination := w.otherLane(m.name)
	m.moveRoles = moveRoles{source, followers[0], s.LaneID(), to, m.id}
	if m.survivor == destination {
		m.survivor = followers[1]
	}
	return m
}

// run moves the shard. The survivor stops receiving the entries of the destination after the given time.
func (m tieredMove) run(cutAfter time.Duration) {
	w := m.w
	time.AfterFunc(cutAfter, func() { w.dropRaft(m.to, m.survivor) })
	w.startMove(m.source, m.name, m.to)
	w.expectMoveEnd(m.source, "")
	sleep(time.Second)
}

func TestRecoveryDuringMoveSkipsOnlyLocalCopiesWithIntactObjects(t *testing.T) {
	cuts := map[string]func(m tieredMove){
		"part of the copy, and no source": func(m tieredMove) {
			m.run(500 * time.Millisecond)
			m.w.kill(m.survivor)
			deleteLaneFiles(m.survivor, m.from)
		},
		"none of the copy, and a source with a gap": func(m tieredMove) {
			m.run(0)
			m.w.kill(m.survivor)
			m.survivor.flipText(m.from, []byte("<100>"))
		},
	}
	faults := map[string]func(w *world, m tieredMove, key string){
		"intact":  nil,
		"missing": func(w *world, _ tieredMove, key string) { w.must(w.store.Delete(w.t.Context(), key)) },
		"corrupt": func(w *world, _ tieredMove, key string) { w.store.CorruptObject(key) },
		"missing, and an outage": func(w *world, m tieredMove, key string) {
			w.must(w.store.Delete(w.t.Context(), key))
			time.AfterFunc(2*time.Second, func() {
				time.AfterFunc(time.Minute,
					m.survivor.process.storeView.Inject(storetest.Fault{Effect: storetest.Fail}))
			})
		},
	}
	for cutName, cut := range cuts {
		for faultName, fault := range faults {
			if testing.Short() && faultName != "corrupt" {
				continue
			}
			t.Run(cutName+"/"+faultName, func(t *testing.T) {
				runScenario(t, 3, func(w *world, b *history) {
					m := w.planTieredMove(b)
					first := m.neededKeys()[0]
					cut(m)
					if fault != nil {
						fault(w, m, first)
					}
					w.recoverStreamAlone(m.survivor, m.name)
					if start := m.survivor.process.shard(m.name, 0).Log().HistoryBounds().LiveStart; start == 0 {
						w.t.Fatal("the recovery has skipped no local copy")
					}
					w.awaitMovesAtRest()
					if fault != nil {
						w.expectKept(m.survivor, m.stream, 1)
					} else if dirs := m.survivor.keptDirs(); len(dirs) > 0 {
						w.t.Errorf("%v were kept, although the objects are intact", dirs)
					}
				}, withObjectStore(time.Minute))
			})
		}
	}
}
