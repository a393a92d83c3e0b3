package health

import (
	"encoding/json"
	"fmt"
	"math"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/rbac"
)

var (
	baseTime = time.Date(2026, 12, 17, 3, 7, 0, 0, time.UTC)
	orders   = StreamName{"default", "default", "orders"}
)

// healthy returns the status of a three-broker cluster without problems.
func healthy() *Status {
	s := &Status{ReportingBroker: "a", Time: baseTime, Metrics: Metrics{}, Lanes: []Lane{{Name: "0", Leader: "a", DesiredReplicas: 3, InSyncReplicas: 3}}}
	for _, name := range []string{"a", "b", "c"} {
		s.Brokers = append(s.Brokers, Broker{
			Name: name, State: stateActive, LeaderLaneCount: 2, Version: "1", Uptime: day, CoreLoads: []float64{0.3, 0.3},
			Disk: Disk{Path: "/data", CapacityBytes: 100 << 30, FreeBytes: 50 << 30, SyncP99: 0.0004, BaselineSyncLatency: 0.0003},
		})
	}
	s.Streams = []Stream{{StreamName: orders, Traffic: Traffic{InRecordsPerSec: 3000}}}
	for lane := range uint64(3) {
		s.Streams[0].Shards = append(s.Streams[0].Shards, Shard{Traffic: Traffic{InRecordsPerSec: 1000}, Broker: "b", Lane: lane})
	}
	s.Subscribers = []Subscriber{{StreamName: orders, DisplayName: "billing", Lag: 0.1, MaxLag: minute}}
	return s
}

// A testEvaluator evaluates successive statuses on a simulated clock.
type testEvaluator struct {
	Evaluator
	now          time.Duration
	begun, ended int
}

// run evaluates a healthy status, modified by change, for the duration d and at least once.
func (c *testEvaluator) run(d time.Duration, change func(*Status)) (s *Status) {
	for end := c.now + max(d, 1); c.now < end; c.now += EvaluationInterval {
		s = healthy()
		change(s)
		begun, ended := c.Evaluator.Evaluate(s, c.now)
		c.begun, c.ended = c.begun+len(begun), c.ended+len(ended)
	}
	return s
}

// TestProblemsBeginPersistAndEnd drives each kind through three values: a value that raises the
// problem, a value that only keeps it open, and 0.
func TestProblemsBeginPersistAndEnd(t *testing.T) {
	type change func(s *Status, b *Broker, x float64)
	fault := func(code Code) change {
		return func(_ *Status, b *Broker, _ float64) { b.Faults = []Fault{{Code: code, Text: "sample fault"}} }
	}
	rows := map[Code]struct {
		begins, lasts float64
		wantText      string
		change        change
	}{
		CPUStarved: {0.06, 0.04, "echo max > /sys/x/cpu.max", func(_ *Status, b *Broker, x float64) {
			b.CPU = CPU{ThrottledFraction: x, CgroupLimitFile: "/sys/x/cpu.max"}
		}},
		DiskLost: {1, 0, "felix cluster invite --auto --no-wait", func(_ *Status, b *Broker, _ float64) { b.DataLost = true }},
		DiskFull: {1, 0, "trim x --before 2026-12-17T01:07:00.0Z --tenant t -n n", func(_ *Status, b *Broker, _ float64) {
			b.Disk.FreeBytes = 0
			b.Disk.Full, b.Disk.LargestStreams = true, []StreamUsage{{StreamName: StreamName{"t", "n", "x"}, Bytes: 90 << 30, OldestRecordAge: 4 * hour}}
		}},
		DiskSlow: {0.0021, 0.0019, "felix cluster drain b", func(_ *Status, b *Broker, x float64) {
			b.Disk.SyncP99, b.Disk.SyncLatencyFromLoad = Seconds(x)+1, 1
		}},
		DiskFilling: {23, 25, "set orders --retention 11h --tenant default -n default",
			func(_ *Status, b *Broker, x float64) {
				b.Disk.LargestStreams = []StreamUsage{{StreamName: orders, OldestRecordAge: hour}}
				b.Disk.ForecastUsage([]StreamUsage{{GrowthBytesPerSec: 1, RetentionHeadroomBytes: 1}, {StreamName: orders, GrowthBytesPerSec: 50 << 30 / 3600.0 / x, RetentionHeadroomBytes: math.Inf(1)}}, 0)
			}},
		ClockSkew: {1.1, 0.9, "1.1 s behind", func(_ *Status, b *Broker, x float64) { b.ClockSkew = Seconds(-x) }},
		NodeDown: {5, 0, "b has been unreachable", func(s *Status, b *Broker, x float64) {
			b.UnreachableFor, s.Brokers[2].UnreachableFor, s.Brokers[2].StoppedCleanly = Seconds(x), 50, true
		}},
		NoQuorum: {1, 0, "Bring back b or c", func(s *Status, _ *Broker, _ float64) {
			s.Lanes[0].Leader, s.Lanes[0].OutOfSyncNodes = "", []string{"c", "b"}
		}},
		UnderReplicated: {1, 0, "takes 1 min 40 s", func(s *Status, _ *Broker, _ float64) {
			s.Lanes[0].InSyncReplicas, s.Lanes[0].MissingRecords, s.Metrics["fetched"] = 2, 1000, 10
		}},
		LowRedundancy: {1, 0, "on one disk instead of 2", func(s *Status, _ *Broker, _ float64) {
			s.ReplicationFactor, s.Lanes[0].Voters = 3, 1
		}},
		MonitoringGap: {1, 0, "b is reachable, but", func(_ *Status, b *Broker, _ float64) { b.Version = "" }},
		NodeDegraded: {1, 0, "loses or delays packets", func(_ *Status, b *Broker, _ float64) {
			b.DegradedCause = "network"
		}},
		LeaderFlapping: {3, 2, "its link", func(_ *Status, b *Broker, x float64) { b.RecentFailoverCount = int(x) }},
		CertExpiring: {13, 0, "expires in 13 d", func(s *Status, b *Broker, x float64) {
			b.Certificate.Expires, s.Brokers[0].Certificate.Expires = baseTime.AddDate(0, 0, int(x)), baseTime.AddDate(0, 0, 15)
		}},
		KeyExpiring: {13, 0, "key shop of tenant a expires in 13 d", func(s *Status, _ *Broker, x float64) {
			s.NextKeyExpiries = []KeyExpiry{{"a", "shop", Seconds(x) * day}, {"b", "shop", 15 * day}}
		}},
		UDPBlocked: {1, 0, "dport '{1,2}'", func(_ *Status, b *Broker, _ float64) {
			b.UDP = UDP{BlockedClientHost: "x", Ports: "1,2"}
		}},
		UDPDrops: {0.0011, 0.0009, "rmem_max=7", func(_ *Status, b *Broker, x float64) {
			b.UDP = UDP{DroppedFraction: x, RequestedBufferBytes: 7}
		}},
		NearLimit: {81, 79, "`most: 200`", func(_ *Status, b *Broker, x float64) {
			b.Limits = []ResourceLimit{{"clients", "most", int64(x), 100, false}, {"unbounded", "off", 5, -1, false}}
		}},
		ShardHot: {5000, 4900, "shard 1 of orders", func(s *Status, b *Broker, x float64) {
			s.Streams[0].Shards[1].InRecordsPerSec, b.CoreLoads[0] = x, 0.71
		}},
		CoreHot: {0.91, 0.89, "felix cluster move 2 a", func(s *Status, b *Broker, x float64) {
			s.Streams[0].Shards[2].OutRecordsPerSec, b.CoreLoads[0] = 1, x
		}},
		MemoryFull: {1, 0, "publish_inflight_bytes: 256MiB", func(_ *Status, b *Broker, _ float64) {
			b.Memory = Memory{WaitingPublishers: 1, PublishInFlightLimitBytes: 64 << 20, BudgetBytes: 8 << 30}
		}},
		QuotaExceeded: {1, 0, "tenant quota t", func(s *Status, b *Broker, _ float64) {
			b.ThrottledTenants, s.Brokers[0].ThrottledTenants = []ThrottledTenant{{"t", "keys", 9, 1}}, []ThrottledTenant{{"t", "keys", 9, 2}}
		}},
		ClientRejected: {10, 9, "why -- -p a 'o:*'", func(_ *Status, b *Broker, x float64) {
			b.AuthRejections = []AuthRejection{{"who", "default", "-p", "a", "o:*", "why", false, int(x), 1}, {Count: 50, SinceLastRejection: 20}}
		}},
		GroupStuck: {3, 2, "ls orders billing",
			func(s *Status, _ *Broker, x float64) { s.Subscribers[0].RecentDeadLetters = uint64(x) }},
		KeyBlocked: {1, 0, "redrive orders billing --all",
			func(s *Status, _ *Broker, x float64) { s.Subscribers[0].BlockingDeadLetters = uint64(x) }},
		BacklogFull: {1, 0, "show orders billing",
			func(s *Status, _ *Broker, _ float64) { s.Subscribers[0].BacklogFull = true }},
		SubscriberLag: {250, 59, "before Saturday 03:07", func(s *Status, _ *Broker, x float64) {
			s.Subscribers[0].Lag, s.Subscribers[0].TimeToRetentionLoss = Seconds(x), 2*day
			s.Subscribers = append(s.Subscribers, Subscriber{Lag: day, MaxLag: minute, CatchingUp: true})
		}},
		RetentionOverrun: {3500, 3700, "--retention 3h",
			func(s *Status, _ *Broker, x float64) { s.Subscribers[0].TimeToRetentionLoss = Seconds(x) }},
		RetentionPinned: {1025, 800, "group mail has not settled offset 7", func(s *Status, _ *Broker, x float64) {
			s.Streams[0].RetentionPin = RetentionPin{Bytes: int64(x) << 10, Group: "mail", Offset: 7}
		}},
		TransactionOpen: {60, 0, "abort 'a b' --native --number 7", func(s *Status, _ *Broker, x float64) {
			s.Streams[0].OpenTransaction = OpenTransaction{ID: "a b", IsNative: true, Number: 7, Age: Seconds(x)}
		}},
		CompactionStalled: {1, 0, "storage purge orders", func(s *Status, _ *Broker, _ float64) {
			s.Streams[0].CompactionStall = CompactionStall{ShardCount: 1, Cause: StallFailing}
		}},
		BucketFailing: {15, 0, "disk of c is full in 2 d", func(s *Status, b *Broker, x float64) {
			b.Bucket = Bucket{FailingFor: Seconds(x), RequestError: "timeout"}
			b.Disk.TimeUntilFull = 3 * day
			s.Brokers[2].Disk.TimeUntilFull = 2 * day
		}},
		RetentionPaused: {1, 0, "resume-retention", fault(RetentionPaused)},
		BucketNotOwned:  {1, 0, "1 broker cannot", func(_ *Status, b *Broker, _ float64) { b.Bucket.NotOwned = "foreign" }},
		ObjectCorrupt:   {1, 0, "--base", func(_ *Status, b *Broker, _ float64) { b.Bucket.BackupCorruption = "missing" }},
		BackupStale:     {60, 0, "1 min behind", func(_ *Status, b *Broker, x float64) { b.Bucket.BackupAge = Seconds(x) }},
		SweepFailing:    {1, 0, "bucket check", func(_ *Status, b *Broker, _ float64) { b.Bucket.SweepError = "denied" }},
		TieringStalled: {1, 0, "2.0 MiB are waiting", func(_ *Status, b *Broker, _ float64) {
			b.Bucket = Bucket{PendingBytes: 2 << 20, UploadError: "denied"}
		}},
		UpgradeUnfinalized: {7, 6, "upgrade --finalize", func(s *Status, b *Broker, x float64) {
			s.Upgrade.CanFinalize = true
			b.Uptime = Seconds(x) * day
		}},
		UpgradeStalled: {1, 0, "version 15 waits for b", func(s *Status, _ *Broker, _ float64) {
			s.Upgrade = Upgrade{TargetVersion: 15, IsFinalizing: true, WaitingFor: []string{"b"}}
		}},
		UpgradeIncomplete: {3600, 3500, "install 2 on a",
			func(_ *Status, b *Broker, x float64) { b.Version, b.Uptime = "2", Seconds(x) }},

		CoreStalled:      {1, 0, "--bundle", fault(CoreStalled)},
		DiskCorrupt:      {1, 0, "repairs", fault(DiskCorrupt)},
		PeerRejected:     {1, 0, "b: sample fault", fault(PeerRejected)},
		DataKept:         {1, 0, "b: sample fault", fault(DataKept)},
		BackupKeyMissing: {1, 0, "b: sample fault", fault(BackupKeyMissing)},
		IssuerDown:       {1, 0, "b: sample fault", fault(IssuerDown)},
		Imbalance:        {1, 0, "b: sample fault", fault(Imbalance)},
		ScrubFailing:     {1, 0, "b: sample fault", fault(ScrubFailing)},
		AuditBacklog:     {1, 0, "b: sample fault", fault(AuditBacklog)},
		AuthDisabled:     {1, 0, "b: sample fault", fault(AuthDisabled)},
		ConfigNotApplied: {1, 0, "b: sample fault", fault(ConfigNotApplied)},
	}
	for index, k := range ProblemKinds {
		t.Run(string(k.Code), func(t *testing.T) {
			var c testEvaluator
			row := rows[k.Code]
			run := func(d time.Duration, x float64, want int) []Problem {
				t.Helper()
				s := c.run(d, func(s *Status) {
					if x != 0 {
						row.change(s, &s.Brokers[1], x)
					}
				})
				if len(s.Problems) != want {
					t.Fatalf("after %v at %v: %+v", d, x, s.Problems)
				}
				return s.Problems
			}
			run(2*time.Minute, row.lasts, 0)
			if k.RaiseAfter > 0 {
				run(k.RaiseAfter, row.begins, 0)
			}
			p := run(0, row.begins, 1)[0]
			if text := p.Description + p.Impact + p.Advice + p.SuggestedCommand; p.Code != k.Code || !strings.Contains(text, row.wantText) ||
				strings.Contains(text, "%!") || p.Impact == "" || p.SuggestedCommand == "" {
				t.Errorf("%+v", p)
			}
			if row.lasts != 0 {
				run(2*time.Minute, row.lasts, 1)
			}
			run(k.ClearAfter, 0, 0)
			if c.begun != 1 || c.ended != 1 {
				t.Errorf("it began %d times and ended %d times", c.begun, c.ended)
			}
			for _, cause := range k.PossibleCauses {
				if !slices.ContainsFunc(ProblemKinds[:index], func(o ProblemKind) bool { return o.Code == cause }) {
					t.Errorf("its cause %s does not precede it in Kinds", cause)
				}
			}
		})
	}
}

func TestForecastRespectsRetention(t *testing.T) {
	d := Disk{FreeBytes: 1000}
	if d.ForecastUsage([]StreamUsage{{GrowthBytesPerSec: 100, RetentionHeadroomBytes: 900}}, 0); d.TimeUntilFull != 0 {
		t.Errorf("full in %v", d.TimeUntilFull)
	}
	if d.ForecastUsage([]StreamUsage{{GrowthBytesPerSec: 100, RetentionHeadroomBytes: 400}}, 1); int(d.TimeUntilFull) != 600 || d.FastestGrowingStreams != nil {
		t.Errorf("with other files: %+v", d)
	}
}

func TestForecastCountsReclaimableBytesAsFree(t *testing.T) {
	for _, d := range []Disk{{FreeBytes: 1000}, {FreeBytes: 100, ReclaimableBytes: 900}} {
		d.ForecastUsage(nil, 1)
		if int(d.TimeUntilFull) != 1000 {
			t.Errorf("with %d reclaimable bytes, the disk is full in %v", d.ReclaimableBytes, d.TimeUntilFull)
		}
	}
}

func TestDiskFullAdviceFollowsTheUseOfTheSpace(t *testing.T) {
	for _, test := range []struct {
		liveGiB, reclaimableGiB, reservedGiB, streamGiB int64 // of 100 GiB
		want                                            string
	}{
		{5, 90, 5, 5, "felix storage purge"},
		{60, 35, 5, 60, "felix storage purge"},
		{90, 5, 5, 90, "felix stream trim"},
		{5, 0, 90, 5, "lower segment_bytes"},
		{90, 0, 5, 1, "Live data uses the space"},
		{5, 5, 5, 5, "Files outside felix's log"},
	} {
		s := new(testEvaluator).run(0, func(s *Status) {
			s.Brokers[0].Disk = Disk{
				Full: true, CapacityBytes: 100 << 30, LiveBytes: test.liveGiB << 30,
				ReclaimableBytes: test.reclaimableGiB << 30, ReservedBytes: test.reservedGiB << 30,
				LargestStreams: []StreamUsage{{StreamName: orders, Bytes: test.streamGiB << 30, OldestRecordAge: hour}},
			}
		})
		p := s.Problems[0]
		if !strings.Contains(p.Advice+p.SuggestedCommand, test.want) || !strings.Contains(p.Evidence[0], "reclaimable") {
			t.Errorf("%+v: got %#v", test, p)
		}
	}
}

func TestRemediationDeletesNoMoreThanAdvertised(t *testing.T) {
	s := new(testEvaluator).run(time.Minute, func(s *Status) {
		undated, burst := &s.Brokers[0].Disk, &s.Brokers[1].Disk
		undated.Full, undated.LargestStreams = true, []StreamUsage{{StreamName: orders, Bytes: 90 << 30, NewestRecordAge: hour}}
		undated.FreeBytes = 0
		burst.LargestStreams = []StreamUsage{{orders, 2 << 30, 100 << 20, math.Inf(1), 365 * day, 0, 2, 1 << 30, false}}
		burst.ForecastUsage(burst.LargestStreams, 0)
		s.Streams[0].Lag, s.Streams[0].SlowestSubscriber = hour, "billing"
	})
	if p := s.Problems[1]; strings.Contains(s.Problems[0].SuggestedCommand, "trim") ||
		!strings.Contains(p.SuggestedCommand, "-bytes 13825MiB") || !strings.Contains(p.Advice, "billing is 1 h behind") {
		t.Errorf("%#v", s.Problems)
	}
}

func TestAdviceConsidersOtherBrokers(t *testing.T) {
	for _, hit := range []int{1, 3} {
		s := new(testEvaluator).run(time.Minute, func(s *Status) {
			for i := range hit {
				s.Brokers[i].CPU.StolenFraction, s.Brokers[i].Disk.Full = 0.1, true
			}
		})
		summarized := fmt.Sprintf("%#v", s.Problems)
		if strings.Contains(summarized, "cluster drain") != (hit == 1) || strings.Contains(summarized, "others continue") != (hit == 1) {
			t.Errorf("with %d of 3: %s", hit, summarized)
		}
	}
}

func TestCausesAreListedBeforeEffects(t *testing.T) {
	s := new(testEvaluator).run(2*time.Minute, func(s *Status) {
		s.Brokers[0].ClockSkew, s.Brokers[1].UnreachableFor, s.Lanes[0], s.Subscribers[0].Lag = 2, 9, Lane{DesiredReplicas: 3}, hour
	})
	got := ""
	for _, p := range s.Problems {
		got += fmt.Sprintf("%s(%s) ", p.Code, p.Cause)
	}
	if got != "node-down() no-quorum(node-down) subscriber-lag() clock-skew() under-replicated(node-down) " {
		t.Error(got)
	}
}

func TestNamesAreQuotedAndSanitized(t *testing.T) {
	const name = "a'; echo $(id) \"`x`\" <b>"
	out, err := exec.Command("sh", "-c", `felix() { printf %s "$2"; }; `+orders.formatCLICommand("x", "", name)).Output()
	if string(out) != name {
		t.Errorf("the shell received %q (%v)", out, err)
	}
	s := new(testEvaluator).run(0, func(s *Status) {
		s.Subscribers[0].Lag, s.Subscribers[0].DisplayName = hour, "\x1b[2J\u202e\nשלום\xff"
	})
	if got := s.Problems[0].Description; got != "\ufffd[2J\ufffd שלום\ufffd is 1 h behind on orders, shard 0" {
		t.Errorf("%q", got)
	}
}

func TestStatusVisibilityByRole(t *testing.T) {
	s := new(testEvaluator).run(time.Minute, func(s *Status) {
		s.Streams[0].Shards[1].InRecordsPerSec, s.Streams[0].Shards[1].HotKeys, s.Streams[0].SlowestSubscriber = 9000, []HotKey{{"guest", 1}}, "billing"
		s.Brokers[1].CoreLoads[0], s.Brokers[1].Disk.Full, s.Subscribers[0].Lag = 0.8, true, hour
	})
	sees := func(v any) string {
		text, _ := json.Marshal(v)
		return strings.Join(slices.DeleteFunc(strings.Fields("disk-full subscriber-lag orders billing guest /data"),
			func(word string) bool { return !strings.Contains(string(text), word) }), " ")
	}
	for who, want := range map[[2]string]string{
		{"default", "operator"}:   "disk-full subscriber-lag orders billing /data",
		{"default", "developer"}:  "disk-full subscriber-lag orders billing guest",
		{"default", "subscriber"}: "disk-full subscriber-lag orders guest",
		{"default", "viewer"}:     "disk-full subscriber-lag orders",
		{"other", "admin"}:        "disk-full",
	} {
		tenant := rbac.NewTenant(who[0])
		tenant.RolesBySubject = map[string][]string{"p": {"role:" + who[1]}}
		if got := sees(s.VisibleTo(tenant.Grants(rbac.Identity{Tenant: who[0], Principal: "p"}))); got != want {
			t.Errorf("%s sees %s, want %s", who, got, want)
		}
	}
	if got := sees(VisibleProblems(nil, s.Problems)); got != "disk-full subscriber-lag" ||
		!strings.Contains(sees(s.Streams), "guest") {
		t.Errorf("an anonymous caller sees %s, or the status was changed", got)
	}
	other := rbac.NewTenant("other").Grants(rbac.Identity{Tenant: "other", Principal: "p"})
	if got := VisibleProblems(other, []Problem{
		{Code: GroupStuck, StreamName: orders}, {Code: GroupStuck, Subject: omittedProblemsSubject},
		{Code: SubscriberLag, StreamName: StreamName{"other", "n", "s"}, Cause: GroupStuck},
	}); len(got) != 1 || got[0].Cause != "" {
		t.Errorf("another tenant sees %#v", got)
	}
}

func TestTruncateFaultsCountsOmittedFaults(t *testing.T) {
	one, other := Fault{Code: DiskCorrupt, Text: "one"}, Fault{Code: IssuerDown, Text: "other"}
	got := TruncateFaults([]Fault{one, one, other, one, {Code: DiskCorrupt, Critical: true}}, 1)
	want := []Fault{one, {Code: DiskCorrupt, Text: "3 more; see the broker's log", Critical: true}, other}
	if !slices.Equal(got, want) {
		t.Errorf("%+v", got)
	}
}

func TestSubscriberProblemPersistsWhileLeaderless(t *testing.T) {
	var c testEvaluator
	c.run(0, func(s *Status) { s.Subscribers[0].Lag = hour })
	if c.run(time.Minute, func(s *Status) { s.Subscribers, s.Lanes[0].Leader = nil, "" }); c.ended != 0 {
		t.Error("the problem has ended")
	}
}
