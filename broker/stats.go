package broker

import (
	"io"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/datadir"
	"felix/broker/internal/monitor"
	"felix/broker/internal/service"
	"felix/netio"
)

// Stats is a snapshot of a broker's main counters. The fields are read one after another, so they
// may be slightly inconsistent with each other. Broker.WriteMetrics reports many more values.
type Stats struct {
	ServerStats

	FramesSealed  uint64 // event frames built from appended batches
	Encodes       uint64 // event frames encoded, including partial frames for new subscriptions
	EventsQueued  uint64 // records queued for subscribers, counted once per subscription
	EventsDropped uint64 // records dropped for slow subscribers
	Lagged        uint64 // subscriptions to durable streams that were ended instead of dropping records
	HeldBytes     int64  // memory used by event frames
	RingBytes     int64  // part of HeldBytes that is in replay rings

	Lanes []LaneStats // the write-ahead logs on this broker
}

// ServerStats counts connections, client streams and publishes. The int64 fields are gauges, and the
// uint64 fields are counters that only increase.
type ServerStats struct {
	Connections, Unauthenticated, Streams, Subscriptions int64
	IngressBytes, SlotsInUse, SlotsWaiting               int64

	ConnectionsAccepted     uint64
	ConnectionsPerCore      []uint64 // accepted connections, by core
	RejectedTotalLimit      uint64   // connections rejected by Limits.Connections
	RejectedPerIPLimit      uint64   // connections rejected by Limits.ConnectionsPerIP
	RejectedUnauthenticated uint64   // connections rejected by a limit on unauthenticated connections
	EvictedUnauthenticated  uint64   // unauthenticated connections closed in favour of newer connections
	RetriesSent             uint64   // QUIC Retry packets
	AuthTimeouts            uint64

	PublishFrames, PublishRecords, PublishBytes uint64 // appended to a shard
	PublishDuplicates                           uint64 // records dropped because of their message IDs

	PublishAcked    uint64 // frames that were acknowledged as successful
	PublishRejected uint64 // frames that got an error response
	PublishDropped  uint64 // fire-and-forget frames that were not appended
	PublishShed     uint64 // the part of PublishDropped caused by Limits.ShedUnacked

	MalformedFrames, UnknownFlags, OversizedFrames, SlowFrames uint64
	WaitersAdmitted, SlotsFreedWhileWaiting                    uint64

	Subscribes         uint64
	StreamsAbandoned   uint64 // streams with requests still in flight Limits.AckWait after Close
	SubscriberStalls   uint64 // subscriptions that the watchdog found stalled
	RequestsRejected   uint64 // requests rejected by Limits.RequestsPerSecond
	LogLinesSuppressed uint64 // log lines suppressed by Limits.LogLinesPerMinute

	Memory  netio.MemoryStats
	Tenants []TenantStats // tenants with a nonzero counter, sorted by name
}

type (
	// TenantStats holds the counters of a tenant in ServerStats.
	TenantStats = service.TenantStats
	// LaneStats holds the statistics of a lane, which is a write-ahead log that many shards share.
	LaneStats = datadir.LaneStats
	// A Problem is a current fault of a broker or its cluster. docs/problems.md lists the kinds.
	Problem = health.Problem
)

// Stats returns a snapshot of the broker's counters.
func (b *Broker) Stats() Stats {
	s := Stats{
		ServerStats: b.serverStats(),
		HeldBytes:   b.slabs.InUseBytes(),
		RingBytes:   b.slabs.RingBytes(),
		Lanes:       b.store.Stats(),
	}
	for _, host := range b.shardHosts {
		c := &host.Fanout.Counters
		s.FramesSealed += c.FramesSealed.Load()
		s.Encodes += c.FramesEncoded.Load()
		s.EventsQueued += c.EventsDelivered.Load()
		s.EventsDropped += c.EventsDropped.Load()
		s.Lagged += c.LaggedSubscriptions.Load()
	}
	return s
}

// serverStats combines the statistics of the listener, the service and the FLX1 server.
func (b *Broker) serverStats() ServerStats {
	conns, publishes, flx := b.listener.Stats(), b.service.Stats(), b.flx.Stats()
	s := ServerStats{
		Connections:             conns.Clients,
		Unauthenticated:         conns.Unauthenticated,
		ConnectionsPerCore:      conns.AcceptedPerCore,
		RejectedTotalLimit:      conns.RejectedTotalLimit,
		RejectedPerIPLimit:      conns.RejectedPerIPLimit,
		RejectedUnauthenticated: conns.RejectedUnauthenticated,
		EvictedUnauthenticated:  conns.EvictedUnauthenticated,
		RetriesSent:             conns.RetriesSent,
		AuthTimeouts:            conns.AuthTimeouts,
		LogLinesSuppressed:      conns.SuppressedLogLines,
		Memory:                  b.listener.Memory().Stats(),
		IngressBytes:            b.service.Budgets().IngressBytes(),
		PublishFrames:           publishes.Batches,
		PublishRecords:          publishes.Records,
		PublishBytes:            publishes.PayloadBytes,
		PublishDuplicates:       publishes.Duplicates,
		PublishAcked:            publishes.Acked,
		PublishRejected:         publishes.Rejected,
		PublishDropped:          publishes.Dropped,
		PublishShed:             publishes.Shed,
		SlotsInUse:              publishes.SlotsInUse,
		SlotsWaiting:            publishes.SlotsWaiting,
		WaitersAdmitted:         publishes.WaitersAdmitted,
		SlotsFreedWhileWaiting:  publishes.SlotsFreedWhileWaiting,
		Tenants:                 publishes.Tenants,
		Streams:                 flx.Streams,
		Subscriptions:           flx.Subscriptions,
		MalformedFrames:         flx.MalformedFrames,
		UnknownFlags:            flx.UnknownFlags,
		OversizedFrames:         flx.OversizedFrames,
		SlowFrames:              flx.SlowFrames,
		Subscribes:              flx.Subscribes,
		StreamsAbandoned:        flx.StreamsAbandoned,
		SubscriberStalls:        flx.SubscriberStalls,
		RequestsRejected:        flx.RequestsRejected,
	}
	for _, n := range conns.AcceptedPerCore {
		s.ConnectionsAccepted += n
	}
	return s
}

// SubscriptionStates returns the number of open subscriptions in each of the states joining, live,
// catching_up, blocked, blocked_by_peer and ended.
func (b *Broker) SubscriptionStates() map[string]int64 { return b.flx.SubscriptionStates() }

// WriteMetrics writes the metrics of the broker and its process in the Prometheus text format;
// docs/metrics.md lists them. It blocks for a few seconds at most if a core or a disk hangs. Names
// that other FLX1 brokers also export have the same meaning there.
func (b *Broker) WriteMetrics(w io.Writer) { b.monitor.WriteMetrics(w) }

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
		Loops:             b.cores.Loops(),
		Hosts:             b.shardHosts,
		Slabs:             b.slabs,
		Catalog:           b.catalog,
		Service:           b.service,
		Mover:             b.mover,
		Cleaner:           b.cleaner,
		Listener:          b.listener,
		FLX:               b.flx,
		Network:           b.network,
		Kafka:             b.kafka,
		Balancer:          b.balancer,
		Coordinator:       b.kafkaGroups,
		Logger:            b.log,
		Node:              b.membership.Node,
		State:             b.monitorState,
		Faults:            b.currentFaults,
		OnStall:           b.config.OnStall,
		Now:               b.config.Now,
		SystemNow:         b.systemNow,
		Elapsed:           b.uptime,
	})
}

// monitorState returns the broker's lifecycle, authentication and certificate state for the
// monitor.
func (b *Broker) monitorState() monitor.BrokerState {
	current := lifecycleState(b.state.Load())
	cert := b.credentials.cert.Load()
	leaf := cert.keyPair.Leaf
	return monitor.BrokerState{
		Serving:                current == stateServing,
		Stopping:               current > stateServing,
		AuthDisabled:           b.authDisabled.Load(),
		DrainDurationMillis:    b.drainDurationMillis.Load(),
		SettingsPendingRestart: b.reloads.unappliedChanges.Load().pendingRestart,
		Certificate: health.Certificate{
			File:       cert.file,
			Name:       append(slices.Clip(leaf.DNSNames), leaf.Subject.CommonName)[0],
			Expires:    leaf.NotAfter,
			CAExpires:  cert.caExpires,
			SelfSigned: b.config.TLSCert == "",
		},
	}
}

// currentFaults returns the broker's current faults in authentication, auditing and configuration.
func (b *Broker) currentFaults() (faults []health.Fault) {
	add := func(code health.Code, texts ...string) {
		for _, text := range texts {
			if text != "" {
				faults = append(faults, health.Fault{Code: code, Text: text})
			}
		}
	}
	add(health.IssuerDown, b.oidcKeys.DescribeFailedFetches(b.catalog.Issuers())...)
	if text := b.auditError.Load(); text != nil {
		add(health.AuditBacklog, *text)
	}
	if text := b.credentials.lastRefreshError.Load(); text != nil {
		add(health.ConfigNotApplied, *text+"; the previous version is still in use")
	}
	add(health.ConfigNotApplied, b.reloads.unappliedChanges.Load().reloadErrors...)
	if b.authDisabled.Load() {
		add(health.AuthDisabled, b.authWarnings()...)
	} else {
		add(health.ConfigNotApplied, b.authWarnings()...)
	}
	return faults
}
