package queue

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// An admissionTest is a durable shard whose wall clock the test controls.
type admissionTest struct {
	*broker
	s          *shard.Shard
	wallMicros atomic.Int64
	limits     Limits
	disk       *faultfs.Disk
	streams    *shardtest.Catalog
}

func newAdmissionTest(t *testing.T, limits Limits, config queuestate.Config) *admissionTest {
	a := &admissionTest{limits: limits, disk: faultfs.New(256 << 20), streams: &shardtest.Catalog{}}
	a.wallMicros.Store(1e15)
	a.open(t)
	must(a.T, a.s, &Admin{Op: Configure, Config: config})
	return a
}

func (a *admissionTest) open(t *testing.T) {
	o := shardtest.Options{SkipOwnerChecks: true, Host: shard.HostConfig{NowMicros: a.wallMicros.Load}}
	o.Setup = withLimits(a.limits).Setup
	// The first segment must hold all writes of a test that stalls the disk.
	log := wal.Options{FS: a.disk, SegmentBytes: 8 << 20, FirstSegmentBytes: 8 << 20}
	a.broker = openBroker(t, o, shardtest.Durable{Dir: "d", Streams: a.streams, WAL: log})
	a.s = a.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
}

// restart stops the broker, cleanly or by a power cut, and starts it again.
func (a *admissionTest) restart(t *testing.T, isPowerCut bool) {
	var disk *faultfs.Disk
	if isPowerCut {
		disk = a.disk.Crash(faultfs.DropUnsynced, nil)
	}
	a.Close()
	if !isPowerCut {
		disk = a.disk.CrashProcess()
	}
	a.disk = disk
	a.open(t)
}

// pass advances both clocks.
func (a *admissionTest) pass(d time.Duration) {
	a.wallMicros.Add(d.Microseconds())
	a.advanceGroups(a.s, d)
}

// newBatch returns a batch with a record for each key. An empty string is no key.
func (a *admissionTest) newBatch(delay time.Duration, keys []string) *shard.Append {
	var headers record.Headers
	if delay != 0 {
		due := time.UnixMicro(a.wallMicros.Load()).Add(delay)
		headers, _ = record.AddHeader(nil, record.DeliverAtHeader, record.FormatDeliveryTime(due))
	}
	var batch []byte
	for _, key := range keys {
		batch = record.AppendWithAttributes(batch, key, key != "", headers, nil)
	}
	return &shard.Append{Records: batch, RecordCount: uint32(len(keys)), HasAttributes: true}
}

// add publishes the result of newBatch.
func (a *admissionTest) add(delay time.Duration, keys ...string) {
	done := a.Publish(a.s, a.newBatch(delay, keys))
	shardtest.Check(a.T, "outcome", done.Outcome, model.Appended)
	a.Eventually(a.s, "the records are delivered", func(*core.Loop) bool { return a.s.Stats().Delivered == a.s.Stats().Appended })
}

// expect polls without waiting, and compares the offsets that it receives.
func (a *admissionTest) expect(description, want string) {
	a.T.Helper()
	r := must(a.T, a.s, &Poll{MaxRecords: 100})
	defer r.Release()
	records, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	shardtest.Check(a.T, "error", err, nil)
	var got []string
	for _, rec := range records {
		got = append(got, fmt.Sprint(rec.Offset))
	}
	shardtest.Check(a.T, description, strings.Join(got, " "), want)
}

func (a *admissionTest) settle(op SettleOp, offsets ...record.Offset) {
	a.T.Helper()
	for _, o := range offsets {
		must(a.T, a.s, &Settle{Op: op, Offset: o})
	}
}

func (a *admissionTest) administer(op AdminOp, offsets ...record.Offset) {
	a.T.Helper()
	for _, o := range offsets {
		must(a.T, a.s, &Admin{Op: op, Offset: o})
	}
}

var byKey = queuestate.Config{Ordering: queuestate.OrderingKey}

func TestKeyOrderSurvivesRestarts(t *testing.T) {
	for _, isPowerCut := range []bool{false, true} {
		a := newAdmissionTest(t, Limits{}, byKey)
		a.add(0, "a", "a", "b", "", "", "b", "a")
		a.expect("the first record of each key, and all records without a key", "0 2 3 4")
		shardtest.Check(t, "ack of a waiting record", doGroup(a.T, a.s, &Settle{Op: Ack, Offset: 1}).Outcome, model.StaleClaim)
		a.wallMicros.Add(time.Hour.Microseconds())
		a.restart(t, isPowerCut)
		a.expect("the leases continue, although the clock has stepped", "")
		a.settle(Ack, 2, 3, 4)
		a.expect("the next record of b", "5")
		a.settle(Ack, 5)
		a.pass(31 * time.Second)
		a.expect("the expired record", "0")
		info := a.info(a.s)
		shardtest.Check(t, "blocked and lag", fmt.Sprint(info.KeyBlocked, info.Lag()), "2 2")
	}
}

// A key-ordered poll holds frames while it waits for the commit of its delivery. Its caller releases them
// only after a success.
func TestFailedPollHoldsNoFrames(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.expect("a poll that makes the shard fill its ring", "")
	a.add(0, "a")
	done := make(groupDone[*Poll], 1)
	a.On(a.s, func(l *core.Loop) {
		poll := &Poll{Header: Header{Group: "g", Done: done}, MaxRecords: 1}
		Submit(l, a.s, poll)
		shardtest.Check(t, "frames before the commit", len(poll.frames), 1)
		a.s.Stream().MarkDeleted()
		shard.CloseForTest(l, a.s)
	})
	shardtest.Check(t, "outcome", waitGroup(a.T, done).Outcome, model.StreamDeleted)
	shardtest.Check(t, "bytes held", a.Slabs.InUseBytes(), 0)
}

func TestDeadLetterPolicies(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{Ordering: queuestate.OrderingKey, BlockOnDeadLetter: true})
	a.add(0, "a", "a", "a", "a")
	a.expect("first", "0")
	a.settle(DeadLetter, 0)
	a.restart(t, false)
	a.expect("the dead letter blocks", "")
	a.administer(Redrive, 0)
	a.expect("the redriven record", "0")
	a.settle(DeadLetter, 0)
	a.administer(DiscardDeadLetter, 0)
	a.expect("after the discard", "1")
	a.settle(DeadLetter, 1)
	must(a.T, a.s, &Admin{Op: Configure, Config: byKey})
	a.expect("the key continues", "2")
	a.administer(Redrive, 1)
	a.expect("the redriven record waits for its key", "")
	a.settle(Ack, 2)
	a.expect("the redriven record goes first", "1")
}

func TestDelayedRecordsWaitOnlyForTheirTime(t *testing.T) {
	for _, isPowerCut := range []bool{false, true} {
		a := newAdmissionTest(t, Limits{MaxInFlight: 3}, queuestate.Config{})
		a.add(time.Hour, make([]string, 20_000)...)
		a.add(time.Minute, "")
		a.add(-time.Hour, "")
		a.restart(t, isPowerCut) // the scan reads from the disk
		a.expect("the record whose time has passed", "20001")
		a.settle(Ack, 20001)
		a.restart(t, isPowerCut)
		info := a.info(a.s)
		shardtest.Check(t, "delayed, in flight and lag", fmt.Sprint(info.Delayed, info.InFlight, info.Lag()), "20001 0 0")

		waiting := submitGroup(a.T, a.s, &Poll{MaxRecords: 10, Wait: true})
		a.pass(time.Minute - time.Millisecond)
		a.expect("nothing is early", "")
		a.pass(leaseCheckInterval)
		r := waitGroup(a.T, waiting)
		shardtest.Check(t, "the waiting poll", fmt.Sprint(r.Claims[0].From, len(r.Claims), r.FirstNewOffset), "20000 1 0")
		r.Release()
		a.settle(Ack, 20000)

		a.wallMicros.Add(-time.Hour.Microseconds())
		a.pass(time.Hour)
		a.expect("a clock that was set back postpones the delivery", "")
		a.wallMicros.Add(time.Hour.Microseconds())
		a.pass(clockCheckInterval)
		a.expect("due records up to the limit", "0 1 2")
	}
}

func TestRetriesDoNotCountAsInFlight(t *testing.T) {
	a := newAdmissionTest(t, Limits{MaxInFlight: 2},
		queuestate.Config{RetryDelays: []time.Duration{time.Minute}, MaxAttempts: 2})
	a.add(0, "", "", "", "", "")
	a.expect("first", "0 1")
	a.settle(Nack, 0, 1)
	a.expect("the retries block nothing", "2 3")
	a.settle(Ack, 2, 3)
	a.restart(t, true)
	a.pass(time.Minute)
	a.expect("the last attempt is delivered alone", "0")
	a.settle(Nack, 0)
	a.waitDeadLetters(a.s, 1)
}

func TestStuckKeyStopsAtTheBacklogLimit(t *testing.T) {
	a := newAdmissionTest(t, Limits{MaxKeyBacklog: 10_000}, byKey)
	a.add(0, slices.Repeat([]string{"stuck"}, 10_001)...)
	a.add(0, "other", "stuck", "later")
	a.expect("the stuck key", "0")
	a.expect("the other key", "10001")
	a.expect("at the limit", "")
	shardtest.Check(t, "backlog full", a.info(a.s).BacklogFull, true)
	a.settle(Ack, 0)
	a.expect("the stuck key", "1")
	a.expect("the key behind the limit", "10003")
}

func TestSeekDeleteAndRetentionDropDeferredRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(time.Hour, slices.Repeat([]string{"a"}, 40_000)...)
	a.add(0, "a")
	a.expect("all wait", "")
	a.Trim(a.s, 40_000)
	a.expect("the key is free", "40000")
	shardtest.Check(t, "lost", a.info(a.s).LostRecords, 40_000)

	a.add(time.Hour, "b")
	a.expect("delayed", "")
	must(a.T, a.s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	a.add(time.Hour, "c")
	a.expect("delayed", "")
	shardtest.Check(t, "delayed after the seek", a.info(a.s).Delayed, 1)
	must(a.T, a.s, &Admin{Op: Delete})
	a.restart(t, true)
	must(a.T, a.s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	a.pass(2 * time.Hour)
	a.expect("a new group of the same name inherits nothing", "")
}

func TestOrderingStartsOnlyWithoutUnsettledRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	a.add(0, "a")
	a.expect("unordered", "0")
	shardtest.Check(t, "outcome", doGroup(a.T, a.s, &Admin{Op: Configure, Config: byKey}).Outcome, model.GroupBusy)
	a.settle(Ack, 0)
	must(a.T, a.s, &Admin{Op: Configure, Config: byKey})
	a.add(0, "a", "a")
	a.expect("ordered", "1")
	must(a.T, a.s, &Admin{Op: Configure})
	a.add(0, "a")
	a.expect("a new record is unordered", "3")
	a.settle(Ack, 1)
	a.expect("the waiting record is not forgotten", "2")
}

// The records that a group has made ready do not use up the quota of other groups.
func TestQuotaCountsOnlyDeliveredRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.s.Tenant().SetLimit(quota.RecordsInFlight, 3)
	a.add(0, "a", "b", "c", "d", "e")
	must(a.T, a.s, &Poll{MaxRecords: 1}).Release()
	other := must(a.T, a.s, &Poll{Header: Header{Group: "other"}, MaxRecords: 1})
	shardtest.Check(t, "claims of another group", len(other.Claims), 1)
	other.Release()
	a.expect("the rest of the quota", "1")
	a.settle(Ack, 0, 1)
	a.expect("after the acks", "2 3")
}

func TestDeadLettersFromBeforeKeyOrderAreRedrivenInOrder(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	a.add(0, "a", "a", "b")
	a.expect("unordered", "0 1 2")
	a.settle(DeadLetter, 0, 1, 2)
	must(a.T, a.s, &Admin{Op: Configure, Config: byKey})
	a.restart(t, false)
	a.administer(Redrive, 0, 1, 2)
	a.expect("one record of each key", "0 2")
	a.settle(Ack, 0)
	a.expect("the second record of a", "1")
}

func TestScanWaitsForTheCommitOfManyDeferrals(t *testing.T) {
	const blocked = maxUncommittedDeferrals + 2*maxAdmissionRecords
	a := newAdmissionTest(t, Limits{MaxKeyBacklog: 2 * blocked}, byKey)
	a.add(0, "stuck")
	a.expect("the stuck key", "0")
	for range blocked / maxAdmissionRecords {
		a.add(0, slices.Repeat([]string{"stuck"}, maxAdmissionRecords)...)
	}
	a.add(0, "other")
	stalled, resumeDisk := context.WithCancel(t.Context())
	defer resumeDisk()
	a.disk.OnOp(func(faultfs.Op) { <-stalled.Done() })
	done := submitGroup(a.T, a.s, &Poll{MaxRecords: 1})
	a.Eventually(a.s, "the scan waits for a commit", func(*core.Loop) bool {
		scan := groupsOf(a.s).scanner.scans["g"]
		return slices.Contains(a.s.Changelog().Stats().CommitWaiters, changelog.CommitWaiter(scan))
	})
	resumeDisk()
	r := waitGroup(a.T, done)
	defer r.Release()
	records, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	if err != nil || len(records) != 1 || records[0].Offset != blocked+1 {
		t.Fatalf("the poll returned %v, %v; want the record of the other key", records, err)
	}
}

// A consumer still works on a record after a trim has deleted it, so the record's successor must wait for the lease.
func TestTrimKeepsTheOrderOfLeasedRecords(t *testing.T) {
	endings := map[string]struct {
		endLease func(*admissionTest)
		lost     uint64
	}{
		"ack":         {func(a *admissionTest) { a.settle(Ack, 0) }, 1},
		"nack":        {func(a *admissionTest) { a.settle(Nack, 0) }, 2},
		"dead letter": {func(a *admissionTest) { a.settle(DeadLetter, 0) }, 2},
		"expiry":      {func(a *admissionTest) { a.pass(31 * time.Second) }, 2},
	}
	for order, config := range map[string]queuestate.Config{"key": byKey, "shard": {MaxInFlight: 1}} {
		for name, ending := range endings {
			t.Run(order+"/"+name, func(t *testing.T) {
				a := newAdmissionTest(t, Limits{}, config)
				a.add(0, "a", "a", "a")
				a.expect("the first record", "0")
				a.Trim(a.s, 2)
				a.expect("during the lease", "")
				shardtest.Check(t, "lost during the lease", a.info(a.s).LostRecords, 1)
				if config.Ordering == queuestate.OrderingKey { // Only these leases restart with the broker.
					a.restart(t, false)
					a.expect("after a restart", "")
				}
				ending.endLease(a)
				a.expect("after the lease", "2")
				shardtest.Check(t, "lost", a.info(a.s).LostRecords, ending.lost)
			})
		}
	}
}

func TestTrimFreesTheKeysBetweenLeasedRecords(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "b", "a", "c", "d", "b", "a", "b", "c", "d")
	a.expect("the first record of each key", "0 1 3 4")
	a.settle(Nack, 0, 3)
	a.Trim(a.s, 6)
	a.expect("the keys without a lease", "6 8")
	shardtest.Check(t, "lost", a.info(a.s).LostRecords, 4)
}

func TestRecordThatIsTrimmedBeforeItsReadFreesItsKey(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "a")
	a.restart(t, false) // The records are now only on disk.
	poll := must(a.T, a.s, &Poll{MaxRecords: 1})
	defer poll.Release()
	a.Trim(a.s, 1)
	runtime.GC() // This empties the read-ahead cache.
	records, err := poll.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	shardtest.Check(t, "records and error", fmt.Sprint(len(records), err), "0 <nil>")
	a.expect("the next record", "1")
}

func TestCorruptionKeepsTheLeasesOfOtherDeliveries(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "b", "a", "b")
	poll := must(a.T, a.s, &Poll{MaxRecords: 1})
	poll.Release()
	a.expect("another delivery", "1")
	must(a.T, a.s,
		&Member{Op: skipLost, DeliveryID: poll.DeliveryID, Claims: []queuestate.RecordRange{{From: 0, To: 2}}})
	a.expect("only the key of the failed read", "2")
}

func TestTrimmedLeaseHasAnAgeButNoDeadLetter(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "a")
	poll := must(a.T, a.s, &Poll{MaxRecords: 1})
	poll.Release()
	a.Trim(a.s, 1)
	info := a.info(a.s)
	shardtest.Check(t, "oldest time", inspect.FirstAppendTime(t.Context(), a.s, info.Position, info.Tail).IsZero(), false)
	r := doGroup(a.T, a.s, &Settle{Op: DeadLetter, Offset: 0, DeliveryID: poll.DeliveryID})
	shardtest.Check(t, "outcome", r.Outcome, model.StaleClaim)
	a.expect("the next record", "1")
}

// A redriven dead letter that waits for its key is neither in flight nor a dead letter, but it is not settled.
func TestLateSettlementOfWaitingRedriveIsStale(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.add(0, "a", "a")
	first := must(t, a.s, &Poll{MaxRecords: 1})
	deliveryID := first.DeliveryID
	first.Release()
	a.settle(DeadLetter, 0)
	a.expect("the key's next record", "1")
	a.administer(Redrive, 0)
	for op := Ack; op <= DeadLetter; op++ {
		for name, late := range map[string]*Settle{
			"first try":           {Op: op, DeliveryID: deliveryID},
			"resent":              {Op: op, DeliveryID: deliveryID, Resent: true},
			"by attempt":          {Op: op, Attempts: 1},
			"without delivery ID": {Op: op},
		} {
			shardtest.Check(t, fmt.Sprintf("operation %d, %s", op, name), doGroup(t, a.s, late).Outcome, model.StaleClaim)
		}
	}
	a.settle(Ack, 1)
	a.expect("the redriven record", "0")
}
