package queue

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

// A tableTest is an admissionTest whose shard is compacted by key, but only during calls of compact.
type tableTest struct {
	*admissionTest
	cleaner *compaction.Cleaner
}

func newTableTest(t *testing.T, config queuestate.Config) *tableTest {
	a := newAdmissionTest(t, Limits{}, config)
	// A restart moves the clock up to the real time of the lane's last write, which would end all leases.
	a.wallMicros.Store(1e16)
	table := &tableTest{admissionTest: a}
	table.restart(t, false)
	return table
}

func (a *tableTest) restart(t *testing.T, isPowerCut bool) {
	a.admissionTest.restart(t, isPowerCut)
	a.cleaner = compactiontest.Start(a.Broker, 1<<20)
}

// compact runs a pass and waits for its sweep.
func (a *tableTest) compact() {
	a.T.Helper()
	settings := a.s.Stream().Settings()
	defer a.s.Stream().SetSettings(settings)
	settings.Compaction.Policy = model.CleanupCompact
	a.s.Stream().SetSettings(settings)
	shardtest.Check(a.T, "error of the pass", a.cleaner.Compact(a.T.Context(), a.s), nil)
	a.awaitSweep()
}

func (a *tableTest) awaitSweep() {
	a.info(a.s) // The first request after a restart starts a sweep.
	a.Eventually(a.s, "the end of the sweep", func(*core.Loop) bool { return groupsOf(a.s).sweeper.current == nil })
}

func (a *tableTest) put(keysAndValues ...string) {
	shardtest.Check(a.T, "outcome", a.Publish(a.s, compactiontest.Updates(keysAndValues...)).Outcome, model.Appended)
	a.Eventually(a.s, "the delivery", func(*core.Loop) bool { return a.s.Stats().Delivered == a.s.Stats().Appended })
}

// fetch returns the records of a poll without their payloads, and polls again if they were all removed.
func (a *tableTest) fetch(r *Poll) []Record {
	records, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	shardtest.Check(a.T, "error", err, nil)
	r.Release()
	if len(records) == 0 && r.HasRemovedRecords {
		return a.fetch(must(a.T, a.s, &Poll{MaxRecords: r.MaxRecords}))
	}
	for i := range records {
		records[i].Payload = nil
	}
	return records
}

func (a *tableTest) checkFinished() {
	a.T.Helper()
	a.expect("the last poll", "")
	if i := a.info(a.s); i.Position != i.Tail || i.Lag()+i.LostRecords+i.Delayed+i.InFlight+i.DeadLetters > 0 {
		a.T.Errorf("the group has not finished cleanly: %+v", i)
	}
}

func startAt(offset record.Offset) record.Start {
	return record.Start{Kind: record.StartOffset, Offset: offset}
}

func TestGapsCostNoChanges(t *testing.T) {
	batches := shardtest.Iterations(2, 100, 100)
	a := newTableTest(t, queuestate.Config{})
	a.put("first", "1")
	for range batches {
		a.put(slices.Repeat([]string{"k", "1"}, 10_000)...)
	}
	a.put("deleted", "1", "deleted", "")
	a.compact()
	a.pass(25 * time.Hour)
	a.compact()
	last := record.Offset(batches * 10_000)
	for _, config := range []queuestate.Config{{}, byKey} {
		must(t, a.s, &Admin{Op: Seek, Start: startAt(0)})
		must(t, a.s, &Admin{Op: Configure, Config: config})
		shardtest.Check(t, "lag", new(a.info(a.s)).Lag(), 2)
		before := a.s.Log().Changelog().Contents().Bytes
		a.expect("the survivors", fmt.Sprint(0, last))
		a.settle(Ack, 0, last)
		shardtest.Check(t, "lag before the trailing gap", new(a.info(a.s)).Lag(), 0)
		a.checkFinished()
		written := a.s.Log().Changelog().Contents().Bytes - before
		t.Logf("%d bytes of changes", written)
		shardtest.Check(t, "the changes are small", written > 0 && written < 1000, true)
	}
	shardtest.Check(t, "deliveries", CountersOf(a.s.Host()).Delivered.Load(), 4)
}

func TestRemovedRecordsReleaseTheirKey(t *testing.T) {
	for _, missesPass := range []bool{false, true} {
		a := newTableTest(t, byKey)
		a.add(time.Hour, "k")
		a.add(0, slices.Repeat([]string{"k"}, 5000)...)
		a.expect("behind a delayed record", "")
		if missesPass { // The leader fails before its sweep has done anything.
			a.On(a.s, func(*core.Loop) { groupsOf(a.s).sweeper.current = new(sweep) })
			a.s.Stream().SetSettings(model.Settings{Compaction: model.Compaction{Policy: model.CleanupCompact}})
			shardtest.Check(t, "error of the pass", a.cleaner.Compact(t.Context(), a.s), nil)
			a.restart(t, false)
			a.awaitSweep()
		} else {
			a.compact()
		}
		a.expect("the latest record", "5000")
		a.settle(Ack, 5000)
		a.checkFinished()
	}
}

func TestRemovedRecordIsNotDeadLettered(t *testing.T) {
	a := newTableTest(t, queuestate.Config{MaxAttempts: 1})
	a.put("k", "0", "k", "1", "k", "2", "k", "3")
	a.expect("all records", "0 1 2 3")
	a.settle(DeadLetter, 0)
	a.compact()
	a.settle(DeadLetter, 1)
	a.settle(Nack, 2)
	letters := must(t, a.s, &Admin{Op: ListDeadLetters}).DeadLetters
	shardtest.Check(t, "dead letters", len(letters), 1)
	_, err := ReadDeadLetterOffCore(t.Context(), a.s, letters[0])
	shardtest.Check(t, "error of reading the copy", err, nil)
	a.administer(Redrive, 0)
	a.restart(t, false)
	a.awaitSweep()
	a.expect("the copy", "0")
	a.settle(Ack, 0, 3)
	a.checkFinished()
}

func TestTrimLosesOnlySurvivors(t *testing.T) {
	a := newTableTest(t, queuestate.Config{})
	open := func() record.Offset {
		named := Header{Group: record.SubscriptionPrefix + "n"}
		return must(t, a.s, &Admin{Header: named, Op: SubscriptionOpen, SubscriberID: 9, Start: startAt(0)}).Position
	}
	open()
	for _, key := range []string{"a", "b", "c"} {
		a.add(0, slices.Repeat([]string{key}, 100)...)
	}
	a.compact()
	for _, step := range []struct {
		start record.Offset
		lost  uint64
	}{{50, 0}, {110, 1}} {
		a.Trim(a.s, step.start)
		shardtest.Check(t, "lost records", a.info(a.s).LostRecords, step.lost)
		shardtest.Check(t, "position of the subscriber", open(), 50)
	}
	first := a.fetch(must(t, a.s, &Poll{MaxRecords: 1}))[0]
	shardtest.Check(t, "offset and preceding loss", fmt.Sprint(first.Offset, first.LostBefore), "199 1")
	a.expect("the rest", "299")
}

// A tableModel predicts which records a group may receive from a compacted shard.
type tableModel struct {
	*tableTest
	rng      *rand.Rand
	config   queuestate.Config
	keys     []string                 // by offset
	removed  map[record.Offset]bool   // by a finished pass
	pending  map[record.Offset]uint16 // the unsettled records, with their attempts so far
	held     map[record.Offset]bool   // leased
	received uint64                   // since the last restart
	hasWaits bool                     // the run uses delays
}

func TestRandomGroupsOnCompactedShard(t *testing.T) {
	for seed := range shardtest.Iterations(4, 16, 200) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			config := []queuestate.Config{{}, byKey, {MaxInFlight: 1}, {MaxInFlight: 5}}[seed%4]
			config.MaxAttempts, config.Lease = 1000, time.Minute
			m := &tableModel{
				tableTest: newTableTest(t, config), rng: rand.New(rand.NewPCG(seed, 0)),
				config: config, hasWaits: seed%8 >= 4,
				removed: map[record.Offset]bool{}, pending: map[record.Offset]uint16{}, held: map[record.Offset]bool{},
			}
			for range 150 {
				m.step(t)
			}
			m.pass(10 * time.Second)
			m.hasWaits = false
			for m.poll(); len(m.held) > 0; m.poll() {
				m.settleSome(Ack, 1)
			}
			m.checkFinished()
		})
	}
}

func (m *tableModel) step(t *testing.T) {
	switch choice := m.rng.IntN(40); {
	case choice < 9:
		m.publish()
	case choice < 22:
		m.poll()
	case choice < 28:
		m.settleSome(Ack, 2)
	case choice < 33:
		m.settleSome(Nack, 2)
	case choice < 36:
		m.compact()
	case choice < 38:
		m.pass(200 * time.Millisecond)
	case choice < 39:
		m.info(m.s) // commits the deliveries
		m.restart(t, false)
		m.received = 0
		m.awaitSweep()
	default:
		from := record.Offset(m.rng.IntN(len(m.keys) + 1))
		must(t, m.s, &Admin{Op: Seek, Start: startAt(from)})
		clear(m.held)
		clear(m.pending)
		for o := from; int(o) < len(m.keys); o++ {
			m.pending[o] = 0
		}
	}
}

func (m *tableModel) publish() {
	first := len(m.keys)
	for range 1 + m.rng.IntN(30) {
		m.pending[record.Offset(len(m.keys))] = 0
		m.keys = append(m.keys, strings.Repeat("key", 1+m.rng.IntN(1+m.rng.IntN(80))))
	}
	m.add(m.randomDelay(), m.keys[first:]...)
}

func (m *tableModel) randomDelay() time.Duration {
	if m.hasWaits && m.rng.IntN(3) == 0 {
		return 500 * time.Millisecond
	}
	return 0
}

func (m *tableModel) compact() {
	m.tableTest.compact()
	for i, key := range m.keys {
		m.removed[record.Offset(i)] = slices.Contains(m.keys[i+1:], key)
	}
}

// settleSome applies op to about one in n of the leased records.
func (m *tableModel) settleSome(op SettleOp, n int) {
	for _, o := range slices.Sorted(maps.Keys(m.held)) {
		if m.rng.IntN(n) > 0 {
			continue
		}
		must(m.T, m.s, &Settle{Op: op, Offset: o, Delay: m.randomDelay()})
		delete(m.held, o)
		if op == Ack {
			delete(m.pending, o)
		}
	}
}

// isDeliverable reports whether a poll may receive a record, apart from its delay.
func (m *tableModel) isDeliverable(o record.Offset) bool {
	_, isPending := m.pending[o]
	isFull := m.config.MaxInFlight > 0 && len(m.held) >= int(m.config.MaxInFlight)
	if !isPending || isFull || m.removed[o] || m.held[o] {
		return false
	}
	for other := range m.pending {
		precedes := other < o && m.keys[other] == m.keys[o] && (m.held[other] || !m.removed[other])
		if precedes && m.config.Ordering == queuestate.OrderingKey {
			return false
		}
	}
	return true
}

func (m *tableModel) poll() {
	r := must(m.T, m.s, &Poll{MaxRecords: 1 + m.rng.IntN(12)})
	if r.isUncounted && len(r.frames) == 0 && m.rng.IntN(4) == 0 {
		m.compact() // between the claim and its read
	}
	records := m.fetch(r)
	for _, rec := range records {
		o := rec.Offset
		if !m.isDeliverable(o) || rec.Attempts != m.pending[o]+1 || rec.LostBefore > 0 {
			m.T.Fatalf("received %+v; removed: %v, attempts: %d, leased: %v", rec, m.removed[o], m.pending[o], m.held)
		}
		m.pending[o]++
		m.held[o] = true
		m.received++
	}
	shardtest.Check(m.T, "counted deliveries", CountersOf(m.s.Host()).Delivered.Load(), m.received)
	for o := range m.pending {
		if len(records) == 0 && !m.hasWaits && m.isDeliverable(o) {
			m.T.Fatalf("a poll was empty although offset %d is available: %+v", o, m.info(m.s))
		}
	}
}
