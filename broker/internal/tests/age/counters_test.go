package age

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"testing"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/unstable"
	"felix/core/compat"
	"felix/netio/memnet"
	"felix/wal"
)

func TestRaftTermsCrossPowersOfTwo(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.formCluster()
		f.createTieredStream("orders")
		w := newWorkload(f, "orders")
		for _, limit := range []wal.Term{1 << 16, 1 << 31, 1 << 32} {
			f.restartAtTerm(limit - 3)
			for range 3 {
				w.runRound()
				f.moveLeader("orders")
			}
			w.runRound()
			for _, lane := range f.brokers[0].ClusterReport().Lanes {
				if wal.Term(lane.Term) < limit-3 {
					t.Errorf("a lane has not reached the term %d: %+v", limit-3, lane)
				}
			}
		}
		w.leapTo(2 * day)
		w.checkAcknowledged()
	})
}

// restartAtTerm restarts the last broker with a term in all its lanes, which the other brokers then adopt.
func (f *fixture) restartAtTerm(term wal.Term) {
	root := filepath.Join(f.brokers[2].DataDir(), "lanes")
	f.must(f.brokers[2].Close())
	f.brokers = f.brokers[:2]
	for _, lane := range f.brokers[0].ClusterReport().Lanes {
		path := datadir.LanePath(root, lane.ID)
		if lane.Name == "catalog" {
			path = filepath.Join(root, lane.Name)
		}
		log, _, err := wal.Open(path, wal.Options{Lane: lane.ID, Now: f.now, SegmentBytes: 1 << 20})
		f.must(err)
		f.must(log.Store(&wal.RaftWrite{Term: term}))
		f.must(log.Close())
	}
	f.addBroker()
}

func TestStreamsWorkAfterTheWarningAboutTheLastStreamID(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for _, limit := range []uint64{model.MaxWideStreamID, model.MaxStreamID} {
			f.restartAtRevision(limit / 2)
			f.awaitProblem(health.NearLimit)
			f.restartAtRevision(limit - 200)
			f.awaitProblem(health.NearLimit, health.SeveritySoon)
		}
		f.formCluster()
		f.createTieredStream("orders")
		w := newWorkload(f, "orders")
		w.runRound()
		for i := 0; f.brokers[0].ClusterReport().Revision <= model.MaxStreamID+1; i++ {
			f.grantAdmin(fmt.Sprint("cert:", i))
		}
		f.moveLeader("orders")
		w.runRound()
		w.leapTo(2 * day)
		w.checkAcknowledged()
		f.awaitProblem(health.NearLimit, health.SeverityActNow)
	})
}

// restartAtRevision restarts a standalone broker, whose catalog then has the revision.
func (f *fixture) restartAtRevision(revision uint64) {
	b := f.brokers[0]
	var snapshot map[string]json.RawMessage
	f.must(json.Unmarshal(unstable.Catalog(b).Snapshot(), &snapshot))
	snapshot["revision"] = fmt.Append(nil, revision)
	entry, err := json.Marshal(snapshot)
	f.must(err)
	f.must(b.Close())
	f.brokers = nil
	dir, err := datadir.Open(b.DataDir(), compat.Supported())
	f.must(err)
	journal, _, err := dir.LoadJournal()
	f.must(err)
	f.must(journal.Append(revision, entry))
	f.must(journal.Close())
	f.must(dir.Close())
	f.addBroker()
	f.leapTo(f.age())
}
