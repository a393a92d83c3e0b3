package cluster_test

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
	"felix/core/compat"
)

// checkIncompletePoint fails the test unless the newest point can be restored, if it is incomplete. Each of its lanes
// must have the records that were acknowledged before the lane's own time. It returns that point or nil, and takes no
// simulated time.
func (w *world) checkIncompletePoint(logs []*tieredLog) *backup.Point {
	points, _, _ := restore.ListAllPoints(w.t.Context(), w.store) // this view of the store never fails
	if len(points) == 0 || !points[len(points)-1].IsIncomplete {
		return nil
	}
	key := points[len(points)-1].Key
	point, err := backup.GetPoint(w.t.Context(), w.store, key)
	if err == nil {
		err = w.checkLanesOf(w.t.Context(), point, logs)
	}
	if err != nil {
		w.t.Errorf("at %v, point %s: %v", time.Since(w.startedAt), key, err)
	}
	return point
}

func (w *world) checkLanesOf(ctx context.Context, point *backup.Point, logs []*tieredLog) error {
	opened, err := restore.OpenAnyPoint(ctx, w.store, time.Time{}, compat.Supported())
	if err == nil {
		err = opened.Verify(ctx)
	}
	if err != nil {
		return err
	}
	for _, lane := range point.Lanes {
		snapshot, err := backup.LastSnapshot(ctx, w.store, point.Timeline, lane)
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
	runScenario(t, 3, func(w *world, b *history) {
		stopped := b.newTieredLog(trimmedStream, model.Retention{})
		running := b.newTieredLog(limitedStream, model.Retention{})
		logs := []*tieredLog{stopped, running}
		controller := func() *machine {
			var leader *machine
			w.eventually("a broker controls the backup", func() bool {
				for _, p := range w.running() {
					if p.archiver.Status().IsController {
						leader = p.m
					}
				}
				return leader != nil
			})
			return leader
		}
		stoppedLane := w.running()[0].shard(stopped.name, 0).LaneID()
		if w.running()[0].shard(running.name, 0).LaneID() == stoppedLane {
			w.t.Fatal("the streams share a lane")
		}
		expectIncompletePoint := func() {
			w.t.Helper()
			running.fill(w.running()[0].m, 2)
			publishedAt := time.Now()
			var point *backup.Point
			for point == nil || !point.Time.After(publishedAt) {
				if w.t.Failed() || time.Since(publishedAt) > 2*time.Minute {
					w.t.Fatalf("the newest incomplete point is %+v", point)
				}
				sleep(time.Second)
				point = w.checkIncompletePoint(logs)
			}
			if point.Lane(stoppedLane).Older == nil {
				w.t.Fatalf("lane %d is not marked in %+v", stoppedLane, point)
			}
			w.checkPoints(logs)
		}
		for _, tl := range logs {
			tl.fill(w.machines[0], 4)
		}
		w.verifyBucket(logs...)

		w.logf("a lane has no leader for longer than the retention")
		reconnect := w.dropRaft(stoppedLane, w.machines...)
		stoppedAt := time.Now()
		sleep(3 * w.store.settings.BackupRetention)
		expectIncompletePoint()

		w.logf("a new controller continues the chains")
		w.powerCut(controller())()
		expectIncompletePoint()
		for _, p := range w.running() {
			s := p.archiver.Status()
			isStale := s.Age >= time.Since(stoppedAt)-time.Second && !s.PointTime.After(stoppedAt.Add(time.Second))
			if !isStale {
				w.t.Errorf("%s reports %+v", p.m.name, s)
			}
		}
		opened, err := restore.OpenPoint(w.t.Context(), w.store, time.Time{}, compat.Supported())
		w.must(err)
		if opened.IsIncomplete || !strings.Contains(fmt.Sprint(opened.Notes), "--incomplete") {
			w.t.Errorf("the default point has the notes %q", opened.Notes)
		}
		reconnect()
		w.awaitStable()

		w.logf("the lane's leader cannot upload it")
		leader, _ := stopped.awaitLeader()
		laneKeys := fmt.Sprintf("/lanes/%020d/", stoppedLane)
		leader.process.storeView.Inject(storetest.Fault{Key: laneKeys, Effect: storetest.Fail})
		stopped.fill(leader, 1)
		expectIncompletePoint()
		leader.process.storeView.Clear()

		w.logf("the incomplete points expire")
		w.verifyBucket(logs...)
		w.eventually("no incomplete point is left", func() bool {
			points, _, _ := restore.ListAllPoints(w.t.Context(), w.store)
			return !slices.ContainsFunc(points, func(p backup.PointInfo) bool { return p.IsIncomplete })
		})
	}, withObjectStore(4*time.Second))
}
