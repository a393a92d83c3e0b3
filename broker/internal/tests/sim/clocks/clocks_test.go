package clocks

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

// This file compares leases, TTLs and windows with true time, which no machine's clock affects.

const (
	// timedPeriod is the length of every period in timedFeatures. It outlasts a leader change.
	timedPeriod = 15 * time.Second
	// timedSkew is small enough that the cluster lets every machine lead.
	timedSkew = 8 * time.Second
)

// A timedClient uses one feature through one process.
type timedClient struct {
	*sim.Process
	object string // the name of the feature's own stream, cache key and Kafka group
}

func (c timedClient) doCache(r *cache.Request) bool {
	r.Key = []byte(c.object)
	return sim.DoCache(c.Ctx, c.Shard("cache", 0), r) == nil && c.Ctx.Err() == nil && r.Outcome == model.Succeeded
}

func (c timedClient) caller() groups.Caller {
	return groups.Caller{
		Key:    groups.Key{Tenant: "t", Namespace: "n", Name: c.object},
		MayUse: func(string) bool { return true }, MayUseAnyTopic: func() bool { return true },
	}
}

// A timedFeature is a behaviour that lasts for timedPeriod.
type timedFeature struct {
	name     string
	locate   func(timedClient) *shard.Shard
	start    func(timedClient) bool // reports success
	hasEnded func(timedClient) bool
	// maxLate is how late the period may end if a broker has run throughout the leader change.
	maxLate time.Duration
}

func timedFeatures() []timedFeature {
	const exact, restarted = 200 * time.Millisecond, timedPeriod
	inCache := func(p timedClient) *shard.Shard { return p.Shard("cache", 0) }
	inStream := func(p timedClient) *shard.Shard { return p.Shard(p.object, 0) }
	write := func(op cache.Op, condition cache.Condition) func(timedClient) bool {
		return func(p timedClient) bool {
			r := &cache.Request{Op: op, Condition: condition, Delta: 1, TTL: timedPeriod}
			return p.doCache(r) && r.Applied
		}
	}
	isAbsent := func(op cache.Op) func(timedClient) bool {
		return func(p timedClient) bool {
			r := &cache.Request{Op: op, Delta: 1}
			return p.doCache(r) && !r.Found
		}
	}
	do := func(p timedClient, r queue.Request) bool {
		r.Head().Group = "timed"
		err := queuetest.Do(p.Ctx, inStream(p), r)
		return err == nil && r.Head().Outcome == model.Succeeded
	}
	poll := func(p timedClient) bool {
		r := &queue.Poll{MaxRecords: 2, Lease: timedPeriod}
		return do(p, r) && len(r.Claims) > 0
	}
	// publish reports whether a new record was stored.
	publish := func(p timedClient, headers record.Headers) bool {
		a := &shard.Append{
			Records: record.AppendWithAttributes(nil, "key", true, headers, nil), RecordCount: 1,
			HasAttributes: true, HasIDs: headers != nil,
		}
		outcome := p.Publish(inStream(p), a)[0]
		_, isDuplicate := a.Duplicates.Locate(a.BaseOffset, 0)
		return outcome == model.Appended && !isDuplicate
	}
	publishID := func(p timedClient) bool { return publish(p, record.AppendID(nil, "id")) }
	// lease leases two records and applies the operations to both.
	lease := func(config queuestate.Config, ops ...queue.SettleOp) func(timedClient) bool {
		return func(p timedClient) bool {
			ok := do(p, &queue.Admin{Op: queue.Configure, Config: config})
			ok = ok && publish(p, nil) && publish(p, nil) && poll(p)
			for _, op := range ops {
				for offset := range record.Offset(2) {
					ok = ok && do(p, &queue.Settle{Op: op, Offset: offset, Attempts: 1, Delay: timedPeriod})
				}
			}
			return ok && !poll(p) && do(p, &queue.Admin{Op: queue.Describe}) // commits the delivery
		}
	}
	patch := func(p timedClient, patch catalog.Patch) bool {
		_, err := p.Catalog.Streams.Patch(p.Ctx, "t", "n", p.object, patch)
		return err == nil
	}
	lock := write(cache.PutValue, cache.IfAbsent)
	return append(timedKafkaFeatures(), []timedFeature{
		{"value", inCache, write(cache.PutValue, cache.Always), isAbsent(cache.GetValue), exact},
		{"counter", inCache, write(cache.AddCounter, cache.Always), isAbsent(cache.AddCounter), exact},
		{"lock", inCache, lock, lock, exact},
		{"lease", inStream, lease(queuestate.Config{}), poll, exact},
		{"extended lease", inStream, lease(queuestate.Config{}, queue.Extend), poll, exact},
		{"lease with one in flight", inStream, lease(queuestate.Config{MaxInFlight: 1}), poll, restarted},
		{"lease with key order", inStream, lease(queuestate.Config{Ordering: queuestate.OrderingKey}), poll, restarted},
		{"retry delay", inStream, lease(queuestate.Config{}, queue.Nack), poll, exact},
		{"deferred retry", inStream, lease(queuestate.Config{MaxInFlight: 2}, queue.Nack), poll, exact},
		{"delayed record", inStream, func(p timedClient) bool {
			due := record.FormatDeliveryTime(time.Now().Add(timedPeriod))
			headers, _ := record.AddHeader(nil, record.DeliverAtHeader, due)
			return publish(p, headers)
		}, poll, timedSkew + exact},
		{"message ID", inStream, func(p timedClient) bool {
			return patch(p, catalog.Patch{Update: func(s *model.Settings) error {
				s.DedupWindow = timedPeriod
				return nil
			}}) && publishID(p)
		}, publishID, restarted},
		{"retention", inStream, func(p timedClient) bool {
			return patch(p, catalog.Patch{Update: func(s *model.Settings) error {
				s.Retention = model.Retention{MaxAge: timedPeriod}
				return nil
			}}) && publish(p, nil)
		}, func(p timedClient) bool {
			start, _, _ := p.Contents(inStream(p))
			return start > 0
		}, restarted},
	}...)
}

func timedKafkaFeatures() []timedFeature {
	outsider := groups.Sender{Generation: -1}
	locate := func(p timedClient) *shard.Shard {
		s, err := kafkaGroups(p.Process).Locate(p.Ctx, p.caller().Key)
		p.World.Must(err)
		return s
	}
	// The commit of an outsider fails while the group has a member.
	commit := func(p timedClient) bool {
		commits := make([]groups.Commit, 1)
		commits[0].Stream = p.Stream("short")
		commits[0].Offset = groups.NoOffset // An offset with a record does not expire.
		return kafkaGroups(p.Process).Commit(p.Ctx, p.caller(), outsider, commits) == nil
	}
	return []timedFeature{
		{"Kafka offset", locate, commit, func(p timedClient) bool {
			offsets, err := kafkaGroups(p.Process).Fetch(p.Ctx, p.caller(), outsider, nil)
			return err == nil && len(offsets) == 0
		}, timedPeriod},
		{"Kafka session", locate, func(p timedClient) bool {
			join := &consumer.Heartbeat{MemberID: "member", RebalanceTimeout: time.Hour, Names: []string{"short"}}
			_, err := kafkaGroups(p.Process).ConsumerHeartbeat(p.Ctx, p.caller(), join, nil)
			return err == nil
		}, commit, timedPeriod},
	}
}

// forFeatureSets runs a scenario with all features at once. It also runs each feature alone, because
// the writes of one feature could hide that another depends on them.
func forFeatureSets(t *testing.T, name string, features []timedFeature, scenario func(*sim.World, []timedFeature)) {
	run := func(setName string, set ...timedFeature) {
		t.Run(setName+"/"+name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) { scenario(w, set) })
		})
	}
	run("all", features...)
	for _, feature := range features {
		run(feature.name, feature)
	}
}

// kafkaGroups returns the coordinator of a process, and starts it on the first call.
func kafkaGroups(p *sim.Process) *groups.Coordinator {
	p.CoordinatorMu.Lock()
	defer p.CoordinatorMu.Unlock()
	if p.Coordinator == nil {
		p.Coordinator = groups.New(groups.Config{
			Settings: groups.Settings{OffsetRetention: timedPeriod, ConsumerSessionTimeout: timedPeriod},
			Catalog:  p.Catalog, Tenants: quota.NewTable(0), Now: p.Now, Elapsed: p.Group.NowOffCore,
			Log: slog.New(slog.DiscardHandler),
		})
		p.Movers.Go(func() { p.Coordinator.Run(p.Ctx) })
	}
	return p.Coordinator
}

// The first machine has the true time and starts the period. The clocks of the other machines are skewed.
func TestNoPeriodEndsEarlyUnderNewLeader(t *testing.T) {
	changes := []struct {
		name    string
		maxLate time.Duration
		apply   func(*sim.World, []*shard.Shard)
	}{
		{"failover", 0, func(w *sim.World, _ []*shard.Shard) { w.PowerCut(w.Machines[0]) }},
		{"transfer", 0, func(w *sim.World, shards []*shard.Shard) { w.PinLane(shards[0].LaneID(), w.Machines[1]) }},
		{"move", 0, func(w *sim.World, shards []*shard.Shard) {
			lanes := w.Layout().DataLanes()
			destination := lanes[0].ID
			if destination == shards[0].LaneID() {
				destination = lanes[1].ID
			}
			w.PinLane(destination, w.Machines[1])
			sim.MoveAll(w, shards, destination)
		}},
		{"restart", timedPeriod, func(w *sim.World, shards []*shard.Shard) {
			w.ChangeAllAddrs(nil)()
			w.PinLane(shards[0].LaneID(), w.Machines[1])
		}},
	}
	for _, change := range changes {
		for _, skew := range []time.Duration{timedSkew, -timedSkew} {
			name := fmt.Sprint(change.name, "/", skew)
			forFeatureSets(t, name, timedFeatures(), func(w *sim.World, set []timedFeature) {
				for i, got := range measurePeriods(w, set, skew, change.apply) {
					if got < timedPeriod-sim.TTLResolution || got > timedPeriod+set[i].maxLate+change.maxLate {
						w.T.Errorf("%s: a period of %v has lasted %v", set[i].name, timedPeriod, got)
					}
				}
			})
		}
	}
}

// The clocks agree when the period starts, and are wrong by years under the new leader.
func TestClockErrorOfAYearNeitherEndsNorProlongsPeriods(t *testing.T) {
	const year = 365 * 24 * time.Hour
	// These periods follow the wall clock of the majority, and are suspended if there is no majority.
	usesWallClock := func(f timedFeature) bool {
		return slices.Contains([]string{"Kafka offset", "delayed record", "retention"}, f.name)
	}
	for _, tt := range []struct {
		name     string
		skews    [3]time.Duration
		restarts bool
	}{
		{"old leader ahead", [3]time.Duration{0, -year, -year}, false},
		{"old leader behind", [3]time.Duration{0, year, year}, false},
		{"all clocks set back", [3]time.Duration{-year, -year, -year}, true},
		{"no majority", [3]time.Duration{0, year, 2 * year}, true},
	} {
		change := func(w *sim.World, shards []*shard.Shard) {
			w.PowerCut(w.Machines[0])
			if tt.restarts {
				w.PowerCut(w.Machines[1])
				w.PowerCut(w.Machines[2])
			}
			for i, m := range w.Machines {
				m.Skew.Store(int64(tt.skews[i]))
			}
			if tt.restarts {
				for _, m := range w.Machines {
					w.Boot(m)
				}
				w.PinLane(shards[0].LaneID(), w.Machines[1])
			}
		}
		features := timedFeatures()
		if hasMajority := tt.skews[1] == tt.skews[2]; hasMajority {
			features = slices.DeleteFunc(features, usesWallClock)
		}
		forFeatureSets(t, tt.name, features, func(w *sim.World, set []timedFeature) {
			for i, got := range measurePeriods(w, set, 0, change) {
				longest := timedPeriod + set[i].maxLate
				if tt.restarts {
					longest += timedPeriod
				}
				if got < timedPeriod-sim.TTLResolution || got > longest && !usesWallClock(set[i]) {
					w.T.Errorf("%s: a period of %v has lasted %v", set[i].name, timedPeriod, got)
				}
			}
		})
	}
}

// measurePeriods starts the periods of the features, changes the leader of their shards, and returns the true
// durations. The shards are in one lane when change is called.
func measurePeriods(
	w *sim.World,
	features []timedFeature, skew time.Duration, change func(*sim.World, []*shard.Shard),
) []time.Duration {
	first := w.Machines[0].Process
	for _, m := range w.Machines {
		m.Drift.Store(0)
		m.Skew.Store(int64(skew))
	}
	first.Machine.Skew.Store(0)
	clientOf := func(p *sim.Process, feature int) timedClient { return timedClient{p, fmt.Sprint("timed", feature)} }
	locateAll := func() (shards []*shard.Shard) {
		for i, f := range features {
			shards = append(shards, f.locate(clientOf(first, i)))
		}
		return shards
	}
	for i := range features {
		config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: clientOf(first, i).object, Durable: true}
		w.Must(first.Catalog.CreateStreamWithParents(first.Ctx, config))
	}
	lane := locateAll()[0].LaneID()
	sim.MoveAll(w, locateAll(), lane)
	w.PinLane(lane, first.Machine)
	sim.Sleep(time.Second)
	starts := make([]time.Time, len(features))
	for i, f := range features {
		starts[i] = time.Now()
		if !f.start(clientOf(first, i)) {
			w.T.Fatalf("%s: the period has not started", f.name)
		}
	}
	sim.Sleep(time.Second)
	change(w, locateAll())

	durations := make([]time.Duration, len(features))
	var observers sync.WaitGroup
	for i, f := range features {
		hasEndedOn := func(p *sim.Process) bool {
			return f.locate(clientOf(p, i)).ServedLocally() && f.hasEnded(clientOf(p, i))
		}
		observers.Go(func() {
			for time.Since(starts[i]) < 4*timedPeriod && !slices.ContainsFunc(w.Running(), hasEndedOn) {
				sim.Sleep(100 * time.Millisecond)
			}
			durations[i] = time.Since(starts[i])
		})
	}
	observers.Wait()
	return durations
}

// Versions serve as fencing tokens, so they must increase although an in-memory cache loses its contents.
func TestInMemoryVersionsIncreaseUnderLeaderWithSlowerClock(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		for _, m := range w.Machines {
			m.Skew.Store(0)
		}
		first := w.Machines[0].Process
		first.Machine.Skew.Store(int64(timedSkew))
		config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "locks", Kind: model.KindCache}
		w.Must(first.Catalog.CreateStreamWithParents(first.Ctx, config))
		sim.Sleep(time.Second)
		var previous record.Offset
		for _, m := range w.Machines {
			p := m.Process
			s := p.Catalog.Caches.Resolve([]byte("t"), []byte("n"), []byte("locks")).Shards()[0]
			w.PinLane(s.LaneID(), m)
			r := &cache.Request{Op: cache.PutValue, Key: []byte("lock")}
			w.Must(sim.DoCache(p.Ctx, s, r))
			if r.Outcome != model.Succeeded || r.CurrentVersion <= previous {
				w.T.Errorf("%s: %v with version %d after version %d", m.Name, r.Outcome, r.CurrentVersion, previous)
			}
			previous = r.CurrentVersion
		}
	})
}

// A replica that installs a snapshot keeps a slot whose offset is unchanged. With the anchor of an earlier leader,
// it would add the time that later leaders have not counted.
func TestEachClockAnchorHasANewOffset(t *testing.T) {
	const slotClock = 8
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		p := w.Machines[0].Process
		s := p.Shard("cache", 0)
		if !p.DoCache(&cache.Request{Op: cache.PutValue, TTL: time.Hour}) {
			w.T.Fatal("the put has failed")
		}
		seen := map[record.Offset]bool{}
		for _, m := range w.Machines {
			w.PinLane(s.LaneID(), m)
			sim.Sleep(time.Second)
			log := m.Process.LaneLog(s.LaneID())
			_, offset, found, err := log.ReadSnapshotSlotOffCore(s.ID(), slotClock)
			if err != nil || !found || seen[offset] {
				w.T.Errorf("the anchor of %s has offset %d after %v (found %v, error %v)",
					m.Name, offset, seen, found, err)
			}
			seen[offset] = true
		}
	})
}
