package cluster_test

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/coordinator"
	"felix/broker/internal/coordinator/consumer"
	"felix/broker/internal/groups"
	"felix/broker/internal/groups/groupstest"
	"felix/broker/internal/kv"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/quota"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file compares leases, TTLs and windows with true time, which no machine's clock affects.

const (
	// timedPeriod is the length of every period in timedFeatures. It outlasts a leader change.
	timedPeriod = 15 * time.Second
	// timedSkew is small enough that the cluster lets every machine lead.
	timedSkew = 8 * time.Second
	// ttlResolution is the unit to which the start of a TTL is rounded down.
	ttlResolution = time.Millisecond
)

// A timedFeature is a behaviour that lasts for timedPeriod.
type timedFeature struct {
	name     string
	locate   func(*process) *shard.Shard
	start    func(*process) bool // reports success
	hasEnded func(*process) bool
	// maxLate is how late the period may end if a broker has run throughout the leader change.
	maxLate time.Duration
}

func timedFeatures() []timedFeature {
	const exact, restarted = 200 * time.Millisecond, timedPeriod
	inCache := func(p *process) *shard.Shard { return p.shard("cache", 0) }
	inStream := func(p *process) *shard.Shard { return p.shard("short", 0) }
	write := func(op kv.Op, condition kv.Condition) func(*process) bool {
		return func(p *process) bool {
			r := &kv.Request{Op: op, Condition: condition, Delta: 1, TTL: timedPeriod}
			return p.doCache(r) && r.Applied
		}
	}
	isAbsent := func(op kv.Op) func(*process) bool {
		return func(p *process) bool {
			r := &kv.Request{Op: op, Delta: 1}
			return p.doCache(r) && !r.Found
		}
	}
	do := func(p *process, r groups.Request) bool {
		r.Head().Group = "timed"
		err := groupstest.Do(p.ctx, inStream(p), r)
		return err == nil && r.Head().Outcome == model.Succeeded
	}
	poll := func(p *process) bool {
		r := &groups.Poll{MaxRecords: 2, Lease: timedPeriod}
		return do(p, r) && len(r.Claims) > 0
	}
	// publish reports whether a new record was stored.
	publish := func(p *process, headers record.Headers) bool {
		a := &shard.Append{
			Records: record.AppendWithAttributes(nil, "key", true, headers, nil), RecordCount: 1,
			HasAttributes: true, HasIDs: headers != nil,
		}
		outcome := p.publish(inStream(p), a)[0]
		_, isDuplicate := a.Duplicates.Locate(a.BaseOffset, 0)
		return outcome == model.Appended && !isDuplicate
	}
	publishID := func(p *process) bool { return publish(p, record.AppendID(nil, "id")) }
	// lease leases two records and applies the operations to both.
	lease := func(config queue.Config, ops ...groups.SettleOp) func(*process) bool {
		return func(p *process) bool {
			ok := do(p, &groups.Admin{Op: groups.Configure, Config: config})
			ok = ok && publish(p, nil) && publish(p, nil) && poll(p)
			for _, op := range ops {
				for offset := range record.Offset(2) {
					ok = ok && do(p, &groups.Settle{Op: op, Offset: offset, Attempts: 1, Delay: timedPeriod})
				}
			}
			return ok && !poll(p) && do(p, &groups.Admin{Op: groups.Describe}) // commits the delivery
		}
	}
	patch := func(p *process, patch catalog.Patch) bool {
		_, err := p.catalog.PatchStream(p.ctx, "t", "n", "short", patch)
		return err == nil
	}
	lock := write(kv.PutValue, kv.IfAbsent)
	return append(timedKafkaFeatures(), []timedFeature{
		{"value", inCache, write(kv.PutValue, kv.Always), isAbsent(kv.GetValue), exact},
		{"counter", inCache, write(kv.AddCounter, kv.Always), isAbsent(kv.AddCounter), exact},
		{"lock", inCache, lock, lock, exact},
		{"lease", inStream, lease(queue.Config{}), poll, exact},
		{"extended lease", inStream, lease(queue.Config{}, groups.Extend), poll, exact},
		{"lease with one in flight", inStream, lease(queue.Config{MaxInFlight: 1}), poll, restarted},
		{"lease with key order", inStream, lease(queue.Config{Ordering: queue.OrderingKey}), poll, restarted},
		{"retry delay", inStream, lease(queue.Config{}, groups.Nack), poll, exact},
		{"deferred retry", inStream, lease(queue.Config{MaxInFlight: 2}, groups.Nack), poll, exact},
		{"delayed record", inStream, func(p *process) bool {
			due := record.FormatDeliveryTime(time.Now().Add(timedPeriod))
			headers, _ := record.AddHeader(nil, record.DeliverAtHeader, due)
			return publish(p, headers)
		}, poll, timedSkew + exact},
		{"message ID", inStream, func(p *process) bool {
			return patch(p, catalog.Patch{DedupWindow: new(timedPeriod)}) && publishID(p)
		}, publishID, restarted},
		{"retention", inStream, func(p *process) bool {
			return patch(p, catalog.Patch{Retention: &model.Retention{MaxAge: timedPeriod}}) && publish(p, nil)
		}, func(p *process) bool {
			start, _, _ := p.contents(inStream(p))
			return start > 0
		}, restarted},
	}...)
}

func timedKafkaFeatures() []timedFeature {
	caller := coordinator.Caller{
		Key:    coordinator.Key{Tenant: "t", Namespace: "n", Name: "timed"},
		MayUse: func(string) bool { return true }, MayUseAnyTopic: func() bool { return true },
	}
	outsider := coordinator.Sender{Generation: -1}
	locate := func(p *process) *shard.Shard {
		s, err := p.kafkaGroups().Locate(p.ctx, caller.Key)
		p.w.must(err)
		return s
	}
	// The commit of an outsider fails while the group has a member.
	commit := func(p *process) bool {
		commits := make([]coordinator.Commit, 1)
		commits[0].Stream = p.stream("short")
		return p.kafkaGroups().Commit(p.ctx, caller, outsider, commits) == nil
	}
	return []timedFeature{
		{"Kafka offset", locate, commit, func(p *process) bool {
			offsets, err := p.kafkaGroups().Fetch(p.ctx, caller, outsider, nil)
			return err == nil && len(offsets) == 0
		}, timedPeriod},
		{"Kafka session", locate, func(p *process) bool {
			join := &consumer.Heartbeat{MemberID: "member", RebalanceTimeout: time.Hour, Names: []string{"short"}}
			_, err := p.kafkaGroups().ConsumerHeartbeat(p.ctx, caller, join, nil)
			return err == nil
		}, commit, timedPeriod},
	}
}

// kafkaGroups returns the coordinator of a process, and starts it on the first call. Only the scenario calls it.
func (p *process) kafkaGroups() *coordinator.Coordinator {
	if p.coordinator == nil {
		p.coordinator = coordinator.New(coordinator.Config{
			Settings: coordinator.Settings{OffsetRetention: timedPeriod, ConsumerSessionTimeout: timedPeriod},
			Catalog:  p.catalog, Tenants: quota.NewTable(0), Now: p.now, Elapsed: p.group.NowOffCore,
			Log: slog.New(slog.DiscardHandler),
		})
		p.movers.Go(func() { p.coordinator.Run(p.ctx) })
	}
	return p.coordinator
}

// pinLane makes a machine the leader of a lane, and waits until it leads.
func (w *world) pinLane(lane uint64, m *machine) {
	w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, m.name) })
	w.eventually(m.name+" leads", m.process.catalog.Lane(w.layout().Lane(lane)).Link().LeadsOffCore)
}

// The first machine has the true time and starts the period. The clocks of the other machines are skewed.
func TestNoPeriodEndsEarlyUnderNewLeader(t *testing.T) {
	changes := []struct {
		name    string
		maxLate time.Duration
		apply   func(*world, *shard.Shard)
	}{
		{"failover", 0, func(w *world, _ *shard.Shard) { w.powerCut(w.machines[0]) }},
		{"transfer", 0, func(w *world, s *shard.Shard) { w.pinLane(s.LaneID(), w.machines[1]) }},
		{"move", 0, func(w *world, s *shard.Shard) {
			p, lanes := w.machines[0].process, w.layout().DataLanes()
			request := catalog.MoveRequest{Stream: s.Stream(), Shard: s.Index(), ToLane: lanes[0].ID}
			if request.ToLane == s.LaneID() {
				request.ToLane = lanes[1].ID
			}
			w.pinLane(request.ToLane, w.machines[1])
			_, err := p.catalog.StartMove(p.ctx, request)
			w.must(err)
			w.expectMoveEnd(p.m, "")
		}},
		{"restart", timedPeriod, func(w *world, s *shard.Shard) {
			w.changeAllAddrs(nil)()
			w.pinLane(s.LaneID(), w.machines[1])
		}},
	}
	for _, feature := range timedFeatures() {
		for _, change := range changes {
			for _, skew := range []time.Duration{timedSkew, -timedSkew} {
				t.Run(fmt.Sprint(feature.name, "/", change.name, "/", skew), func(t *testing.T) {
					runScenario(t, 3, func(w *world, _ *history) {
						got := w.measurePeriod(feature, skew, change.apply)
						if got < timedPeriod-ttlResolution || got > timedPeriod+feature.maxLate+change.maxLate {
							t.Errorf("a period of %v has lasted %v", timedPeriod, got)
						}
					})
				})
			}
		}
	}
}

// The clocks agree when the period starts, and are wrong by years under the new leader.
func TestClockErrorOfAYearNeitherEndsNorProlongsPeriods(t *testing.T) {
	const year = 365 * 24 * time.Hour
	// These periods follow the wall clock of the majority, and are suspended if there is no majority.
	wallClockFeatures := []string{"Kafka offset", "delayed record", "retention"}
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
		change := func(w *world, s *shard.Shard) {
			w.powerCut(w.machines[0])
			if tt.restarts {
				w.powerCut(w.machines[1])
				w.powerCut(w.machines[2])
			}
			for i, m := range w.machines {
				m.skew.Store(int64(tt.skews[i]))
			}
			if tt.restarts {
				for _, m := range w.machines {
					w.boot(m)
				}
				w.pinLane(s.LaneID(), w.machines[1])
			}
		}
		hasMajority := tt.skews[1] == tt.skews[2]
		for _, feature := range timedFeatures() {
			usesWallClock := slices.Contains(wallClockFeatures, feature.name)
			if usesWallClock && hasMajority {
				continue
			}
			longest := timedPeriod + feature.maxLate
			if tt.restarts {
				longest += timedPeriod
			}
			t.Run(feature.name+"/"+tt.name, func(t *testing.T) {
				runScenario(t, 3, func(w *world, _ *history) {
					got := w.measurePeriod(feature, 0, change)
					if got < timedPeriod-ttlResolution || got > longest && !usesWallClock {
						w.t.Errorf("a period of %v has lasted %v", timedPeriod, got)
					}
				})
			})
		}
	}
}

// measurePeriod starts the period of a feature, changes the leader of its shard, and returns the true duration.
func (w *world) measurePeriod(f timedFeature, skew time.Duration, change func(*world, *shard.Shard)) time.Duration {
	first := w.machines[0]
	for _, m := range w.machines {
		m.drift.Store(0)
		m.skew.Store(int64(skew))
	}
	first.skew.Store(0)
	s := f.locate(first.process)
	w.pinLane(s.LaneID(), first)
	sleep(time.Second)
	start := time.Now()
	if !f.start(first.process) {
		w.t.Fatal("the period has not started")
	}
	sleep(time.Second)
	change(w, s)
	for ; time.Since(start) < 4*timedPeriod; sleep(100 * time.Millisecond) {
		for _, p := range w.running() {
			if f.locate(p).ServedLocally() && f.hasEnded(p) {
				return time.Since(start)
			}
		}
	}
	return time.Since(start)
}

// Versions serve as fencing tokens, so they must increase although an in-memory cache loses its contents.
func TestInMemoryVersionsIncreaseUnderLeaderWithSlowerClock(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		for _, m := range w.machines {
			m.skew.Store(0)
		}
		first := w.machines[0].process
		first.m.skew.Store(int64(timedSkew))
		config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "locks", Kind: model.KindCache}
		w.must(first.catalog.CreateStreamWithParents(first.ctx, config))
		sleep(time.Second)
		var previous record.Offset
		for _, m := range w.machines {
			p := m.process
			s := p.catalog.Caches().Resolve([]byte("t"), []byte("n"), []byte("locks")).Shards()[0]
			w.pinLane(s.LaneID(), m)
			r := &kv.Request{Op: kv.PutValue, Key: []byte("lock")}
			w.must(doCache(p.ctx, s, r))
			if r.Outcome != model.Succeeded || r.CurrentVersion <= previous {
				w.t.Errorf("%s: %v with version %d after version %d", m.name, r.Outcome, r.CurrentVersion, previous)
			}
			previous = r.CurrentVersion
		}
	})
}

// locker takes a lock without ever releasing it, and checks that it is not granted again within its TTL.
func (b *history) locker() {
	var heldUntil time.Time
	b.runClient(func(p *process, rng *rand.Rand) bool {
		ttl := 500 * time.Millisecond << rng.IntN(5)
		r := &kv.Request{Op: kv.PutValue, Key: []byte("lock"), Condition: kv.IfAbsent, TTL: ttl}
		sent := time.Now()
		err := doCache(p.ctx, p.shard("cache", 0), r)
		if err != nil || p.ctx.Err() != nil || r.Outcome != model.Succeeded || !r.Applied {
			return true
		}
		if early := time.Until(heldUntil); early > ttlResolution {
			b.w.logf("the lock is granted early")
			b.w.t.Errorf("the lock was granted again %v before the end of its TTL", early)
		}
		heldUntil = sent.Add(ttl)
		return true
	})
}

// randomSkew returns an offset for the wall clock of a machine, in nanoseconds. Brokers can observe only the
// differences between their clocks. No offset is positive, so that a delivery time is never reached early.
func (w *world) randomSkew(m *machine) int64 {
	return -int64(w.jitter("clock of "+m.name, 4*time.Second))
}

// A replica that installs a snapshot keeps a slot whose offset is unchanged. With the anchor of an earlier leader,
// it would add the time that later leaders have not counted.
func TestEachClockAnchorHasANewOffset(t *testing.T) {
	const slotClock = 8
	runScenario(t, 3, func(w *world, _ *history) {
		p := w.machines[0].process
		s := p.shard("cache", 0)
		if !p.doCache(&kv.Request{Op: kv.PutValue, TTL: time.Hour}) {
			w.t.Fatal("the put has failed")
		}
		seen := map[record.Offset]bool{}
		for _, m := range w.machines {
			w.pinLane(s.LaneID(), m)
			sleep(time.Second)
			log := m.process.laneLog(s.LaneID())
			_, offset, found, err := log.ReadSnapshotSlotOffCore(s.ID(), slotClock)
			if err != nil || !found || seen[offset] {
				w.t.Errorf("the anchor of %s has offset %d after %v (found %v, error %v)", m.name, offset, seen, found, err)
			}
			seen[offset] = true
		}
	})
}
