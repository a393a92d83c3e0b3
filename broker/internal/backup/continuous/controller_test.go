package continuous

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
)

func TestRoundUploadsOnlyTheChanges(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		f.publish(1, "x")
		first := f.backUp(false)
		for _, step := range []struct {
			name     string
			change   func()
			wantPuts int
		}{
			{"an idle broker stores the manifest", func() {}, 1},
			{"a record adds an object of its lane", func() { f.publish(0, "b") }, 2},
			{"a new tenant adds the catalog", func() {
				_, _, err := f.names.CreateTenant(f.ctx, "other", "")
				f.must(err)
			}, 2},
		} {
			puts, points := f.store.Count(storetest.Put), len(f.pointKeys())
			step.change()
			f.advance(testInterval + time.Second)
			shardtest.Check(f.t, step.name, f.store.Count(storetest.Put)-puts, step.wantPuts)
			shardtest.Check(f.t, "new points", len(f.pointKeys())-points, 1)
		}
		f.wantRecords(first, "a", "x")
		f.wantRecords(f.newestPoint(), "ab", "x")
		shardtest.Check(f.t, "the time in the status", f.Status().PointTime, f.newestPoint().Time)
	})
}

func TestWritesContinueDuringUploadsAndStayOutOfTheirPoint(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		resume := f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Hang})
		f.advance(testInterval)
		shardtest.Check(f.t, "blocked uploads", f.store.Hanging(), 1)
		f.publish(0, "b")
		f.publish(1, "x")
		resume()
		f.advance(0)
		f.wantRecords(f.newestPoint(), "a", "")
		f.wantRecords(f.backUp(false), "ab", "x")
	})
}

func TestBacklogTakesSeveralStepsBeforeTheNextPoint(t *testing.T) {
	withFixture(t, func(f *fixture) {
		var want string
		for _, letter := range "abcdefghijkl" {
			payload := strings.Repeat(string(letter), 600<<10)
			f.publish(0, payload)
			want += payload
		}
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Latency: maxStepDuration})
		before, points := f.Status(), len(f.pointKeys())
		f.backUp(false)
		after := f.Status()
		if after.Rounds < before.Rounds+2 || after.FailedRounds > 0 {
			f.t.Errorf("the status has changed from %+v to %+v", before, after)
		}
		next, err := backup.GetPoint(f.ctx, f.store, f.pointKeys()[points])
		f.must(err)
		f.wantRecords(next, want, "")
	})
}

func TestBaseDropsTrimmedRecords(t *testing.T) {
	for name, awaitBase := range map[string]func(*fixture){
		"on request": func(f *fixture) { f.backUp(true) },
		"by age":     func(f *fixture) { f.advance(f.config.Settings.BackupRetention + 4*testInterval) },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.publish(0, "a")
				f.backUp(false)
				f.publish(0, "b")
				f.must(f.shards[0].TrimOffCore(f.ctx, 1, shard.AnyTime))
				old := f.backUp(false)
				awaitBase(f)
				point := f.newestPoint()
				f.wantRecords(point, "b", "")
				if keys := chainKeys(point, 0); len(keys) != 1 || slices.Contains(chainKeys(old, 0), keys[0]) {
					f.t.Errorf("the chain has changed from %q to %q", chainKeys(old, 0), keys)
				}
				shardtest.Check(f.t, "bases in progress", f.Status().BasesInProgress, 0)
			})
		})
	}
}

func TestOutageOfTheStoreIsReportedAndOutlasted(t *testing.T) {
	for name, fault := range map[string]storetest.Fault{
		"all requests fail":         {Effect: storetest.Fail},
		"one lane's responses fail": {Ops: storetest.Put, Key: "/lanes/", Effect: storetest.LateSuccess},
		"manifests fail":            {Ops: storetest.Put, Key: "/points/", Effect: storetest.Fail},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				before := f.Status()
				f.publish(0, "a")
				f.store.Inject(fault)
				f.wantBackupError(storetest.ErrInjected.Error())
				const rounds = 30
				f.advance(rounds * testInterval)
				s := f.Status()
				if s.PointKey != before.PointKey || s.Age < rounds*testInterval || s.LastError == "" ||
					s.FailedRounds == 0 || s.FailedRounds > rounds+5 {
					f.t.Errorf("the status during the outage is %+v", s)
				}
				f.publish(0, "b")
				f.store.Clear()
				f.advance(2 * testInterval)
				f.wantRecords(f.newestPoint(), "ab", "")
				if s := f.Status(); s.LastError != "" || s.Age > testInterval {
					f.t.Errorf("the status after the outage is %+v", s)
				}
			})
		})
	}
}

// A failed upload may still appear in the store, and must then not replace other data.
func TestKeyOfAFailedStepIsNotUsedAgain(t *testing.T) {
	withFixture(t, func(f *fixture) {
		lanes := testTimeline.LanesPrefix()
		known := f.store.Keys(lanes)
		f.publish(0, "a")
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: lanes, Effect: storetest.LateSuccess})
		f.wantBackupError("back up lane 0")
		failed := slices.DeleteFunc(f.store.Keys(lanes), func(key string) bool { return slices.Contains(known, key) })
		f.store.Clear()
		point := f.backUp(false)
		f.wantRecords(point, "a", "")
		if len(failed) == 0 || slices.Contains(chainKeys(point, 0), failed[0]) {
			f.t.Errorf("the chain is %q after the failure of %q", chainKeys(point, 0), failed)
		}
	})
}

func TestLostObjectIsReplaced(t *testing.T) {
	remove := func(f *fixture, key string) { f.must(f.store.Delete(f.ctx, key)) }
	corrupt := func(f *fixture, key string) { f.store.CorruptObject(key) }
	firstOfChain := func(p *backup.Point) string { return chainKeys(p, 0)[0] }
	for name, test := range map[string]struct {
		key       func(*backup.Point) string
		lose      func(f *fixture, key string)
		wantMarks int
	}{
		"missing records": {firstOfChain, remove, 0},
		"corrupt records": {firstOfChain, corrupt, 1},
		"missing catalog": {func(p *backup.Point) string { return p.Catalog }, remove, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.publish(0, "a")
				f.publish(1, "x")
				old := f.backUp(false)
				key := test.key(old)
				test.lose(f, key)
				f.advance(2 * listingRounds * testInterval)
				point := f.newestPoint()
				f.wantRecords(point, "a", "x")
				if !slices.Equal(chainKeys(point, 1), chainKeys(old, 1)) {
					f.t.Error("the intact lane was uploaded again")
				}
				s := f.Status()
				if s.Corruption != "" || !strings.Contains(s.RepairedCorruption, key) || s.CorruptObjects != 1 {
					f.t.Errorf("the status after the loss of %s is %+v", key, s)
				}
				shardtest.Check(f.t, "marks", len(f.store.Keys(testTimeline.CorruptPrefix())), test.wantMarks)
				f.advance(repairedNotice)
				shardtest.Check(f.t, "the notice after an hour", f.Status().RepairedCorruption, "")
			})
		})
	}
}

func TestOneFaultyResponseCausesNoBase(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		old := f.backUp(false)
		f.store.Inject(storetest.Fault{Ops: storetest.Get, Times: 1, Effect: storetest.Corrupt})
		reads := f.store.Count(storetest.Get)
		f.advance(2 * listingRounds * testInterval)
		if f.store.Count(storetest.Get) == reads || !f.newestPoint().HasSameObjects(old) {
			f.t.Errorf("the status is %+v", f.Status())
		}
	})
}

func TestBasesPauseWhileTheStoreCorruptsEveryObject(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Effect: storetest.Corrupt})
		before := f.Status().Bases
		f.advance(256 * testInterval)
		// The pause doubles from one interval.
		if s := f.Status(); s.Bases-before < 2 || s.Bases-before > 9 || s.Corruption == "" {
			f.t.Errorf("the status is %+v", s)
		}
		f.store.Clear()
		f.wantRecords(f.backUp(false), "a", "") // A request does not wait for the pause.
	})
}

func TestLaneWithoutALeaderMakesPointsIncomplete(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(1, "x")
		complete := f.backUp(false)
		f.publish(0, "a")
		f.publish(1, "y")
		f.lacksLeader[1].Store(true)
		f.wantBackupError("lane 1 has no leader")
		point := f.newestPoint()
		f.wantRecords(point, "a", "x")
		if older := point.Lane(1).Older; older == nil || !older.Time.Equal(complete.Time) {
			f.t.Errorf("the origin of lane 1 is %+v, want the point of %v", older, complete.Time)
		}
		shardtest.Check(f.t, "the time in the status", f.Status().PointTime, complete.Time)

		f.lacksLeader[1].Store(false)
		point = f.backUp(false)
		f.wantRecords(point, "a", "xy")
		shardtest.Check(f.t, "the last point is incomplete", point.IsIncomplete(), false)
	})
}

// The sweeper keeps the objects of the newest point in the store, although the controller has seen its upload fail.
func TestPointsWithLostResponsesReplaceTheEarlierPoint(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(1, "x")
		old := f.backUp(false)
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/points/", Effect: storetest.LateSuccess})
		f.publish(1, "y")
		f.must(f.names.CreateStreamWithParents(f.ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "later"}))
		f.advance(2 * testInterval)
		if f.newestPoint().Catalog == old.Catalog {
			f.t.Fatal("the newest point has the old catalog")
		}
		f.must(f.store.Delete(f.ctx, old.Catalog)) // The sweeper does this when the old point expires.
		f.advance(2 * listingRounds * testInterval)
		shardtest.Check(f.t, "corrupt objects", f.Status().CorruptObjects, 0)

		f.lacksLeader[1].Store(true)
		f.store.Clear()
		f.wantBackupError("lane 1 has no leader")
		point := f.newestPoint()
		shardtest.Check(f.t, "the last point is incomplete", point.IsIncomplete(), true)
		f.wantRecords(point, "", "xy")
		for _, key := range point.Catalogs() {
			_, err := backup.GetCatalog(f.ctx, f.store.Backend(), key)
			f.must(err)
		}
	})
}

func TestNewControllerContinuesTheChains(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		old := f.backUp(false)
		f.stop()
		f.publish(0, "b")
		f.start()
		point := f.newestPoint()
		f.wantRecords(point, "ab", "")
		runs := point.Lane(0).Chain.Runs
		if point.Sequence != old.Sequence+1 || len(runs) != 2 || runs[0] != old.Lane(0).Chain.Runs[0] {
			f.t.Errorf("the point %+v follows %+v", point, old)
		}
	})
}

func TestNewControllerReplacesWhatItCannotRead(t *testing.T) {
	for name, corruptKey := range map[string]func(*fixture) string{
		"the manifest":       func(f *fixture) string { return f.Status().PointKey },
		"the end of a chain": func(f *fixture) string { return slices.Max(chainKeys(f.newestPoint(), 0)) },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.publish(0, "a")
				f.backUp(false)
				key := corruptKey(f)
				f.stop()
				f.store.CorruptObject(key)
				f.start()
				f.wantRecords(f.newestPoint(), "a", "")
				if s := f.Status(); !strings.Contains(s.RepairedCorruption, key) {
					f.t.Errorf("the status after the corruption of %s is %+v", key, s)
				}
			})
		})
	}
}

func TestLaneThatLostEntriesEndsTheTimeline(t *testing.T) {
	withFixture(t, func(f *fixture) {
		for _, payload := range []string{"a", "b", "c"} {
			f.publish(0, payload)
		}
		old, points := f.backUp(false), f.pointKeys()
		f.stop()
		f.openBroker()
		f.publish(0, "z")
		f.start()
		point := f.backUp(false)
		f.wantRecords(point, "z", "")
		f.wantRecords(old, "abc", "")
		if point.Timeline == old.Timeline || !slices.Equal(f.store.Keys(old.Timeline.PointsPrefix()), points) {
			f.t.Errorf("the timeline %s has continued after the loss", old.Timeline)
		}
	})
}

func TestDeposedOwnerStoresNoPoint(t *testing.T) {
	withFixture(t, func(f *fixture) {
		points := f.pointKeys()
		f.publish(0, "a")
		f.store.Intercept(func(_ context.Context, op storetest.Op, _ string) error {
			if op == storetest.Put { // in the middle of the round
				f.setOwnerError(errors.New("another cluster has taken over"))
			}
			return nil
		})
		f.wantBackupError("taken over")
		f.advance(3 * testInterval)
		shardtest.Check(f.t, "points", len(f.pointKeys()), len(points))
	})
}

func TestDrainEndsWithAPoint(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.publish(0, "a")
		f.BeginDrain()
		f.must(f.FinishDrain(f.ctx))
		f.wantRecords(f.newestPoint(), "a", "")

		f.store.Inject(storetest.Fault{Effect: storetest.Fail})
		if err := f.FinishDrain(f.ctx); err == nil || !strings.Contains(err.Error(), "keep this broker's disk") {
			f.t.Errorf("a drain during an outage returns %v", err)
		}
	})
}
