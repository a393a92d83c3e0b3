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
	night  = time.Date(2026, 12, 17, 3, 7, 0, 0, time.UTC)
	orders = Name{"default", "default", "orders"}
)

// healthy returns a cluster of three with nothing wrong.
func healthy() *Status {
	s := &Status{Self: "a", Time: night, Figures: Figures{}, Lanes: []Lane{{Name: "0", Leader: "a", Wanted: 3, Whole: 3}}}
	for _, name := range []string{"a", "b", "c"} {
		s.Brokers = append(s.Brokers, Broker{
			Name: name, State: active, Leads: 2, Version: "1", Up: day, Cores: []float64{0.3, 0.3},
			Disk: Disk{Path: "/data", Bytes: 100 << 30, FreeBytes: 50 << 30, SyncP99: 0.0004, UsualSync: 0.0003},
		})
	}
	s.Streams = []Stream{{Name: orders, Traffic: Traffic{In: 3000}}}
	for lane := range uint64(3) {
		s.Streams[0].Shards = append(s.Streams[0].Shards, Shard{Traffic: Traffic{In: 1000}, Broker: "b", Lane: lane})
	}
	s.Subscribers = []Subscriber{{Name: orders, Who: "billing", Behind: 0.1, MaxBehind: minute}}
	return s
}

// A court judges one status after the other.
type court struct {
	Judge
	now          time.Duration
	begun, ended int
}

// sit judges a healthy cluster with a change for a time, once at least.
func (c *court) sit(d time.Duration, change func(*Status)) (s *Status) {
	for end := c.now + max(d, 1); c.now < end; c.now += Interval {
		s = healthy()
		change(s)
		begun, ended := c.Judge.Judge(s, c.now)
		c.begun, c.ended = c.begun+len(begun), c.ended+len(ended)
	}
	return s
}

// TestKinds takes each row through three values: one at which it begins, one at which it only lasts, and 0.
func TestKinds(t *testing.T) {
	type change func(s *Status, b *Broker, x float64)
	fault := func(code Code) change {
		return func(_ *Status, b *Broker, _ float64) { b.Faults = []Fault{{Code: code, Text: "it is so"}} }
	}
	rows := map[Code]struct {
		begins, lasts float64
		says          string
		change        change
	}{
		CPUStarved: {0.06, 0.04, "echo max > /sys/x/cpu.max", func(_ *Status, b *Broker, x float64) {
			b.CPU = CPU{Throttled: x, LimitFile: "/sys/x/cpu.max"}
		}},
		DiskLost: {1, 0, "felix cluster remove b", func(_ *Status, b *Broker, _ float64) { b.Emptied = true }},
		DiskFull: {1, 0, "trim x --before 2026-12-17T01:07:00.0Z --tenant t -n n", func(_ *Status, b *Broker, _ float64) {
			b.Disk.FreeBytes = 0
			b.Disk.Full, b.Disk.Biggest = true, []Usage{{Name: Name{"t", "n", "x"}, Bytes: 90 << 30, Oldest: 4 * hour}}
		}},
		DiskSlow: {0.0021, 0.0019, "felix cluster drain b", func(_ *Status, b *Broker, x float64) {
			b.Disk.SyncP99, b.Disk.OwnLoad = Seconds(x)+1, 1
		}},
		DiskFilling: {23, 25, "set orders --retention 11h --tenant default -n default",
			func(_ *Status, b *Broker, x float64) {
				b.Disk.Biggest = []Usage{{Name: orders, Oldest: hour}}
				b.Disk.Forecast([]Usage{{Growth: 1, Room: 1}, {Name: orders, Growth: 50 << 30 / 3600.0 / x, Room: math.Inf(1)}}, 0)
			}},
		ClockOff: {1.1, 0.9, "1.1 s behind", func(_ *Status, b *Broker, x float64) { b.Clock = Seconds(-x) }},
		NodeGone: {5, 0, "b has been silent", func(s *Status, b *Broker, x float64) {
			b.Away, s.Brokers[2].Away, s.Brokers[2].Stopped = Seconds(x), 50, true
		}},
		NoMajority: {1, 0, "Bring back b or c", func(s *Status, _ *Broker, _ float64) {
			s.Lanes[0].Leader, s.Lanes[0].Missing = "", []string{"c", "b"}
		}},
		CopiesMissing: {1, 0, "takes 1 min 40 s", func(s *Status, _ *Broker, _ float64) {
			s.Lanes[0].Whole, s.Lanes[0].Lacks, s.Figures["fetched"] = 2, 1000, 10
		}},
		LeaderFlaps: {3, 2, "its link", func(_ *Status, b *Broker, x float64) { b.Failovers = int(x) }},
		CertExpiring: {13, 0, "expires in 13 d", func(s *Status, b *Broker, x float64) {
			b.Certificate.Expires, s.Brokers[0].Certificate.Expires = night.AddDate(0, 0, int(x)), night.AddDate(0, 0, 15)
		}},
		UDPBlocked: {1, 0, "dport '{1,2}'", func(_ *Status, b *Broker, _ float64) {
			b.UDP = UDP{BlockedFrom: "x", Ports: "1,2"}
		}},
		UDPDrops: {0.0011, 0.0009, "rmem_max=7", func(_ *Status, b *Broker, x float64) {
			b.UDP = UDP{Dropped: x, WantedBytes: 7}
		}},
		LimitNear: {81, 79, "`most: 200`", func(_ *Status, b *Broker, x float64) {
			b.Limits = []Limit{{"clients", "most", int64(x), 100}, {"unbounded", "off", 5, -1}}
		}},
		ShardHot: {5000, 4900, "shard 1 of orders", func(s *Status, b *Broker, x float64) {
			s.Streams[0].Shards[1].In, b.Cores[0] = x, 0.71
		}},
		CoreHot: {0.91, 0.89, "felix cluster move 2 a", func(s *Status, b *Broker, x float64) {
			s.Streams[0].Shards[2].Out, b.Cores[0] = 1, x
		}},
		MemoryFull: {1, 0, "publish_inflight_bytes: 256MiB", func(_ *Status, b *Broker, _ float64) {
			b.Memory = Memory{Waiting: 1, LimitBytes: 64 << 20, BudgetBytes: 8 << 30}
		}},
		QuotaReached: {1, 0, "tenant quota t", func(s *Status, b *Broker, _ float64) {
			b.Quotas, s.Brokers[0].Quotas = []Quota{{"t", 1}}, []Quota{{"t", 2}}
		}},
		ClientRefused: {10, 9, "why -- -p a 'o:*'", func(_ *Status, b *Broker, x float64) {
			b.Refusals = []Refusal{{"who", "default", "-p", "a", "o:*", "why", int(x), 1}, {Times: 50, Quiet: 20}}
		}},
		GroupStuck: {3, 2, "ls orders billing",
			func(s *Status, _ *Broker, x float64) { s.Subscribers[0].NewlyDead = uint64(x) }},
		SubBehind: {250, 59, "before Saturday 03:07", func(s *Status, _ *Broker, x float64) {
			s.Subscribers[0].Behind, s.Subscribers[0].LosesIn = Seconds(x), 2*day
			s.Subscribers = append(s.Subscribers, Subscriber{Behind: day, MaxBehind: minute, CatchingUp: true})
		}},
		SubLosing: {3500, 3700, "--retention 3h",
			func(s *Status, _ *Broker, x float64) { s.Subscribers[0].LosesIn = Seconds(x) }},
		UpgradeHalf: {3600, 3500, "install 2 on a",
			func(_ *Status, b *Broker, x float64) { b.Version, b.Up = "2", Seconds(x) }},

		CoreStalled:   {1, 0, "--bundle", fault(CoreStalled)},
		DiskDamaged:   {1, 0, "heals", fault(DiskDamaged)},
		PeerRefused:   {1, 0, "b: it is so", fault(PeerRefused)},
		IssuerDown:    {1, 0, "b: it is so", fault(IssuerDown)},
		AuditWaiting:  {1, 0, "b: it is so", fault(AuditWaiting)},
		AccessOpen:    {1, 0, "b: it is so", fault(AccessOpen)},
		ConfigRefused: {1, 0, "b: it is so", fault(ConfigRefused)},
	}
	for place, k := range Kinds {
		t.Run(string(k.Code), func(t *testing.T) {
			var c court
			row := rows[k.Code]
			sit := func(d time.Duration, x float64, want int) []Problem {
				t.Helper()
				s := c.sit(d, func(s *Status) {
					if x != 0 {
						row.change(s, &s.Brokers[1], x)
					}
				})
				if len(s.Problems) != want {
					t.Fatalf("after %v at %v: %+v", d, x, s.Problems)
				}
				return s.Problems
			}
			if sit(2*time.Minute, row.lasts, 0); k.Hold > 0 {
				sit(k.Hold, row.begins, 0)
			}
			p := sit(0, row.begins, 1)[0]
			if text := p.Text + p.Stake + p.Advice + p.Command; p.Code != k.Code || !strings.Contains(text, row.says) ||
				strings.Contains(text, "%!") || p.Stake == "" || p.Command == "" {
				t.Errorf("%+v", p)
			}
			if row.lasts != 0 {
				sit(2*time.Minute, row.lasts, 1)
			}
			if sit(k.Clear, 0, 0); c.begun != 1 || c.ended != 1 {
				t.Errorf("it began %d times and ended %d times", c.begun, c.ended)
			}
			for _, cause := range k.Causes {
				if !slices.ContainsFunc(Kinds[:place], func(o Kind) bool { return o.Code == cause }) {
					t.Errorf("its cause %s does not stand above it", cause)
				}
			}
		})
	}
}

func TestRetentionBoundsTheForecast(t *testing.T) {
	d := Disk{FreeBytes: 1000}
	if d.Forecast([]Usage{{Growth: 100, Room: 900}}, 0); d.FullIn != 0 {
		t.Errorf("full in %v", d.FullIn)
	}
	if d.Forecast([]Usage{{Growth: 100, Room: 400}}, 1); int(d.FullIn) != 600 || d.Growing != nil {
		t.Errorf("with other files: %+v", d)
	}
}

func TestCuresDeleteNoMoreThanTheySay(t *testing.T) {
	s := new(court).sit(time.Minute, func(s *Status) {
		undated, burst := &s.Brokers[0].Disk, &s.Brokers[1].Disk
		undated.Full, undated.Biggest = true, []Usage{{Name: orders, Bytes: 90 << 30, Newest: hour}}
		undated.FreeBytes = 0
		burst.Biggest = []Usage{{orders, 2 << 30, 100 << 20, math.Inf(1), 365 * day, 0, 2, 1 << 30}}
		burst.Forecast(burst.Biggest, 0)
		s.Streams[0].Behind, s.Streams[0].Furthest = hour, "billing"
	})
	if p := s.Problems[1]; strings.Contains(s.Problems[0].Command, "trim") ||
		!strings.Contains(p.Command, "-bytes 13825MiB") || !strings.Contains(p.Advice, "billing is 1 h behind") {
		t.Errorf("%#v", s.Problems)
	}
}

func TestAdviceLooksAtTheOtherBrokers(t *testing.T) {
	for _, hit := range []int{1, 3} {
		s := new(court).sit(time.Minute, func(s *Status) {
			for i := range hit {
				s.Brokers[i].CPU.Stolen, s.Brokers[i].Disk.Full = 0.1, true
			}
		})
		told := fmt.Sprintf("%#v", s.Problems)
		if strings.Contains(told, "cluster drain") != (hit == 1) || strings.Contains(told, "others go on") != (hit == 1) {
			t.Errorf("with %d of 3: %s", hit, told)
		}
	}
}

func TestCauseStandsAboveItsEffects(t *testing.T) {
	s := new(court).sit(2*time.Minute, func(s *Status) {
		s.Brokers[0].Clock, s.Brokers[1].Away, s.Lanes[0], s.Subscribers[0].Behind = 2, 9, Lane{Wanted: 3}, hour
	})
	got := ""
	for _, p := range s.Problems {
		got += fmt.Sprintf("%s(%s) ", p.Code, p.Cause)
	}
	if got != "node-down() no-quorum(node-down) subscriber-lag() clock-skew() under-replicated(node-down) " {
		t.Error(got)
	}
}

func TestHostileNames(t *testing.T) {
	const name = "a'; echo $(id) \"`x`\" <b>"
	out, err := exec.Command("sh", "-c", `felix() { printf %s "$2"; }; `+orders.Command("x", "", name)).Output()
	if string(out) != name {
		t.Errorf("a shell makes %q of it (%v)", out, err)
	}
	s := new(court).sit(0, func(s *Status) {
		s.Subscribers[0].Behind, s.Subscribers[0].Who = hour, "\x1b[2J\u202e\nשלום\xff"
	})
	if got := s.Problems[0].Text; got != "\ufffd[2J\ufffd שלום\ufffd is 1 h behind on orders, shard 0" {
		t.Errorf("%q", got)
	}
}

func TestWhoSeesWhat(t *testing.T) {
	s := new(court).sit(time.Minute, func(s *Status) {
		s.Streams[0].Shards[1].In, s.Streams[0].Shards[1].Keys, s.Streams[0].Furthest = 9000, []Key{{"guest", 1}}, "billing"
		s.Brokers[1].Cores[0], s.Brokers[1].Disk.Full, s.Subscribers[0].Behind = 0.8, true, hour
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
		tenant.Roles = map[string][]string{"p": {"role:" + who[1]}}
		if got := sees(s.For(tenant.Grants(rbac.Identity{Tenant: who[0], Principal: "p"}))); got != want {
			t.Errorf("%s sees %s, want %s", who, got, want)
		}
	}
	if got := sees(ProblemsFor(nil, s.Problems)); got != "disk-full subscriber-lag" ||
		!strings.Contains(sees(s.Streams), "guest") {
		t.Errorf("a stranger sees %s, or the status was changed", got)
	}
	other := rbac.NewTenant("other").Grants(rbac.Identity{Tenant: "other", Principal: "p"})
	if got := ProblemsFor(other, []Problem{
		{Code: GroupStuck, Name: orders}, {Code: GroupStuck, Subject: others},
		{Code: SubBehind, Name: Name{"other", "n", "s"}, Cause: GroupStuck},
	}); len(got) != 1 || got[0].Cause != "" {
		t.Errorf("another tenant sees %#v", got)
	}
}

func TestAbridgeCountsWhatItLeavesOut(t *testing.T) {
	one, other := Fault{Code: DiskDamaged, Text: "one"}, Fault{Code: IssuerDown, Text: "other"}
	got := Abridge([]Fault{one, one, other, one, {Code: DiskDamaged, Grave: true}}, 1)
	want := []Fault{one, {Code: DiskDamaged, Text: "3 more, which the log has", Grave: true}, other}
	if !slices.Equal(got, want) {
		t.Errorf("%+v", got)
	}
}

func TestLosingTheLeaderCuresNoSubscriber(t *testing.T) {
	var c court
	c.sit(0, func(s *Status) { s.Subscribers[0].Behind = hour })
	if c.sit(time.Minute, func(s *Status) { s.Subscribers, s.Lanes[0].Leader = nil, "" }); c.ended != 0 {
		t.Error("the problem has ended")
	}
}
