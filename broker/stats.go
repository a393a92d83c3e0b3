package broker

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin"
	"felix/broker/internal/catalog"
	"felix/broker/internal/monitor"
	"felix/broker/unstable"
	"felix/replicate/placement"
)

// unstableHandle lets Broker embed the handle without exporting a field.
type unstableHandle = unstable.Handle

// A reporter describes the state of a broker for the monitor, the admin API and package unstable. It changes nothing.
type reporter struct {
	*environment
	broker *Broker
}

// newUnstableHandle returns the handle through which package unstable reads the broker.
func (r *reporter) newUnstableHandle() unstable.Handle {
	b := r.broker
	return unstable.NewHandle(unstable.Internals{
		Catalog:            func() *catalog.Catalog { return b.catalog },
		Stats:              r.stats,
		SubscriptionStates: func() map[string]int64 { return b.listeners.flx.SubscriptionStates() },
		AdvanceUptime:      func(d time.Duration) { b.skippedNanos.Add(int64(d)) },
		Summary: func() unstable.Summary {
			return unstable.Summary{
				Auth:        b.auth.summary(),
				Certificate: b.credentials.cert.Load().summary,
				Durability:  durabilitySummary(&r.config.Config, r.isReplicated()),
			}
		},
	})
}

// isReplicated reports whether the broker belongs to a cluster that is large enough to replicate its lanes.
func (r *reporter) isReplicated() bool {
	return len(r.broker.node.Layout().CurrentNodes()) >= placement.MinReplicationFactor
}

// durabilitySummary returns a short, human-readable statement of what an acknowledgement guarantees
// for durable streams with the default fsync mode. It also mentions if auto-created streams are in
// memory.
func durabilitySummary(c *Config, isReplicated bool) string {
	if isReplicated {
		return "an ack means on disk on a quorum of replicas"
	}
	text := ""
	switch c.Log.FsyncMode {
	case Periodic:
		text = fmt.Sprintf("periodic: an ack means written; a power cut loses at most the last %v",
			c.Log.SyncInterval)
	case NoSync:
		text = "none: an ack means written; a power cut loses data that the OS has not flushed"
	default:
		text = "on_commit: an ack means on disk"
	}
	if c.AutoCreateMemory {
		text += "; auto-created streams are in memory"
	}
	return text
}

// stats returns a snapshot of the broker's counters.
func (r *reporter) stats() unstable.Stats {
	b := r.broker
	s := unstable.Stats{
		ServerStats: r.serverStats(),
		HeldBytes:   b.cores.slabs.InUseBytes(),
		RingBytes:   b.cores.slabs.RingBytes(),
		Lanes:       b.store.Stats(),
	}
	for _, host := range b.cores.hosts {
		c := &host.Fanout.Counters
		s.EventsQueued += c.EventsDelivered.Load()
		s.EventsDropped += c.EventsDropped.Load()
		s.Lagged += c.LaggedSubscriptions.Load()
	}
	return s
}

// serverStats combines the statistics of the listener, the service and the FLX1 server.
func (r *reporter) serverStats() unstable.ServerStats {
	b := r.broker
	conns, publishes, flx := b.listeners.clients.Stats(), b.service.Stats(), b.listeners.flx.Stats()
	s := unstable.ServerStats{
		Connections:            conns.Clients,
		Unauthenticated:        conns.Unauthenticated,
		ConnectionsPerCore:     conns.AcceptedPerCore,
		Memory:                 b.listeners.clients.Memory().Stats(),
		IngressBytes:           b.service.Budgets().IngressBytes(),
		PublishFrames:          publishes.Batches,
		PublishRecords:         publishes.Records,
		PublishDuplicates:      publishes.Duplicates,
		PublishRejected:        publishes.Rejected,
		SlotsInUse:             publishes.SlotsInUse,
		SlotsWaiting:           publishes.SlotsWaiting,
		WaitersAdmitted:        publishes.WaitersAdmitted,
		SlotsFreedWhileWaiting: publishes.SlotsFreedWhileWaiting,
		Tenants:                publishes.Tenants,
		Streams:                flx.Streams,
		Subscriptions:          flx.Subscriptions,
		Subscribes:             flx.Subscribes,
		RequestsRejected:       flx.RequestsRejected,
	}
	for _, n := range conns.AcceptedPerCore {
		s.ConnectionsAccepted += n
	}
	return s
}

// WriteMetrics writes the metrics of the broker and its process in the Prometheus text format;
// docs/reference/metrics.md lists them. It blocks for a few seconds at most if a core or a disk hangs. Names
// that other FLX1 brokers also export have the same meaning there.
func (b *Broker) WriteMetrics(w io.Writer) { b.monitor.WriteMetrics(w) }

// A Problem is a current fault of a broker or its cluster. docs/reference/problems.md lists the kinds.
type Problem = api.Problem

// Problems returns the current problems of the whole cluster, the most urgent first. It does not
// block, and the result is up to 2 s old.
func (b *Broker) Problems() []Problem { return slices.Clone(b.monitor.LatestStatus().Problems) }

// newMonitor returns a monitor for the broker's components, which must all exist.
func (b *Broker) newMonitor() *monitor.Monitor {
	return monitor.New(monitor.Config{
		NodeName:          b.identity.Name,
		Version:           Version(),
		MemoryBudgetBytes: b.memoryBudget,
		Dir:               b.dir,
		Store:             b.store,
		Loops:             b.cores.group.Loops(),
		Hosts:             b.cores.hosts,
		Slabs:             b.cores.slabs,
		Catalog:           b.catalog,
		Service:           b.service,
		Mover:             b.mover,
		Cleaner:           b.cleaner,
		Uploads:           b.objects.uploadState,
		Listener:          b.listeners.clients,
		FLX:               b.listeners.flx,
		Network:           b.network,
		Kafka:             b.listeners.kafka,
		Balancer:          b.balancer,
		Coordinator:       b.kafkaGroups,
		Logger:            b.log,
		Node:              b.node,
		State:             b.reporter.monitorState,
		Bucket:            b.objects.monitorStatus,
		Faults:            b.reporter.currentFaults,
		OnStall:           b.config.OnStall,
		Now:               b.config.Now,
		SystemNow:         b.systemNow,
		Elapsed:           b.uptime,
	})
}

// monitorState returns the broker's lifecycle, authentication and certificate state for the
// monitor.
func (r *reporter) monitorState() monitor.BrokerState {
	b := r.broker
	current := b.lifecycle.state()
	cert := b.credentials.cert.Load()
	leaf := cert.keyPair.Leaf
	return monitor.BrokerState{
		Serving:                current == stateServing,
		Stopping:               current > stateServing,
		AuthDisabled:           b.auth.isDisabled.Load(),
		PasswordFailures:       b.auth.sessions.PasswordFailures(),
		DrainDurationMillis:    b.lifecycle.drainDurationMillis.Load(),
		SettingsPendingRestart: b.reloader.unappliedChanges.Load().pendingRestart,
		Certificate: health.Certificate{
			File:       cert.file,
			Name:       append(slices.Clip(leaf.DNSNames), leaf.Subject.CommonName)[0],
			Expires:    cert.firstExpiry(),
			CAExpires:  cert.caExpires,
			SelfSigned: r.config.TLSCert == "",
		},
	}
}

// currentFaults returns the broker's current faults in authentication, auditing, configuration and retention.
func (r *reporter) currentFaults() (faults []health.Fault) {
	b := r.broker
	add := func(code health.Code, texts ...string) {
		for _, text := range texts {
			if text != "" {
				faults = append(faults, health.Fault{Code: code, Text: text})
			}
		}
	}
	add(health.IssuerDown, b.auth.oidcKeys.DescribeFailedFetches(b.catalog.Access.Issuers())...)
	add(health.CertExpiring, b.auth.clientExpiries.Warnings(r.config.Now())...)
	if text := b.audit.lastError.Load(); text != nil {
		add(health.AuditBacklog, *text)
	}
	if text := b.credentials.lastRefreshError.Load(); text != nil {
		add(health.ConfigNotApplied, *text+"; the previous version is still in use")
	}
	add(health.ConfigNotApplied, b.reloader.unappliedChanges.Load().reloadErrors...)
	add(health.ConfigNotApplied, b.reloader.defaultRetention.notice())
	if b.catalog.IsRetentionPaused() {
		add(health.RetentionPaused, "retention is paused after a restore or a recovery")
	}
	add(health.BackupKeyMissing, b.describeMissingBackupKey())
	if b.objects.bucket != nil {
		add(health.DataKept, health.DescribeEndedTimelines(b.objects.bucket.Status().EndedTimelines()))
	}
	if b.auth.isDisabled.Load() {
		add(health.AuthDisabled, b.auth.warnings()...)
	} else {
		add(health.ConfigNotApplied, b.auth.warnings()...)
	}
	return faults
}

// readiness returns the response of /ready, with the reasons why clients should currently use
// another broker.
func (r *reporter) readiness() api.Readiness {
	b := r.broker
	ready := api.Readiness{Problems: b.monitor.LatestStatus().Problems}
	switch b.lifecycle.state() {
	case stateStarting:
		ready.Reasons = append(ready.Reasons, "starting")
	case stateDraining:
		ready.Reasons = append(ready.Reasons, "draining: new streams are rejected")
	case stateClosed:
		ready.Reasons = append(ready.Reasons, "closed")
	}
	ready.Reasons = slices.Concat(ready.Reasons,
		b.monitor.UnreadyReasons(), b.store.LaneErrors(), b.membership.UnreadyReasons())
	if b.listeners.clients.Memory().IsExhausted() {
		ready.Reasons = append(ready.Reasons, "memory_budget is used up, and closing connections cannot free it")
	}
	if r.config.Now().After(b.credentials.cert.Load().keyPair.Leaf.NotAfter) {
		ready.Reasons = append(ready.Reasons, "the TLS certificate has expired")
	}
	ready.Ready = len(ready.Reasons) == 0
	return ready
}

// describeNode implements cluster.LocalConfig.Describe.
func (r *reporter) describeNode() (state, clientAddr string) {
	b := r.broker
	addr := r.config.Advertise
	if _, _, err := net.SplitHostPort(addr); err != nil {
		addr = net.JoinHostPort(cmp.Or(addr, b.Addr().Addr().String()), strconv.Itoa(int(b.Addr().Port())))
	}
	if b.lifecycle.state() >= stateDraining {
		return "draining", addr
	}
	return "active", addr
}

// newDoctorConfig returns the data sources of `felix doctor` for the admin API.
func (r *reporter) newDoctorConfig() admin.Diagnostics {
	b := r.broker
	inspector := machine.NewInspector("", r.dir.Path(), time.Now)
	inspect := func() *machine.Report {
		backend := ""
		for _, lane := range b.store.Stats() {
			backend = cmp.Or(backend, lane.Backend)
		}
		return inspector.Inspect(backend, b.cores.cpuLayout())
	}
	return admin.Diagnostics{
		CheckMachine: inspect,
		RecentLog:    r.config.RecentLog,
		StallDumpDir: filepath.Join(r.dir.Path(), health.StallDumpDir),
	}
}
