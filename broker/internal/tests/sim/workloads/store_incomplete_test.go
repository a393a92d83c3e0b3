package workloads

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/tests/sim"
	"felix/core/compat"
)

// checkIncompletePoint fails the test unless the newest point can be restored, if it is incomplete. Each of its lanes
// must have the records that were acknowledged before the lane's own time. It returns that point or nil, and takes no
// simulated time.
func checkIncompletePoint(w *sim.World, logs []*tieredLog) *backup.Point {
	points, _, _ := restore.ListAllPoints(w.T.Context(), w.Store) // this view of the store never fails
	if len(points) == 0 || !points[len(points)-1].IsIncomplete {
		return nil
	}
	key := points[len(points)-1].Key
	point, err := backup.GetPoint(w.T.Context(), w.Store, key)
	if err == nil {
		err = checkLanesOf(w, w.T.Context(), point, logs)
	}
	if err != nil {
		w.T.Errorf("at %v, point %s: %v", time.Since(w.StartedAt), key, err)
	}
	return point
}

func checkLanesOf(w *sim.World, ctx context.Context, point *backup.Point, logs []*tieredLog) error {
	opened, err := restore.OpenAnyPoint(ctx, w.Store, time.Time{}, compat.Supported())
	if err == nil {
		err = opened.Verify(ctx)
	}
	if err != nil {
		return err
	}
	for _, lane := range point.Lanes {
		snapshot, err := backup.LastSnapshot(ctx, w.Store, point.Timeline, lane)
		if err != nil {
			return err
		}
		at := point.Time
		if lane.Older != nil {
			at = lane.Older.Time
		}
		for stream, index := range opened.State.ShardsIn(lane.ID) {
			i := slices.IndexFunc(logs, func(tl *tieredLog) bool { return tl.id == stream })
			hasMoved := slices.ContainsFunc(opened.Notes, func(note string) bool {
				return strings.Contains(note, "moved to") &&
					strings.Contains(note, opened.State.ShardName(stream, index))
			})
			if i >= 0 && !hasMoved {
				if err := logs[i].checkInPoint(at, opened.State, snapshot.Shards); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// The steps share a cluster, because the expiry of points takes most of the simulated time.
func TestOtherLanesAreBackedUpWhileOneCannotBe(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		stopped := newTieredLog(b, trimmedStream, model.Retention{})
		running := newTieredLog(b, limitedStream, model.Retention{})
		logs := []*tieredLog{stopped, running}
		controller := func() *sim.Machine {
			var leader *sim.Machine
			w.Eventually("a broker controls the backup", func() bool {
				for _, p := range w.Running() {
					if p.Archiver.Status().IsController {
						leader = p.Machine
					}
				}
				return leader != nil
			})
			return leader
		}
		stoppedLane := w.Running()[0].Shard(stopped.name, 0).LaneID()
		if w.Running()[0].Shard(running.name, 0).LaneID() == stoppedLane {
			w.T.Fatal("the streams share a lane")
		}
		expectIncompletePoint := func() {
			w.T.Helper()
			running.fill(w.Running()[0].Machine, 2)
			publishedAt := time.Now()
			var point *backup.Point
			for point == nil || !point.Time.After(publishedAt) {
				if w.T.Failed() || time.Since(publishedAt) > 2*time.Minute {
					w.T.Fatalf("the newest incomplete point is %+v", point)
				}
				sim.Sleep(time.Second)
				point = checkIncompletePoint(w, logs)
			}
			if point.Lane(stoppedLane).Older == nil {
				w.T.Fatalf("lane %d is not marked in %+v", stoppedLane, point)
			}
			checkPoints(w, logs)
		}
		for _, tl := range logs {
			tl.fill(w.Machines[0], 4)
		}
		verifyBucket(w, logs...)

		w.Logf("a lane has no leader for longer than the retention")
		reconnect := w.DropRaft(stoppedLane, w.Machines...)
		stoppedAt := time.Now()
		sim.Sleep(3 * w.Store.Settings.BackupRetention)
		expectIncompletePoint()

		w.Logf("a new controller continues the chains")
		w.PowerCut(controller())()
		expectIncompletePoint()
		for _, p := range w.Running() {
			s := p.Archiver.Status()
			isStale := s.Age >= time.Since(stoppedAt)-time.Second && !s.PointTime.After(stoppedAt.Add(time.Second))
			if !isStale {
				w.T.Errorf("%s reports %+v", p.Machine.Name, s)
			}
		}
		opened, err := restore.OpenPoint(w.T.Context(), w.Store, time.Time{}, compat.Supported())
		w.Must(err)
		if opened.IsIncomplete || !strings.Contains(fmt.Sprint(opened.Notes), "--incomplete") {
			w.T.Errorf("the default point has the notes %q", opened.Notes)
		}
		reconnect()
		w.AwaitStable()

		w.Logf("the lane's leader cannot upload it")
		leader, _ := w.AwaitLeader(stopped.name)
		laneKeys := fmt.Sprintf("/lanes/%020d/", stoppedLane)
		leader.Process.StoreView.Inject(storetest.Fault{Key: laneKeys, Effect: storetest.Fail})
		stopped.fill(leader, 1)
		expectIncompletePoint()
		leader.Process.StoreView.Clear()

		w.Logf("the incomplete points expire")
		verifyBucket(w, logs...)
		w.Eventually("no incomplete point is left", func() bool {
			points, _, _ := restore.ListAllPoints(w.T.Context(), w.Store)
			return !slices.ContainsFunc(points, func(p backup.PointInfo) bool { return p.IsIncomplete })
		})
	}, sim.WithObjectStore(4*time.Second))
}
