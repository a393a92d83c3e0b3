package broker

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker/health"
)

// A monitor has the broker measured and its cluster judged, every health.Interval. What can hang has a goroutine of its
// own, so that problems are still told when a core or a disk stands still:
//
//	measureTraffic   shards and subscribers: waits for the cores, reads the log   monitor_traffic.go
//	run              counters and /proc; asks the other brokers; judges           monitor_machine.go, monitor_peers.go
//	record           writes the history
type monitor struct {
	b       *Broker
	history *health.History
	file    *os.File // of history; nil when it cannot be had
	noFile  error    // why

	traffic atomic.Pointer[traffic]
	own     atomic.Pointer[health.Report]
	status  atomic.Pointer[health.Status] // of other brokers it has the brief reports only

	// Owned by run.
	judge   health.Evaluator
	machine machineGauge
	briefs  map[string]brief // by broker
	lacks   trend            // records that copies are still to fetch

	blocked atomic.Pointer[blockedUDP]
	emptied sync.Map // names of members, see health.Broker.DataLost

	wholeMu        sync.Mutex     // held while whole is made
	whole, wholeOf *health.Status // with all streams and subscribers, and the status that it completes
}

// monitorPatience is how long a judgement waits for the cores, and for other brokers. Then their last word counts.
const monitorPatience = 500 * time.Millisecond

// start judges once, so that there is a status, and goes on until the broker closes.
func (m *monitor) start(b *Broker) {
	m.b, m.briefs = b, map[string]brief{}
	m.openHistory()
	m.machine.init(b, health.Seconds(m.history.Baseline(b.config.Now())["baseline_sync"]))
	m.traffic.Store(new(traffic))
	m.assess()
	asks, judged := make(chan chan struct{}), make(chan *health.Status, 1)
	b.tending.Go(func() { m.measureTraffic(asks) })
	b.tending.Go(func() { m.record(judged) })
	b.tending.Go(func() { m.run(asks, judged) })
}

func (m *monitor) run(asks chan<- chan struct{}, judged chan<- *health.Status) {
	defer close(asks)
	defer close(judged)
	for {
		// With the ticks of the cores, so that an idle broker wakes seldom.
		due := (m.b.elapsed() + health.Interval*5/4).Truncate(health.Interval)
		select {
		case <-m.b.quit:
			return
		case <-time.After(due - m.b.elapsed()):
		}
		measured := make(chan struct{})
		select {
		case asks <- measured:
			select {
			case <-measured:
			case <-time.After(monitorPatience):
			}
		default:
		}
		late := m.b.elapsed() - due
		m.machine.pauses.add(m.b.elapsed(), late-monitorPatience)
		// After a standstill of its own a broker takes all others for silent. One that stops has let go of its lanes.
		if late > health.Interval || state(m.b.state.Load()) > serving {
			continue
		}
		m.askPeers()
		select {
		case judged <- m.assess():
		default: // the disk has not taken the last one
		}
	}
}

// assess makes this broker's report and the cluster's status, and logs what has begun and ended.
func (m *monitor) assess() *health.Status {
	t := m.traffic.Load()
	own := &health.Report{Broker: m.machine.measure(t), Streams: t.streams, Subscribers: t.subscribers}
	if u := m.blocked.Load(); u != nil && m.b.elapsed() < u.until {
		own.Broker.UDP.BlockedFrom = u.from
	}
	m.own.Store(own)

	s := m.mergePeers(own)
	s.Self, s.Time = own.Broker.Name, m.b.config.Now().UTC()
	begun, ended := m.judge.Evaluate(s, m.b.elapsed())
	m.history.RestoreStartTimes(s.Problems)
	s.Metrics["problems"], s.Metrics["baseline_sync"] = float64(len(s.Problems)), float64(own.Broker.Disk.BaselineSync)
	s.Baseline = m.history.Baseline(s.Time)
	for _, p := range begun {
		level := slog.LevelWarn
		if p.Severity == health.ActNow {
			level = slog.LevelError
		}
		m.b.log.Log(context.Background(), level, "problem begins: "+p.Text, "code", p.Code, "severity", p.Severity,
			"impact", p.Impact, "advice", p.Advice, "command", p.Command)
	}
	for _, p := range ended {
		m.b.log.Info("problem ends: "+p.Text, "code", p.Code, "lasted", p.Until.Sub(p.Since).Round(time.Second).String())
	}
	m.status.Store(s)
	return s
}

// newest returns the last status without waiting. It lacks the quiet streams and subscribers of other brokers.
func (m *monitor) newest() *health.Status { return m.status.Load() }

// report returns what this broker has measured last. Its streams are in the order of health.ByTraffic.
func (m *monitor) report() *health.Report { return m.own.Load() }

// History implements admin.Health.
func (m *monitor) History() *health.History { return m.history }

// openHistory takes the file's room at once. A broker starts without it, and record says so.
func (m *monitor) openHistory() {
	var content []byte
	file, err := os.OpenFile(m.b.dir.meta("history"), os.O_RDWR|os.O_CREATE, 0o600)
	if m.file, m.noFile = file, err; err == nil {
		content, _ = io.ReadAll(io.LimitReader(file, health.HistoryBytes)) // what cannot be read is a gap
		_ = unix.Fallocate(int(file.Fd()), 0, 0, health.HistoryBytes)      // else it grows as it is written
	}
	m.history = health.OpenHistory(content, file)
}

func (m *monitor) record(judged <-chan *health.Status) {
	defer m.file.Close()
	var warn sync.Once
	for s := range judged {
		if err := m.history.Record(s); err != nil {
			warn.Do(func() {
				m.b.log.Warn("the history cannot be written, and will have gaps after a restart",
					"file", m.b.dir.meta("history"), "error", cmp.Or(m.noFile, err))
			})
		}
	}
}

// A blockedUDP is a client's word that its datagrams get no answer.
type blockedUDP struct {
	from  string
	until time.Duration
}

// RecordUDPProbe implements admin.Health.
func (m *monitor) RecordUDPProbe(from string, answers bool) {
	if !answers {
		m.blocked.Store(&blockedUDP{from, m.b.elapsed() + time.Hour})
	} else if u := m.blocked.Load(); u != nil && u.from == from {
		m.blocked.Store(nil)
	}
}

// maxFaults bounds the faults of one code that a broker tells of in words.
const maxFaults = 20

// faults returns what the parts of the broker know to be wrong.
func (b *Broker) faults() []health.Fault {
	n := b.member.Node()
	faults := slices.Concat(b.watch.faults(), b.store.faults)
	add := func(code health.Code, texts ...string) {
		for _, text := range texts {
			if text != "" {
				faults = append(faults, health.Fault{Code: code, Text: text})
			}
		}
	}
	add(health.CoreStalled, b.subscribers.warnings()...)
	add(health.DiskCorrupt, slices.Concat(b.store.troubles(), b.store.damaged())...)
	add(health.IssuerDown, b.providers.FetchErrors(b.catalog.Issuers())...)
	add(health.AuditBacklog, *cmp.Or(b.auditTrouble.Load(), new(string)))
	if trouble := b.files.trouble.Load(); trouble != nil {
		add(health.ConfigNotApplied, *trouble+"; the one before is still used")
	}
	add(health.ConfigNotApplied, b.reloads.unmet.Load().refused...)
	if b.open.Load() {
		add(health.AuthDisabled, b.openWarnings()...)
	} else {
		add(health.ConfigNotApplied, b.openWarnings()...)
	}
	for i := range faults {
		faults[i].Critical = n == nil // no other copy stands in
	}
	if n != nil {
		faults = append(faults, n.Faults()...)
	}
	return health.TruncateFaults(faults, maxFaults)
}

// Problem is something that is wrong with a broker or its cluster. docs/problems.md has the kinds.
type Problem = health.Problem

// Problems returns those of the whole cluster, the most urgent first, as of at most 2 s ago. It does not wait.
func (b *Broker) Problems() []Problem { return slices.Clone(b.monitor.newest().Problems) }

// A trend is how a figure has changed in the last six measurements, which are 10 s apart in all.
type trend struct {
	at    [6]time.Duration // the newest first
	value [6]float64
	n     int
}

// add takes a measurement and returns the change a second, 0 after the first.
func (t *trend) add(now time.Duration, value float64) float64 {
	copy(t.at[1:], t.at[:])
	copy(t.value[1:], t.value[:])
	t.at[0], t.value[0], t.n = now, value, min(t.n+1, len(t.at))
	return t.slope(0, t.n-1)
}

// step is add that returns the change since the last measurement alone. A counter that falls has begun anew.
func (t *trend) step(now time.Duration, value float64) float64 {
	t.add(now, value)
	return max(t.slope(0, min(1, t.n-1)), 0)
}

func (t *trend) slope(newer, older int) float64 {
	if t.at[newer] <= t.at[older] {
		return 0
	}
	return (t.value[newer] - t.value[older]) / (t.at[newer] - t.at[older]).Seconds()
}

func (t *trend) full() bool { return t.n == len(t.at) }

// A peak is the longest of the durations of about 5 minutes.
type peak struct{ at, value time.Duration }

func (p *peak) add(now, value time.Duration) {
	if value >= p.value || now-p.at > 5*time.Minute {
		*p = peak{now, max(value, 0)}
	}
}
