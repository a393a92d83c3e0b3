package continuous

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/route/routetest"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

var (
	testTimeline = bucket.Timeline{Number: 1, Random: 2}
	testTime     = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
)

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &pinMethod.Method)
	routetest.CheckCall(t, &releaseMethod.Method)
	routetest.CheckCall(t, &isDrainingMethod.Method)

	// The other methods have times, which routetest cannot fill.
	id := stepID{track: track{Lane: 1, IsBase: true}, Token: 2}
	chain := backup.Chain{StartedAt: testTime, BaseBytes: 3, Runs: []backup.Run{{ID: 4, Objects: 5, Bytes: 6}}}
	chain.Lost = []wal.MissingRange{{Shard: 18, From: 19, To: 20}}
	golden.JSON(t, "testdata/call_"+prepareMethod.Name+".json", stepRequest{id, testTimeline, chain, chain.Lost})
	golden.JSON(t, "testdata/call_"+uploadMethod.Name+".json", stepResult{chain, true, 16, 17})
	golden.JSON(t, "testdata/call_"+pointMethod.Name+".json", pointRequest{Verify: true, Base: true})
	golden.JSON(t, "testdata/call_"+reportMethod.Name+".json", report{
		Timeline: testTimeline, Term: 7, Number: 8, Age: time.Second, Bases: 9, Error: "e", Corruption: "c", Repaired: "r",
		Point: pointSummary{Key: "k", Time: testTime, ChainBytes: 10, CatalogRevision: 11, Indexes: map[uint64]uint64{1: 12}},
	})
}

func TestOnlyFailuresOfTheOperationItselfAreLasting(t *testing.T) {
	running := new(Archiver)
	running.calls.Open(t.Context())
	defer running.calls.Close()
	m := newMethod("fail", func(_ *Archiver, _ context.Context, err error) (none, error) { return none{}, err })
	serve := func(a *Archiver) []route.Handler { return []route.Handler{m.handler(a)} }
	start := func(err error) poll[error] { return poll[error]{Argument: &err} }
	for name, test := range map[string]struct {
		handlers    []route.Handler
		poll        poll[error]
		wantLasting bool
	}{
		"unknown method":    {nil, start(nil), true},
		"no object store":   {serve(nil), start(nil), true},
		"starting broker":   {serve(new(Archiver)), start(nil), false},
		"failure":           {serve(running), start(errNoQuorum), true},
		"temporary failure": {serve(running), start(errNotController), false},
		"lost call":         {serve(running), poll[error]{}, false},
	} {
		endpoint := route.NewEndpoint(t.Context(), route.EndpointConfig{Handlers: test.handlers})
		_, err := m.CallNode(t.Context(), endpoint, 0, test.poll)
		if err == nil || isLasting(classifyCallError(err)) != test.wantLasting {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestPartialSnapshotLeavesExactlyTheUnreadRanges(t *testing.T) {
	previous := &wal.Snapshot{Shards: []wal.SnapshotShard{
		{ID: 1, End: 5, Slots: []wal.SnapshotSlot{{Slot: 1, Offset: 2}, {Slot: 3}}}, {ID: 2, End: 9}, {ID: 3, End: 4},
	}}
	current := func() *wal.Snapshot {
		return &wal.Snapshot{Shards: []wal.SnapshotShard{
			{ID: 1, Start: 1, End: 8, Slots: []wal.SnapshotSlot{{Slot: 1, Offset: 7}, {Slot: 3}}},
			{ID: 3, Start: 6, End: 9}, {ID: 4, End: 2},
		}}
	}
	all := []wal.MissingRange{{Shard: 1, From: 7, Slot: 1}, {Shard: 1, From: 5, To: 8}, {Shard: 3, From: 6, To: 9}, {Shard: 4, To: 2}}
	if got := missingRanges(current(), previous); !slices.Equal(got, all) || backup.Extends(previous, current()) {
		t.Fatalf("got %v, want %v", got, all)
	}
	for read := range len(all) + 1 {
		partial := current()
		removeRanges(partial, all[read:])
		if got := missingRanges(current(), partial); !slices.Equal(got, all[read:]) || !backup.Extends(current(), partial) {
			t.Errorf("after %d ranges: got %v, want %v", read, got, all[read:])
		}
	}
}

func TestReasonsForABase(t *testing.T) {
	for name, test := range map[string]struct {
		age  time.Duration
		runs []backup.Run
		want bool
	}{
		"a day of rounds":       {23 * time.Hour, []backup.Run{{Objects: 10_000, Bytes: 3 << 30}}, false},
		"older than retention":  {25 * time.Hour, nil, true},
		"started in the future": {-25 * time.Hour, nil, true},
		"many runs":             {0, make([]backup.Run, maxRuns+1), true},
		"many small objects":    {0, []backup.Run{{Objects: 20_000}}, true},
		"mostly dead":           {0, []backup.Run{{Bytes: 4 << 30}}, true},
	} {
		l := laneState{liveBytes: 1 << 30, chain: backup.Chain{StartedAt: testTime, Runs: test.runs}}
		if got := l.needsBase(bucket.Settings{}.WithDefaults(), testTime.Add(test.age)); got != test.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestAgeSurvivesChangesOfTheController(t *testing.T) {
	var now time.Duration
	tracker := statusTracker{elapsed: func() time.Duration { return now }}
	tracker.setTimeline(testTimeline)
	for _, step := range []struct {
		name         string
		term         wal.Term
		key          string
		age, wantAge time.Duration
	}{
		{"no point yet", 1, "", 0, 10},
		{"first point", 1, "a", 1, 1},
		{"successor during an outage", 2, "", 0, 11},
		{"successor with a wrong clock", 2, "a", 999, 21},
		{"deposed controller", 1, "b", 0, 31},
		{"next point", 2, "c", 2, 2},
	} {
		now += 10
		tracker.accept(report{Timeline: testTimeline, Term: step.term, Point: pointSummary{Key: step.key}, Age: step.age})
		if got := tracker.report().Age; got != step.wantAge {
			t.Errorf("%s: the age is %d, want %d", step.name, got, step.wantAge)
		}
	}
}

func TestDrainWaitsForASilentPeerWhileItIsReachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queries := 0
		silent := func(ctx context.Context) (bool, error) {
			queries++
			<-ctx.Done()
			return false, ctx.Err()
		}
		awaitDrain(t.Context(), silent, func() bool { return queries < 3 })
		if queries != 3 {
			t.Errorf("got %d queries, want 3", queries)
		}
	})
}

func TestOnlyAChainWithoutDeletedDataIsMinimal(t *testing.T) {
	slot := func(offset record.Offset) []wal.SnapshotSlot { return []wal.SnapshotSlot{{Slot: 1, Offset: offset}} }
	earlier := &wal.Snapshot{Shards: []wal.SnapshotShard{{ID: 1, End: 5, Slots: slot(2)}}}
	for name, test := range map[string]struct {
		later wal.SnapshotShard
		want  bool
	}{
		"appended":      {wal.SnapshotShard{ID: 1, End: 9, Slots: slot(2)}, true},
		"trimmed":       {wal.SnapshotShard{ID: 1, Start: 1, End: 5, Slots: slot(2)}, false},
		"slot replaced": {wal.SnapshotShard{ID: 1, End: 5, Slots: slot(3)}, false},
		"deleted":       {wal.SnapshotShard{ID: 2, End: 5, Slots: slot(2)}, false},
	} {
		if got := retainsAll(&wal.Snapshot{Shards: []wal.SnapshotShard{test.later}}, earlier); got != test.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestEachObjectIsReadOnceADay(t *testing.T) {
	const objects, days, listingInterval = 50, 3, 10 * time.Minute
	run := backup.Run{ID: 1, Objects: objects}
	point := &backup.Point{Catalog: "c", Lanes: []backup.Lane{{Chain: backup.Chain{Runs: []backup.Run{run}}}}}
	for name, test := range map[string]struct {
		restartInterval time.Duration
		isOverwritten   bool
		want            int // the reads of each object
	}{
		"one controller":      {restartInterval: 1000 * time.Hour, want: 1 + days},
		"a restart each hour": {restartInterval: time.Hour, want: 1 + days},
		"overwritten once":    {restartInterval: 1000 * time.Hour, isOverwritten: true, want: 2 + days},
	} {
		modified := slices.Repeat([]time.Time{testTime}, objects)
		reads := make([]int, objects)
		s := newReadSchedule(testTime, 0)
		for now := time.Duration(0); now <= days*rereadInterval; now += listingInterval {
			if test.isOverwritten && now == listingInterval {
				modified = slices.Repeat([]time.Time{testTime.Add(-time.Hour)}, objects)
			}
			s.observe(partsOf(point)[1], modified, now)
			s.retain(point)
			for r, ok := s.pop(); ok; r, ok = s.pop() {
				reads[r.number]++
			}
			if now > 0 && now%test.restartInterval == 0 {
				s = newReadSchedule(testTime.Add(now), now)
				s.inheritedUntil = testTime.Add(now)
			}
		}
		// The daily read of an object can coincide with the read after it was overwritten.
		if slices.Max(reads) != test.want || slices.Min(reads) < 1+days {
			t.Errorf("%s: the objects were read %v times, want %d", name, reads, test.want)
		}
	}
}
