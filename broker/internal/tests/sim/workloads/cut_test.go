package workloads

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
	"felix/broker/internal/tests/sim"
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
	*sim.History
	patches atomic.Int64

	// History.Mu guards these fields.
	writes         []causalWrite
	checkedPoints  map[string]bool                // by key
	reportedPoints int                            // see requireCheckedPoints
	slowest        map[*sim.Machine]time.Duration // the longest publish at each leader
}

// startChains starts the clients in a cluster. They pause for up to maxPause between two writes.
func startChains(b *sim.History, maxPause time.Duration) *chainChecker {
	w := b.World
	c := &chainChecker{History: b, checkedPoints: map[string]bool{}, slowest: map[*sim.Machine]time.Duration{}}
	w.Eventually("every broker knows the stream of the chains", func() bool {
		p := w.Running()[0]
		_ = p.Catalog.CreateStreamWithParents(p.Ctx, model.StreamConfig{
			Tenant: "t", Namespace: "n", Name: chainStream, Durable: true, Shards: chainShards,
			Retention: model.Retention{MaxSizeBytes: 16 << 10},
		})
		return !slices.ContainsFunc(w.Running(), func(p *sim.Process) bool { return p.Stream(chainStream) == nil })
	})
	for range 3 {
		rng := rand.New(rand.NewPCG(w.Seed, w.Rand.Uint64()))
		b.Clients.Go(func() {
			for !b.Done.Load() && !w.T.Failed() {
				sim.Sleep(1 + time.Duration(rng.Int64N(int64(maxPause))))
				if p := w.RandomProcess(rng); p != nil && p.Stream(chainStream) != nil {
					c.write(p, rng)
				}
			}
		})
	}
	b.Clients.Go(func() {
		for !b.Done.Load() && !w.T.Failed() {
			sim.Sleep(w.Store.Settings.BackupRetention / 3)
			c.checkNewPoints()
		}
	})
	return c
}

// readable returns the frontier of all running brokers, including the changelogs of groups and caches.
func (c *chainChecker) readable() frontier {
	f := frontier{}
	for _, p := range c.World.Running() {
		f[catalogLog] = max(f[catalogLog], record.Offset(p.Catalog.Revision()+1))
		for _, name := range []string{chainStream, "long", "cache"} {
			if stream := p.Stream(name); stream != nil {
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
func (c *chainChecker) write(p *sim.Process, rng *rand.Rand) {
	write := causalWrite{after: c.readable()}
	switch choice := rng.IntN(40); {
	case choice == 0:
		ctx, cancel := context.WithTimeout(p.Ctx, time.Second+1)
		defer cancel()
		limit := model.Retention{MaxSizeBytes: 16<<10 + c.patches.Add(1)} // always a change
		patch := catalog.Patch{Update: func(s *model.Settings) error {
			s.Retention = limit
			return nil
		}}
		if _, err := p.Catalog.Streams.Patch(ctx, "t", "n", chainStream, patch); err == nil {
			write.end = record.Offset(p.Catalog.Revision() + 1)
		}
	case choice < 6:
		r := &cache.Request{Op: cache.PutValue, Key: []byte(chainStream), Value: []byte("value")}
		s := p.Shard("cache", 0)
		if sim.DoCache(p.Ctx, s, r) == nil && p.Ctx.Err() == nil && r.Outcome == model.Succeeded {
			write.log = model.StorageID(s.Stream().ID, 0, 0)
			write.end = c.readable()[write.log]
		}
	default:
		s, a, start := p.Shard(chainStream, rng.IntN(chainShards)), sim.SingleRecord("link"), time.Now()
		if p.Publish(s, a)[0] == model.Appended {
			write.log = model.StorageID(s.Stream().ID, s.Index(), 0)
			write.end = a.BaseOffset + 1
			if s.ServedLocally() {
				c.Locked(func() { c.slowest[p.Machine] = max(c.slowest[p.Machine], time.Since(start)) })
			}
		}
	}
	if write.end > write.after[write.log] {
		c.Locked(func() { c.writes = append(c.writes, write) })
	}
}

// checkNewPoints takes no simulated time.
func (c *chainChecker) checkNewPoints() {
	w := c.World
	points, _, _ := restore.ListPoints(w.T.Context(), w.Store) // this view of the store never fails
	for _, info := range points {
		var isKnown bool
		c.Locked(func() { isKnown = c.checkedPoints[info.Key] })
		if isKnown {
			continue
		}
		stored, err := frontierOf(w, info)
		if err != nil {
			continue // checkPoints reports the points that cannot be read.
		}
		c.Locked(func() {
			c.checkedPoints[info.Key] = true
			if err := checkCut(stored, c.writes); err != nil {
				w.T.Errorf("point %s is not a consistent cut: %v", info.Key, err)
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
				return fmt.Errorf("it has offset %d of log %#x, written after log %#x had reached %d, "+
					"but that log ends at %d",
					write.end-1, write.log, log, end, stored[log])
			}
		}
	}
	return nil
}

// frontierOf returns the ends of the logs that a restore of the point would use.
func frontierOf(w *sim.World, info backup.PointInfo) (frontier, error) {
	ctx := w.T.Context()
	point, err := backup.GetPoint(ctx, w.Store, info.Key)
	if err != nil {
		return nil, err
	}
	encoded, err := backup.GetCatalog(ctx, w.Store, point.Catalog)
	if err != nil {
		return nil, err
	}
	state, err := catalog.Replay([][]byte{encoded})
	if err != nil {
		return nil, err
	}
	f := frontier{catalogLog: record.Offset(state.Revision() + 1)}
	for _, lane := range point.Lanes {
		snapshot, err := backup.LastSnapshot(ctx, w.Store, point.Timeline, lane)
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
	c.World.T.Helper()
	c.checkNewPoints()
	c.Mu.Lock()
	defer c.Mu.Unlock()
	if fresh := len(c.checkedPoints) - c.reportedPoints; fresh < count || len(c.writes) == 0 {
		c.World.T.Errorf("%d points and %d writes were checked, want at least %d points", fresh, len(c.writes), count)
	}
	c.reportedPoints = len(c.checkedPoints)
}

// requireLatency fails the test if a publish at its leader has taken longer than the limit since the previous call.
func (c *chainChecker) requireLatency(limit func(*sim.Machine) time.Duration) {
	c.World.T.Helper()
	c.Mu.Lock()
	defer c.Mu.Unlock()
	for m, latency := range c.slowest {
		if latency > limit(m) {
			c.World.T.Errorf("a publish on %s took %v, want at most %v", m.Name, latency, limit(m))
		}
	}
	clear(c.slowest)
}

// spreadLeaders makes the machines take turns at leading the data lanes, starting with the machine at index first.
func spreadLeaders(w *sim.World, first int) {
	for i, lane := range w.Running()[0].Catalog.Layout().DataLanes() {
		leader := w.Machines[(first+i)%len(w.Machines)]
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, leader.Name) })
		w.Eventually("the leader has moved", leader.Process.Catalog.Lane(&lane).Link().LeadsOffCore)
	}
}

func TestPointsAreCutsAndDelayWritesBriefly(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		spreadLeaders(w, 0)
		i := slices.IndexFunc(w.Running(), func(p *sim.Process) bool {
			return p.Catalog.StreamByID(0).Shards()[0].ServedLocally()
		})
		a, other := w.Machines[i], w.Machines[(i+1)%len(w.Machines)]
		a.Skew.Add(int64(400 * time.Millisecond))
		b.Producer(1)
		b.Worker(1)
		chains := startChains(b, 4*time.Millisecond)

		for _, test := range []struct {
			name     string
			slow     *sim.Machine
			distance time.Duration // in each direction
		}{
			{name: "all brokers are near", slow: other},
			{name: "a broker is 20 ms away", slow: other, distance: 20 * time.Millisecond},
			{name: "a round trip exceeds the limit of a hold", slow: other, distance: 150 * time.Millisecond},
			{name: "the coordinator is the distant broker", slow: a, distance: 150 * time.Millisecond},
		} {
			usualLimit := func(m *sim.Machine) time.Duration {
				if m == test.slow {
					return 2*commitTime + 5*test.distance // a round trip each for the hold and for the commit
				}
				return commitTime
			}
			w.Logf("%s", test.name)
			test.slow.Distance.Store(int64(test.distance))
			// A cut that measured the distances before the change can hold any broker up to the limit.
			sim.Sleep(time.Second)
			chains.requireLatency(func(m *sim.Machine) time.Duration { return cut.MaxHold + usualLimit(m) })
			sim.Sleep(3 * time.Second)
			test.slow.Distance.Store(0)
			chains.requireCheckedPoints(1)
			sim.Sleep(time.Second)
			chains.requireLatency(usualLimit)
		}

		w.Logf("a broker is too slow for a cut")
		const maxIncompleteDelay = 20 * time.Second
		slowSince := time.Now()
		other.CutDelay.Store(int64(time.Second))
		w.Eventually("the other lanes are in an incomplete point", func() bool {
			points, _, _ := restore.ListAllPoints(w.T.Context(), w.Store)
			return points[len(points)-1].IsIncomplete || time.Since(slowSince) > maxIncompleteDelay
		})
		if time.Since(slowSince) > maxIncompleteDelay {
			w.T.Error("the slow broker has stopped the uploads of the other brokers")
		}
		if got := a.Process.Archiver.Status().LastError; !strings.Contains(got, "node "+other.Name+" did not respond") {
			w.T.Errorf("the status is %q", got)
		}
		other.CutDelay.Store(0)
		chains.requireLatency(func(*sim.Machine) time.Duration { return cut.MaxHold + commitTime })

		w.Logf("the leaders change")
		other.Distance.Store(int64(20 * time.Millisecond))
		for first := range w.Machines {
			spreadLeaders(w, first+1)
			sim.Sleep(time.Second)
		}
		chains.requireCheckedPoints(1)
		other.Distance.Store(0)
		b.StopClientsAndVerify()
	}, sim.WithObjectStore(20*time.Second), func(w *sim.World) {
		w.Store.Settings.BackupInterval = 300 * time.Millisecond
		w.Store.Settings.BackupRetention = 3 * time.Second
	}, sim.WithoutProbes)
}

func TestCutIsNotDelayedByBulkTraffic(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		spreadLeaders(w, 0)
		chains := startChains(b, 20*time.Millisecond)
		for _, m := range w.Machines {
			m.RequestDelay.Store(int64(500 * time.Millisecond))
		}
		sim.Sleep(2 * time.Second)
		chains.requireCheckedPoints(0)
		sim.Sleep(6 * time.Second)
		chains.requireCheckedPoints(1)
		chains.requireLatency(func(*sim.Machine) time.Duration { return commitTime })
		for _, m := range w.Machines {
			m.RequestDelay.Store(0)
		}
		b.StopClientsAndVerify()
	}, sim.WithObjectStore(20*time.Second), func(w *sim.World) { w.Store.Settings.BackupInterval = time.Second })
}

func TestTimeDuringACutSelectsTheEarlierPoint(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		spreadLeaders(w, 0)
		for _, m := range w.Machines {
			m.CutDelay.Store(int64(20 * time.Millisecond))
		}
		sim.Sleep(5 * time.Second)
		points, _, err := restore.ListPoints(w.T.Context(), w.Store)
		w.Must(err)
		earlier, newest := points[len(points)-2].Time, points[len(points)-1].Time
		for after, want := range map[time.Duration]time.Time{0: newest, 10 * time.Millisecond: earlier} {
			opened, err := restore.OpenPoint(w.T.Context(), w.Store, newest.Add(after), compat.Supported())
			w.Must(err)
			if got := opened.Manifest.CreatedAt; !got.Equal(want) {
				w.T.Errorf("%v after the start of a cut selects the point %v, want %v", after, got, want)
			}
		}
	}, sim.WithObjectStore(20*time.Second), func(w *sim.World) { w.Store.Settings.BackupInterval = time.Second })
}

// Each case plays the broker that directs a cut, and so controls the moment of the fault.
func TestHoldsEndInTimeAndBrokenHoldsSpoilTheCut(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		var leader *sim.Machine
		var part cut.Part
		send := func(op string) error {
			ctx, cancel := context.WithTimeout(leader.Process.Ctx, 5*time.Second)
			defer cancel()
			_, err := leader.Process.Cuts.Handle(ctx, cut.Request{Op: op, Parts: []cut.Part{part}, Limit: cut.MaxHold})
			return err
		}
		publish := func() <-chan model.Outcome {
			done, err := leader.Process.Shard("short", 0).AppendOffCore(sim.SingleRecord("record"))
			w.Must(err)
			return done
		}
		readableEnd := func() (end record.Offset) {
			for _, p := range w.Running() {
				s := p.Shard("short", 0)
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
				w.Must(send("hold"))
				start, before, done := time.Now(), readableEnd(), publish()
				sim.Sleep(cut.MaxHold - time.Millisecond)
				if readableEnd() != before || len(done) > 0 {
					w.T.Error("a write is visible during the hold")
				}
				if outcome := <-done; outcome != model.Appended || time.Since(start) > cut.MaxHold+commitTime {
					w.T.Errorf("a publish ends with %v after %v", outcome, time.Since(start))
				}
			}, "expired after 250ms"},
			{"the leader has lost its quorum", func() {
				w.Partition(func(from, to *sim.Machine) bool { return from == leader || to == leader })
				w.Must(send("hold"))
			}, "confirm the leader"},
			{"a hold arrives after its cut was abandoned", func() {
				w.Must(send("drop"))
				if send("hold") == nil {
					w.T.Error("the hold has begun")
				}
			}, "expired"},
			{"a commit takes longer than a hold", func() {
				for _, m := range w.Machines {
					m.SyncDelay.Store(int64(2 * cut.MaxHold))
				}
				publish()
				sim.Sleep(time.Millisecond)
				w.Must(send("hold"))
				publish()
			}, ""},
		} {
			w.Logf("%s", test.name)
			sim.Sleep(2 * time.Second) // the rest after the previous hold
			w.AwaitStable()
			leader, _, _ = w.Roles("short")
			part = cut.Part{Lane: leader.Process.Shard("short", 0).LaneID(), Token: w.Rand.Uint64()}
			w.Must(send("prepare"))
			before := readableEnd()
			test.run()
			err := send("release")
			w.Locked(func() { clear(w.Partitioned) })
			if (err == nil) != (test.wantErr == "") || err != nil && !strings.Contains(err.Error(), test.wantErr) {
				w.T.Fatalf("%s: the release returns %v, want %q", test.name, err, test.wantErr)
			}
			if pin, _ := leader.Process.Cuts.Claim(part.Token); pin != nil {
				if end := backup.FindLog(pin.Snapshot(), leader.Process.Shard("short", 0).ID()).End; end != before+1 {
					w.T.Errorf("%s: the pin ends at %d, want %d", test.name, end, before+1)
				}
				pin.Release()
			}
		}
	}, sim.WithObjectStore(time.Hour))
}
