package probe

import (
	"slices"
	"testing"
	"time"

	"felix/core/golden"
	"felix/replicate"
	"felix/wal/record"
)

const ms = time.Millisecond

// A behaviour returns the round trip and the report for a probe that is sent at the given time.
type behaviour func(now time.Duration) (time.Duration, Report)

func constant(trip time.Duration, r Report) behaviour {
	return func(time.Duration) (time.Duration, Report) { return trip, r }
}

var (
	healthy  = constant(2*ms, Report{DiskDelay: ms})
	slowDisk = constant(2*ms, Report{DiskDelay: 20 * ms})
)

// An observer drives the detector of a broker whose targets are the brokers 1 and 2.
type observer struct {
	Detector
	now       time.Duration
	responses []response
}

type response struct {
	from          replicate.NodeID
	sentAt, dueAt time.Duration
	report        Report
}

func newObserver(first behaviour) *observer {
	o := new(observer)
	o.SetTargets([]replicate.NodeID{1, 2})
	o.runUntilChange(time.Minute, first, healthy)
	return o
}

// runUntilChange returns the time until the number of suspects changes, or limit. Broker 1 behaves like first, and the
// other two brokers like others.
func (o *observer) runUntilChange(limit time.Duration, first, others behaviour) time.Duration {
	start, before := o.now, len(o.Suspects(o.now))
	for o.now-start < limit && len(o.Suspects(o.now)) == before {
		for id, behave := range map[replicate.NodeID]behaviour{1: first, 2: others} {
			trip, report := behave(o.now)
			o.OnSent(id, o.now)
			o.responses = append(o.responses, response{id, o.now, o.now + trip, report})
		}
		_, own := others(o.now)
		o.now += Interval
		o.responses = slices.DeleteFunc(o.responses, func(r response) bool {
			if r.dueAt <= o.now {
				o.OnResponse(r.from, r.sentAt, r.dueAt, r.report)
			}
			return r.dueAt <= o.now
		})
		o.Sample(o.now, own)
	}
	return o.now - start
}

func TestOnlyOutliersBecomeSuspects(t *testing.T) {
	lateEvery := func(period time.Duration) behaviour {
		return func(now time.Duration) (time.Duration, Report) {
			if now%period == 0 {
				return 45 * ms, Report{}
			}
			return healthy(now)
		}
	}
	loaded := constant(2*ms, Report{DiskDelay: ms, CPUUse: 400 * ms, NetworkBytesPerSec: 2 << 20})
	for name, test := range map[string]struct {
		first, others behaviour
		cause         Cause // empty if there must be no suspect
		within        time.Duration
	}{
		"slow disk":          {slowDisk, healthy, Disk, 500 * ms},
		"slow link":          {constant(30*ms, Report{}), healthy, Network, 500 * ms},
		"starved":            {constant(45*ms, Report{CPUDelay: 90 * ms, CPUUse: 30 * ms}), loaded, CPU, 500 * ms},
		"frozen":             {constant(time.Hour, Report{}), healthy, Silence, 500 * ms},
		"10 % are late":      {lateEvery(10 * Interval), healthy, Network, 10 * time.Second},
		"slow at equal load": {constant(30*ms, Report{NetworkBytesPerSec: 2 << 20}), loaded, Network, 500 * ms},
		"hot leader with a slow disk": {
			constant(2*ms, Report{DiskDelay: 50 * ms, NetworkBytesPerSec: 6 << 20}), loaded, Disk, 500 * ms,
		},
		"1 % are late":        {first: lateEvery(100 * Interval), others: healthy},
		"all disks are slow":  {first: slowDisk, others: constant(2*ms, Report{DiskDelay: 8 * ms})},
		"slow observer":       {first: constant(300*ms, Report{}), others: constant(300*ms, Report{})},
		"hot leader's link":   {first: constant(200*ms, Report{NetworkBytesPerSec: 6 << 20}), others: loaded},
		"hot leader's thread": {first: constant(30*ms, Report{CPUDelay: 30 * ms, CPUUse: time.Second}), others: loaded},
	} {
		o := newObserver(healthy)
		took := o.runUntilChange(time.Minute, test.first, test.others)
		suspects := o.Suspects(o.now)
		if suspects[1].Cause != test.cause || suspects[2].Cause != "" || test.cause != "" && took > test.within {
			t.Errorf("%s: the suspects after %v are %v", name, took, suspects)
		}
	}
}

func TestBacklogOfAStarvedBrokerIsNoNetworkFault(t *testing.T) {
	// The broker responds to the probes of a second at once.
	starved := func(now time.Duration) (time.Duration, Report) {
		return time.Second - now%time.Second, Report{CPUDelay: 90 * ms}
	}
	o := newObserver(healthy)
	o.runUntilChange(time.Minute, starved, healthy)
	o.runUntilChange(5*time.Second, starved, healthy)
	for range 40 {
		o.runUntilChange(Interval, starved, healthy)
		if got := o.Suspects(o.now)[1].Cause; got != CPU {
			t.Fatalf("the cause is %q", got)
		}
	}
}

func TestOnlyFrozenDiskIsSuspectAmongIdleDisks(t *testing.T) {
	o, idle := newObserver(healthy), constant(2*ms, Report{})
	o.runUntilChange(time.Minute, idle, idle)
	if took := o.runUntilChange(time.Minute, slowDisk, idle); took != time.Minute {
		t.Errorf("the suspects are %v", o.Suspects(o.now))
	}
	o.runUntilChange(time.Minute, constant(2*ms, Report{DiskDelay: time.Minute}), idle)
	if got := o.Suspects(o.now); got[1].Cause != Disk {
		t.Errorf("with a frozen disk, the suspects are %v", got)
	}
}

func TestHotSenderOnThinLinkIsExcusedUntilItsTransferEnds(t *testing.T) {
	queued := constant(100*ms, Report{})
	for burstBytes, isExcused := range map[uint64]bool{0: false, 200e3: true} {
		o := newObserver(healthy)
		o.SetSlowSenders([]replicate.NodeID{1})
		o.runUntilChange(time.Second, constant(2*ms, Report{NetworkBytesPerSec: burstBytes}), healthy)
		if took := o.runUntilChange(time.Minute, queued, healthy); (took == time.Minute) != isExcused {
			t.Errorf("after a burst of %d bytes, the suspects are %v", burstBytes, o.Suspects(o.now))
		}
		o.SetSlowSenders(nil)
		o.runUntilChange(time.Second, queued, healthy)
		if got := o.Suspects(o.now); got[1].Cause != Network {
			t.Errorf("after the transfer, the suspects are %v", got)
		}
	}
}

func TestBrokersThatTakeTurnsAtBeingSlowAreNoSuspects(t *testing.T) {
	o, strained := newObserver(healthy), constant(2*ms, Report{CPUDelay: 40 * ms, DiskDelay: ms})
	for range 10 {
		o.runUntilChange(time.Second, healthy, strained)
		o.runUntilChange(3*time.Second, constant(2*ms, Report{DiskDelay: 80 * ms}), healthy)
		if suspects := o.Suspects(o.now); suspects != nil {
			t.Fatalf("the suspects are %v", suspects)
		}
	}
}

func TestRetransmissionsOnAllLinksMakeNoSuspect(t *testing.T) {
	retransmitted := func(now time.Duration) (time.Duration, Report) {
		return max(260*ms-now%time.Second, 2*ms), Report{}
	}
	o := newObserver(healthy)
	o.runUntilChange(2*time.Second, retransmitted, healthy)
	if o.Suspects(o.now) == nil {
		t.Error("the first victim is no suspect")
	}
	o.runUntilChange(time.Second, healthy, retransmitted)
	o.runUntilChange(2*time.Second, healthy, retransmitted)
	o.runUntilChange(2*time.Second, healthy, healthy)
	o.runUntilChange(2*time.Second, retransmitted, healthy)
	if suspects := o.Suspects(o.now); suspects != nil {
		t.Errorf("the suspects are %v", suspects)
	}
	if took := o.runUntilChange(time.Minute, constant(time.Hour, Report{}), healthy); took > 2*time.Second {
		t.Errorf("a stall was found after %v", took)
	}
}

func TestDistantBrokerIsNoSuspect(t *testing.T) {
	if o := newObserver(constant(130*ms, Report{})); o.Suspects(o.now) != nil {
		t.Errorf("the suspects are %v", o.Suspects(o.now))
	}
}

func TestProbationDoublesWithEachRelapse(t *testing.T) {
	o := newObserver(healthy)
	expect := func(want time.Duration) {
		t.Helper()
		o.runUntilChange(time.Second, slowDisk, healthy)
		if took := o.runUntilChange(time.Minute, slowDisk, healthy); took != time.Minute {
			t.Fatalf("the suspicion has changed after %v of the fault", took)
		}
		if got := o.runUntilChange(time.Hour, healthy, healthy); got != want {
			t.Fatalf("the probation has lasted %v, want %v", got, want)
		}
	}
	for _, seconds := range []time.Duration{10, 20, 40, 80, 160, 160} {
		expect(seconds * time.Second)
	}
	o.runUntilChange(relapsePeriod+time.Second, healthy, healthy)
	expect(minProbation)
	o.Forget(1)
	o.SetTargets([]replicate.NodeID{1, 2})
	o.runUntilChange(time.Second, healthy, healthy)
	expect(minProbation)
}

func TestVerdictNeedsMostObservers(t *testing.T) {
	severe, mild := Suspicion{Disk, severeDelay, false}, Suspicion{Network, severeDelay - 1, false}
	for _, test := range []struct {
		members    int
		suspicions []Suspicion
		want       Suspicion
	}{
		{2, []Suspicion{severe}, Suspicion{}},
		{3, []Suspicion{severe}, Suspicion{}},
		{3, []Suspicion{mild, severe}, mild},
		{4, []Suspicion{severe, mild, severe}, severe},
		{5, []Suspicion{severe, severe}, Suspicion{}},
		{64, []Suspicion{severe, severe, severe}, severe},
	} {
		if got, ok := Verdict(test.suspicions, test.members); got != test.want || ok != (got.Cause != "") {
			t.Errorf("%v of %d members give %v, %v", test.suspicions, test.members, got, ok)
		}
	}
}

func TestEveryBrokerHasUpToFourObservers(t *testing.T) {
	members := []replicate.NodeID{1, 2}
	for id := replicate.NodeID(5); id < 12; id++ {
		members = append(members, id)
		observers := map[replicate.NodeID]int{}
		for _, self := range members {
			for _, target := range ChooseTargets(members, self) {
				observers[target]++
			}
		}
		for _, member := range members {
			if observers[member] != min(len(members)-1, 4) {
				t.Errorf("broker %d of %v has %d observers", member, members, observers[member])
			}
		}
	}
}

func TestWorkMeterFollowsTheRates(t *testing.T) {
	var m WorkMeter
	var r Report
	for now := Interval; now <= 10*time.Second; now += Interval {
		r = m.Update(now, now/2, uint64(now/ms))
	}
	if r.CPUUse.Round(ms) != 500*ms || r.NetworkBytesPerSec < 990 || r.NetworkBytesPerSec > 1000 {
		t.Errorf("the rates are %+v", r)
	}
}

func TestFormats(t *testing.T) {
	want := Report{CPUDelay: ms, DiskDelay: 2 * ms, CPUUse: 3 * ms, NetworkBytesPerSec: 4}
	f := record.NewDecoder(golden.Check(t, "testdata/report.bin", want.Append(nil)))
	if got := DecodeReport(&f); got != want || !f.Done() {
		t.Errorf("the report decodes to %+v", got)
	}
	golden.JSON(t, "testdata/suspicions.json", []Suspicion{
		{CPU, 1, true}, {Network, 2, false}, {Disk, 3, false}, {Silence, 4, false},
	})
}
