package cluster_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/core/compat"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file checks that restore points are consistent cuts. Before each write, a client notes how far every log is
// readable on any broker. A point that has the write must have all of that.

const (
	chainStream = "chain"
	chainShards = 6
	// catalogLog stands for the catalog in a frontier. Its end is the next revision.
	catalogLog = 0
	// commitTime is the longest commit of a lane with a nearby quorum, with a margin.
	commitTime = 15 * time.Millisecond
)

// A frontier holds the ends of logs, by storage ID without a generation.
type frontier map[uint64]record.Offset

// A causalWrite is in every point whose log reaches end, and began when all of after was readable.
type causalWrite struct {
	log   uint64
	end   record.Offset
	after frontier
}

// A chainChecker runs clients whose writes follow each other across lanes, and checks every point.
type chainChecker struct {
	*history
	patches atomic.Int64

	// history.mu guards these fields.
	writes         []causalWrite
	checkedPoints  map[string]bool            // by key
	reportedPoints int                        // see requireCheckedPoints
	slowest        map[*machine]time.Duration // the longest publish at each leader
}

// startChains starts the clients in a cluster. They pause for up to maxPause between two writes.
func (b *history) startChains(maxPause time.Duration) *chainChecker {
	w := b.w
	c := &chainChecker{history: b, checkedPoints: map[string]bool{}, slowest: map[*machine]time.Duration{}}
	w.eventually("every broker knows the stream of the chains", func() bool {
		p := w.running()[0]
		_ = p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{
			Tenant: "t", Namespace: "n", Name: chainStream, Durable: true, Shards: chainShards,
			Retention: model.Retention{MaxSizeBytes: 16 << 10},
		})
		return !slices.ContainsFunc(w.running(), func(p *process) bool { return p.stream(chainStream) == nil })
	})
	for range 3 {
		rng := rand.New(rand.NewPCG(w.seed, w.rng.Uint64()))
		b.clients.Go(func() {
			for !b.done.Load() && !w.t.Failed() {
				sleep(1 + time.Duration(rng.Int64N(int64(maxPause))))
				if p := w.randomProcess(rng); p != nil && p.stream(chainStream) != nil {
					c.write(p, rng)
				}
			}
		})
	}
	b.clients.Go(func() {
		for !b.done.Load() && !w.t.Failed() {
			sleep(w.store.settings.BackupRetention / 3)
			c.checkNewPoints()
		}
	})
	return c
}

// readable returns the frontier of all running brokers, including the changelogs of groups and caches.
func (c *chainChecker) readable() frontier {
	f := frontier{}
	for _, p := range c.w.running() {
		f[catalogLog] = max(f[catalogLog], record.Offset(p.catalog.Revision()+1))
		for _, name := range []string{chainStream, "long", "cache"} {
			if stream := p.stream(name); stream != nil {
				for _, s := range stream.Shards() {
					for _, bits := range []uint64{0, model.ChangelogIDBit} {
						stored := model.StorageID(stream.ID, s.Index(), s.Placement().Generation)
						_, end, _ := s.Lane().Log().RangeOffCore(stored | bits)
						id := model.StorageID(stream.ID, s.Index(), 0) | bits
						f[id] = max(f[id], end)
					}
				}
			}
		}
	}
	return f
}

// write publishes a record, puts a value or changes the catalog.
func (c *chainChecker) write(p *process, rng *rand.Rand) {
	write := causalWrite{after: c.readable()}
	switch choice := rng.IntN(40); {
	case choice == 0:
		ctx, cancel := context.WithTimeout(p.ctx, time.Second+1)
		defer cancel()
		limit := model.Retention{MaxSizeBytes: 16<<10 + c.patches.Add(1)} // always a change
		if _, err := p.catalog.Streams.Patch(ctx, "t", "n", chainStream, catalog.Patch{Retention: &limit}); err == nil {
			write.end = record.Offset(p.catalog.Revision() + 1)
		}
	case choice < 6:
		r := &cache.Request{Op: cache.PutValue, Key: []byte(chainStream), Value: []byte("value")}
		s := p.shard("cache", 0)
		if doCache(p.ctx, s, r) == nil && p.ctx.Err() == nil && r.Outcome == model.Succeeded {
			write.log = model.StorageID(s.Stream().ID, 0, 0)
			write.end = c.readable()[write.log]
		}
	default:
		s, a, start := p.shard(chainStream, rng.IntN(chainShards)), singleRecord("link"), time.Now()
		if p.publish(s, a)[0] == model.Appended {
			write.log = model.StorageID(s.Stream().ID, s.Index(), 0)
			write.end = a.BaseOffset + 1
			if s.ServedLocally() {
				c.locked(func() { c.slowest[p.m] = max(c.slowest[p.m], time.Since(start)) })
			}
		}
	}
	if write.end > write.after[write.log] {
		c.locked(func() { c.writes = append(c.writes, write) })
	}
}

// checkNewPoints takes no simulated time.
func (c *chainChecker) checkNewPoints() {
	w := c.w
	points, _, _ := restore.ListPoints(w.t.Context(), w.store) // this view of the store never fails
	for _, info := range points {
		var isKnown bool
		c.locked(func() { isKnown = c.checkedPoints[info.Key] })
		if isKnown {
			continue
		}
		stored, err := w.frontierOf(info)
		if err != nil {
			continue // checkPoints reports the points that cannot be read.
		}
		c.locked(func() {
			c.checkedPoints[info.Key] = true
			if err := checkCut(stored, c.writes); err != nil {
				w.t.Errorf("point %s is not a consistent cut: %v", info.Key, err)
			}
		})
	}
}

func checkCut(stored frontier, writes []causalWrite) error {
	for _, write := range writes {
		if stored[write.log] < write.end {
			continue
		}
		for log, end := range write.after {
			if stored[log] < end {
				return fmt.Errorf("it has offset %d of log %#x, written after log %#x had reached %d, but that log ends at %d",
					write.end-1, write.log, log, end, stored[log])
			}
		}
	}
	return nil
}

// frontierOf returns the ends of the logs that a restore of the point would use.
func (w *world) frontierOf(info backup.PointInfo) (frontier, error) {
	ctx := w.t.Context()
	point, err := backup.GetPoint(ctx, w.store, info.Key)
	if err != nil {
		return nil, err
	}
	encoded, err := backup.GetCatalog(ctx, w.store, point.Catalog)
	if err != nil {
		return nil, err
	}
	state, err := catalog.Replay([][]byte{encoded})
	if err != nil {
		return nil, err
	}
	f := frontier{catalogLog: record.Offset(state.Revision() + 1)}
	for _, lane := range point.Lanes {
		snapshot, err := backup.LastSnapshot(ctx, w.store, point.Timeline, lane)
		if err != nil {
			return nil, err
		}
		isCurrent := map[uint64]bool{} // the lane can still have the logs of deleted streams and of moved shards
		for stream, index := range state.ShardsIn(lane.ID) {
			isCurrent[model.StorageID(stream, index, state.PlacementOf(stream, index).Generation)] = true
		}
		for _, log := range snapshot.Shards {
			stream, index, _ := model.ParseStorageID(log.ID)
			if log.ID != model.LaneStateID && isCurrent[log.ID&^model.LogIDBits] {
				f[model.StorageID(stream, index, 0)|log.ID&model.LogIDBits] = log.End
			}
		}
	}
	return f, nil
}

// requireCheckedPoints fails the test unless at least count points were checked since the previous call.
func (c *chainChecker) requireCheckedPoints(count int) {
	c.w.t.Helper()
	c.checkNewPoints()
	c.mu.Lock()
	defer c.mu.Unlock()
	if fresh := len(c.checkedPoints) - c.reportedPoints; fresh < count || len(c.writes) == 0 {
		c.w.t.Errorf("%d points and %d writes were checked, want at least %d points", fresh, len(c.writes), count)
	}
	c.reportedPoints = len(c.checkedPoints)
}

// requireLatency fails the test if a publish at its leader has taken longer than the limit since the previous call.
func (c *chainChecker) requireLatency(limit func(*machine) time.Duration) {
	c.w.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	for m, latency := range c.slowest {
		if latency > limit(m) {
			c.w.t.Errorf("a publish on %s took %v, want at most %v", m.name, latency, limit(m))
		}
	}
	clear(c.slowest)
}

// spreadLeaders makes the machines take turns at leading the data lanes, starting with the machine at index first.
func (w *world) spreadLeaders(first int) {
	for i, lane := range w.running()[0].catalog.Layout().DataLanes() {
		leader := w.machines[(first+i)%len(w.machines)]
		w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, leader.name) })
		w.eventually("the leader has moved", leader.process.catalog.Lane(&lane).Link().LeadsOffCore)
	}
}

func TestPointsAreCutsAndDelayWritesBriefly(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		w.spreadLeaders(0)
		i := slices.IndexFunc(w.running(), func(p *process) bool {
			return p.catalog.StreamByID(0).Shards()[0].ServedLocally()
		})
		a, other := w.machines[i], w.machines[(i+1)%len(w.machines)]
		a.skew.Add(int64(400 * time.Millisecond))
		b.producer(1)
		b.worker(1)
		chains := b.startChains(4 * time.Millisecond)

		for _, test := range []struct {
			name     string
			slow     *machine
			distance time.Duration // in each direction
		}{
			{name: "all brokers are near", slow: other},
			{name: "a broker is 20 ms away", slow: other, distance: 20 * time.Millisecond},
			{name: "a round trip exceeds the limit of a hold", slow: other, distance: 150 * time.Millisecond},
			{name: "the coordinator is the distant broker", slow: a, distance: 150 * time.Millisecond},
		} {
			usualLimit := func(m *machine) time.Duration {
				if m == test.slow {
					return 2*commitTime + 5*test.distance // a round trip each for the hold and for the commit
				}
				return commitTime
			}
			w.logf("%s", test.name)
			test.slow.distance.Store(int64(test.distance))
			// A cut that measured the distances before the change can hold any broker up to the limit.
			sleep(time.Second)
			chains.requireLatency(func(m *machine) time.Duration { return cut.MaxHold + usualLimit(m) })
			sleep(3 * time.Second)
			test.slow.distance.Store(0)
			chains.requireCheckedPoints(1)
			sleep(time.Second)
			chains.requireLatency(usualLimit)
		}

		w.logf("a broker is too slow for a cut")
		const maxIncompleteDelay = 20 * time.Second
		slowSince := time.Now()
		other.cutDelay.Store(int64(time.Second))
		w.eventually("the other lanes are in an incomplete point", func() bool {
			points, _, _ := restore.ListAllPoints(w.t.Context(), w.store)
			return points[len(points)-1].IsIncomplete || time.Since(slowSince) > maxIncompleteDelay
		})
		if time.Since(slowSince) > maxIncompleteDelay {
			w.t.Error("the slow broker has stopped the uploads of the other brokers")
		}
		if got := a.process.archiver.Status().LastError; !strings.Contains(got, "node "+other.name+" did not respond") {
			w.t.Errorf("the status is %q", got)
		}
		other.cutDelay.Store(0)
		chains.requireLatency(func(*machine) time.Duration { return cut.MaxHold + commitTime })

		w.logf("the leaders change")
		other.distance.Store(int64(20 * time.Millisecond))
		for first := range w.machines {
			w.spreadLeaders(first + 1)
			sleep(time.Second)
		}
		chains.requireCheckedPoints(1)
		other.distance.Store(0)
		b.stopClientsAndVerify()
	}, withObjectStore(20*time.Second), func(w *world) {
		w.store.settings.BackupInterval = 300 * time.Millisecond
		w.store.settings.BackupRetention = 3 * time.Second
	}, withoutProbes)
}

func TestCutIsNotDelayedByBulkTraffic(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		w.spreadLeaders(0)
		chains := b.startChains(20 * time.Millisecond)
		for _, m := range w.machines {
			m.requestDelay.Store(int64(500 * time.Millisecond))
		}
		sleep(2 * time.Second)
		chains.requireCheckedPoints(0)
		sleep(6 * time.Second)
		chains.requireCheckedPoints(1)
		chains.requireLatency(func(*machine) time.Duration { return commitTime })
		for _, m := range w.machines {
			m.requestDelay.Store(0)
		}
		b.stopClientsAndVerify()
	}, withObjectStore(20*time.Second), func(w *world) { w.store.settings.BackupInterval = time.Second })
}

func TestTimeDuringACutSelectsTheEarlierPoint(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.spreadLeaders(0)
		for _, m := range w.machines {
			m.cutDelay.Store(int64(20 * time.Millisecond))
		}
		sleep(5 * time.Second)
		points, _, err := restore.ListPoints(w.t.Context(), w.store)
		w.must(err)
		earlier, newest := points[len(points)-2].Time, points[len(points)-1].Time
		for after, want := range map[time.Duration]time.Time{0: newest, 10 * time.Millisecond: earlier} {
			opened, err := restore.OpenPoint(w.t.Context(), w.store, newest.Add(after), compat.Supported())
			w.must(err)
			if got := opened.Manifest.CreatedAt; !got.Equal(want) {
				w.t.Errorf("%v after the start of a cut selects the point %v, want %v", after, got, want)
			}
		}
	}, withObjectStore(20*time.Second), func(w *world) { w.store.settings.BackupInterval = time.Second })
}

// Each case plays the broker that directs a cut, and so controls the moment of the fault.
func TestHoldsEndInTimeAndBrokenHoldsSpoilTheCut(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		var leader *machine
		var part cut.Part
		send := func(op string) error {
			ctx, cancel := context.WithTimeout(leader.process.ctx, 5*time.Second)
			defer cancel()
			_, err := leader.process.cuts.Handle(ctx, cut.Request{Op: op, Parts: []cut.Part{part}, Limit: cut.MaxHold})
			return err
		}
		publish := func() <-chan model.Outcome {
			done, err := leader.process.shard("short", 0).AppendOffCore(singleRecord("record"))
			w.must(err)
			return done
		}
		readableEnd := func() (end record.Offset) {
			for _, p := range w.running() {
				s := p.shard("short", 0)
				_, own, _ := s.Lane().Log().RangeOffCore(s.ID())
				end = max(end, own)
			}
			return end
		}

		for _, test := range []struct {
			name    string
			run     func()
			wantErr string // of the release
		}{
			{"the directing broker dies", func() {
				w.must(send("hold"))
				start, before, done := time.Now(), readableEnd(), publish()
				sleep(cut.MaxHold - time.Millisecond)
				if readableEnd() != before || len(done) > 0 {
					w.t.Error("a write is visible during the hold")
				}
				if outcome := <-done; outcome != model.Appended || time.Since(start) > cut.MaxHold+commitTime {
					w.t.Errorf("a publish ends with %v after %v", outcome, time.Since(start))
				}
			}, "expired after 250ms"},
			{"the leader has lost its quorum", func() {
				w.partition(func(from, to *machine) bool { return from == leader || to == leader })
				w.must(send("hold"))
			}, "confirm the leader"},
			{"a hold arrives after its cut was abandoned", func() {
				w.must(send("drop"))
				if send("hold") == nil {
					w.t.Error("the hold has begun")
				}
			}, "expired"},
			{"a commit takes longer than a hold", func() {
				for _, m := range w.machines {
					m.syncDelay.Store(int64(2 * cut.MaxHold))
				}
				publish()
				sleep(time.Millisecond)
				w.must(send("hold"))
				publish()
			}, ""},
		} {
			w.logf("%s", test.name)
			sleep(2 * time.Second) // the rest after the previous hold
			w.awaitStable()
			leader, _, _ = w.roles("short")
			part = cut.Part{Lane: leader.process.shard("short", 0).LaneID(), Token: w.rng.Uint64()}
			w.must(send("prepare"))
			before := readableEnd()
			test.run()
			err := send("release")
			w.locked(func() { clear(w.partitioned) })
			if (err == nil) != (test.wantErr == "") || err != nil && !strings.Contains(err.Error(), test.wantErr) {
				w.t.Fatalf("%s: the release returns %v, want %q", test.name, err, test.wantErr)
			}
			if pin, _ := leader.process.cuts.Claim(part.Token); pin != nil {
				if end := backup.FindLog(pin.Snapshot(), leader.process.shard("short", 0).ID()).End; end != before+1 {
					w.t.Errorf("%s: the pin ends at %d, want %d", test.name, end, before+1)
				}
				pin.Release()
			}
		}
	}, withObjectStore(time.Hour))
}
