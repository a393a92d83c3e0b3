package monitor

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

	"felix/affinity/platform"
	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/flx"
	"felix/broker/internal/kafka"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/netio/sockets"
)

const (
	// trafficSampleTimeout and peerQueryTimeout limit how long a health evaluation waits for the
	// event loops and for other brokers, respectively. After a timeout, the evaluation uses their
	// previous results.
	trafficSampleTimeout = 500 * time.Millisecond
	peerQueryTimeout     = time.Second

	// maxEvaluationGap is the longest time between two evaluations of a process that runs normally.
	maxEvaluationGap = 2*health.EvaluationInterval + trafficSampleTimeout + peerQueryTimeout

	// maxFaultsPerCode limits the faults with the same code that a broker describes individually.
	maxFaultsPerCode = 20
)

// Config gives a Monitor access to the broker that it observes. All fields except OnStall are
// required, and the functions must be safe for concurrent use.
type Config struct {
	NodeName          string
	Version           string
	MemoryBudgetBytes int64

	Dir      *datadir.Dir
	Store    *datadir.Store
	Loops    []*core.Loop
	Hosts    []*shard.Host
	Slabs    *fanout.SlabPool
	Catalog  *catalog.Catalog
	Node     *cluster.LocalNode
	Service  *service.Service
	Mover    *mover.Mover // optional
	Listener *netio.Server
	FLX      *flx.Server
	Kafka    *kafka.Server // nil without a Kafka listener
	Network  sockets.Network
	Logger   *slog.Logger

	Balancer    *balancer.Balancer
	Cleaner     *compaction.Cleaner
	Coordinator *groups.Coordinator

	// Uploads returns the current state of the uploads of tiered streams. It does not block.
	Uploads func() Uploads

	// State returns the broker's current state. It must not block.
	State func() BrokerState
	// Bucket returns the state of the object store. It must not block.
	Bucket func() BucketStatus
	// Faults returns the broker's faults in configuration, authentication and auditing.
	Faults func() []health.Fault
	// OnStall is called when an event loop or a disk stalls. It must not block.
	OnStall func()

	Now       func() time.Time     // the broker's clock, which follows SystemNow gradually
	SystemNow func() time.Time     // the system's wall clock
	Elapsed   func() time.Duration // monotonic time since the broker started
}

// BrokerState describes the broker's lifecycle and configuration, which the monitor cannot read
// from any single component.
type BrokerState struct {
	Serving             bool   // startup has finished, and shutdown has not begun
	Stopping            bool   // draining or closed
	AuthDisabled        bool   // any token is accepted
	PasswordFailures    uint64 // see auth.Sessions.PasswordFailures
	DrainDurationMillis int64  // duration of the drain, or 0 if no drain has finished
	// Certificate describes the certificate that the broker presents to clients.
	Certificate health.Certificate
	// SettingsPendingRestart describes the changed settings that take effect only after a restart.
	SettingsPendingRestart []string
}

// A Monitor measures a broker and evaluates the health of its cluster every health.EvaluationInterval.
type Monitor struct {
	config             *Config
	watchdog           *watchdog
	subscriberWatchdog subscriberWatchdog
	quit               chan struct{}
	goroutines         sync.WaitGroup

	trends         health.Trends
	history        *health.History
	historyFile    *os.File // nil if it could not be opened
	historyOpenErr error

	nativeGroups  nativeGroups
	latestTraffic atomic.Pointer[trafficSnapshot]
	localReport   atomic.Pointer[health.Report]
	latestStatus  atomic.Pointer[health.Status] // includes only the summaries of other brokers

	// These fields belong to evaluateLoop.
	evaluator       health.Evaluator
	lastEvaluatedAt time.Duration // on the clock Config.Elapsed
	observedFor     time.Duration // see advanceObservedTime
	hostSampler     hostSampler
	peerReports     map[string]peerReport // by broker name
	replicaLagTrend trend                 // records that replicas still have to fetch

	lastUDPProbeFailure atomic.Pointer[udpProbeFailure]
	nodesWithDataLoss   sync.Map // set of member names; see health.Broker.DataLost

	fullStatusMu          sync.Mutex     // guards the next two fields, and is held while peers are queried
	cachedFullStatus      *health.Status // includes all streams and subscribers of the cluster
	statusAtLastFullFetch *health.Status // the status from which cachedFullStatus was made

	logReadSemaphore chan struct{} // semaphore for scrapes that read the log; see collectWithTimeout
}

// New returns a monitor that is not running yet. Before Start, only Handlers and its results,
// LatestStatus, MarkDataLost and Close may be used.
func New(config Config) *Monitor {
	m := &Monitor{
		config:             &config,
		subscriberWatchdog: subscriberWatchdog{server: config.FLX, log: config.Logger},
		quit:               make(chan struct{}),
		peerReports:        map[string]peerReport{},
		logReadSemaphore:   make(chan struct{}, maxLogReadingScrapes),
	}
	m.latestStatus.Store(new(health.Status))
	m.latestTraffic.Store(new(trafficSnapshot))
	return m
}

// Start computes a first status and starts the monitor's goroutines.
func (m *Monitor) Start() {
	m.watchdog = startWatchdog(m.snapshotProgress, m.config.Logger, m.config.OnStall, func() {
		m.config.Listener.PeerLog().Flush()
		m.subscriberWatchdog.checkForStalls()
	})
	m.openHistory()
	m.hostSampler.init(m, health.Seconds(m.history.Baseline(m.config.Now())["baseline_sync"]))
	m.evaluateHealth()
	sampleRequests := make(chan chan struct{})
	statuses := make(chan *health.Status, 1)
	m.goroutines.Go(func() { m.trafficLoop(sampleRequests) })
	m.goroutines.Go(func() { m.historyLoop(statuses) })
	m.goroutines.Go(func() { m.evaluateLoop(sampleRequests, statuses) })
}

// Close stops the monitor's goroutines and waits for them. It must be called only once.
func (m *Monitor) Close() {
	if m.watchdog != nil {
		m.watchdog.stop()
	}
	close(m.quit)
	m.goroutines.Wait()
}

// evaluateLoop requests a traffic sample, queries the peers and evaluates the rules, once per
// health.EvaluationInterval until Close.
func (m *Monitor) evaluateLoop(sampleRequests chan<- chan struct{}, statuses chan<- *health.Status) {
	defer close(sampleRequests)
	defer close(statuses)
	for {
		// Align with the ticks of the event loops, so that an idle broker rarely wakes up.
		due := (m.config.Elapsed() + health.EvaluationInterval*5/4).Truncate(health.EvaluationInterval)
		select {
		case <-m.quit:
			return
		case <-time.After(due - m.config.Elapsed()):
		}
		sampled := make(chan struct{})
		select {
		case sampleRequests <- sampled:
			select {
			case <-sampled:
			case <-time.After(trafficSampleTimeout):
			}
		default: // the previous sample is still in progress
		}
		delay := m.config.Elapsed() - due
		m.hostSampler.longestProcessPause.add(m.config.Elapsed(), delay-trafficSampleTimeout)
		// Skip evaluations that would raise false alarms: after a pause of this process all peers
		// look unreachable, and a stopping broker has already released its lanes.
		if delay > health.EvaluationInterval || m.config.State().Stopping {
			continue
		}
		m.pollPeers()
		select {
		case statuses <- m.evaluateHealth():
		default: // the previous status is still being written to the history
		}
	}
}

// nextKeyExpiries returns the API key of each tenant that expires next. It ignores keys that have expired.
func (m *Monitor) nextKeyExpiries(nowUnix int64) (expiries []health.KeyExpiry) {
	for _, tenant := range m.config.Catalog.Access.Tenants() {
		next := health.KeyExpiry{Tenant: tenant.Name}
		for name, key := range tenant.APIKeys {
			remaining := health.Seconds(key.ExpiresUnix - nowUnix)
			isEarlier := next.Name == "" || remaining < next.Remaining || remaining == next.Remaining && name < next.Name
			if remaining > 0 && isEarlier {
				next.Name = name
				next.Remaining = remaining
			}
		}
		if next.Name != "" {
			expiries = append(expiries, next)
		}
	}
	return expiries
}

// evaluateHealth publishes this broker's report and the cluster's status, and logs the problems
// that have begun or ended.
func (m *Monitor) evaluateHealth() *health.Status {
	traffic := m.latestTraffic.Load()
	local := &health.Report{
		Broker:       m.hostSampler.sample(traffic),
		Streams:      traffic.streams,
		Subscribers:  traffic.subscribers,
		GroupMembers: traffic.groupMembers,
	}
	if blocked := m.lastUDPProbeFailure.Load(); blocked != nil && m.config.Elapsed() < blocked.expiresAt {
		local.Broker.UDP.BlockedClientHost = blocked.clientAddr
	}
	m.localReport.Store(local)
	m.trends.Record(local, m.config.Elapsed())

	s := m.mergeReports(local)
	s.ReportingBroker = local.Broker.Name
	s.Time = m.config.Now().UTC()
	s.NextKeyExpiries = m.nextKeyExpiries(s.Time.Unix())
	begun, ended := m.evaluator.Evaluate(s, m.advanceObservedTime())
	m.history.RestoreStartTimes(s.Problems)
	s.Metrics["problems"] = float64(len(s.Problems))
	s.Metrics["baseline_sync"] = float64(local.Broker.Disk.BaselineSyncLatency)
	s.BaselineMetrics = m.history.Baseline(s.Time)
	for _, p := range begun {
		level := slog.LevelWarn
		if p.Severity == health.SeverityActNow {
			level = slog.LevelError
		}
		m.config.Logger.Log(context.Background(), level, "problem begins: "+p.Description, "code", p.Code,
			"severity", p.Severity, "impact", p.Impact, "advice", p.Advice, "command", p.SuggestedCommand)
	}
	for _, p := range ended {
		duration := p.Until.Sub(p.Since).Round(time.Second)
		m.config.Logger.Info("problem ends: "+p.Description, "code", p.Code, "lasted", duration.String())
	}
	m.latestStatus.Store(s)
	return s
}

// advanceObservedTime returns the time for which the monitor has observed the cluster. A pause of this process counts
// as one interval, because a condition that holds before and after the pause need not have held in between.
func (m *Monitor) advanceObservedTime() time.Duration {
	now := m.config.Elapsed()
	gap := now - m.lastEvaluatedAt
	if gap > maxEvaluationGap {
		gap = health.EvaluationInterval
	}
	m.lastEvaluatedAt = now
	m.observedFor += gap
	return m.observedFor
}

// LatestStatus returns the most recent cluster status without blocking. Unlike Status, it omits the
// less active streams and subscribers of other brokers. The status is empty until Start has computed the first one.
// The caller must not modify the result.
func (m *Monitor) LatestStatus() *health.Status { return m.latestStatus.Load() }

// LocalReport returns this broker's most recent measurements, with the streams sorted by
// health.CompareByTraffic. The caller must not modify the result.
func (m *Monitor) LocalReport() *health.Report { return m.localReport.Load() }

// History returns the recorded metrics and problems. It implements admin.Health.
func (m *Monitor) History() *health.History { return m.history }

// openHistory loads meta/history and preallocates it. The broker also starts if the file cannot be
// opened; historyLoop then logs a warning.
func (m *Monitor) openHistory() {
	var content []byte
	file, err := os.OpenFile(m.config.Dir.MetaPath(datadir.HealthHistoryFile), os.O_RDWR|os.O_CREATE, 0o600)
	m.historyFile, m.historyOpenErr = file, err
	if err == nil {
		// Both errors are harmless: unreadable data is a gap in the history, and a file that was
		// not preallocated grows as it is written.
		content, _ = readHistory(file)
		_ = platform.Preallocate(file, health.HistoryFileBytes)
	}
	m.history = health.OpenHistory(content, file)
}

// readHistory reads up to health.HistoryFileBytes with one allocation. After an error, it returns the part that it has read.
func readHistory(file *os.File) ([]byte, error) {
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	content := make([]byte, min(info.Size(), health.HistoryFileBytes))
	n, err := io.ReadFull(file, content)
	return content[:n], err
}

// historyLoop records each status in the history, and logs only the first failure.
func (m *Monitor) historyLoop(statuses <-chan *health.Status) {
	defer m.historyFile.Close()
	var warnOnce sync.Once
	for s := range statuses {
		if err := m.history.Record(s); err != nil {
			warnOnce.Do(func() {
				m.config.Logger.Warn("cannot write the history file; it will have gaps after a restart",
					"file", m.config.Dir.MetaPath(datadir.HealthHistoryFile), "error", cmp.Or(m.historyOpenErr, err))
			})
		}
	}
}

// A udpProbeFailure is a client's report that its UDP datagrams to this broker get no response.
type udpProbeFailure struct {
	clientAddr string
	expiresAt  time.Duration // on the Config.Elapsed clock
}

// RecordUDPProbe records whether a client can reach this broker over UDP. A failure is reported for an
// hour, or until the same client succeeds. It implements admin.Health.
func (m *Monitor) RecordUDPProbe(clientAddr string, reachable bool) {
	if !reachable {
		m.lastUDPProbeFailure.Store(&udpProbeFailure{clientAddr, m.config.Elapsed() + time.Hour})
	} else if blocked := m.lastUDPProbeFailure.Load(); blocked != nil && blocked.clientAddr == clientAddr {
		m.lastUDPProbeFailure.Store(nil)
	}
}

// Faults returns the current faults of all components of this broker.
func (m *Monitor) Faults() []health.Fault {
	store := m.config.Store
	faults := slices.Concat(m.watchdog.faults(), store.LostLaneFaults())
	for _, text := range m.subscriberWatchdog.warnings() {
		faults = append(faults, health.Fault{Code: health.CoreStalled, Text: text})
	}
	for _, text := range slices.Concat(store.LaneErrors(), store.Corruptions()) {
		faults = append(faults, health.Fault{Code: health.DiskCorrupt, Text: text})
	}
	faults = m.config.Node.AddFaults(append(faults, m.config.Faults()...))
	for _, text := range store.ScrubFailures() {
		faults = append(faults, health.Fault{Code: health.ScrubFailing, Text: text})
	}
	if err := m.latestTraffic.Load().kafkaErr; err != nil {
		text := "cannot fetch the offsets of all Kafka groups: " + err.Error()
		faults = append(faults, health.Fault{Code: health.MonitoringGap, Text: text})
	}
	faults = append(faults, m.config.Balancer.Status().Faults...)
	return health.TruncateFaults(faults, maxFaultsPerCode)
}
