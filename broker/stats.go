package broker

import (
	"io"
	"slices"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/monitor"
	"felix/broker/unstable"
)

// unstableHandle lets Broker embed the handle without exporting a field.
type unstableHandle = unstable.Handle

// newUnstableHandle returns the handle through which package unstable reads b.
func (b *Broker) newUnstableHandle() unstable.Handle {
	return unstable.NewHandle(unstable.Internals{
		Catalog:            func() *catalog.Catalog { return b.catalog },
		Stats:              b.stats,
		SubscriptionStates: func() map[string]int64 { return b.flx.SubscriptionStates() },
		Summary: func() unstable.Summary {
			return unstable.Summary{
				Auth:        b.authSummary(),
				Certificate: b.credentials.cert.Load().summary,
				Durability:  b.durabilitySummary(),
			}
		},
	})
}

// stats returns a snapshot of the broker's counters.
func (b *Broker) stats() unstable.Stats {
	s := unstable.Stats{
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
func (b *Broker) serverStats() unstable.ServerStats {
	conns, publishes, flx := b.listener.Stats(), b.service.Stats(), b.flx.Stats()
	s := unstable.ServerStats{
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
		Loops:             b.cores.Loops(),
		Hosts:             b.shardHosts,
		Slabs:             b.slabs,
		Catalog:           b.catalog,
		Service:           b.service,
		Mover:             b.mover,
		Cleaner:           b.cleaner,
		Uploads:           b.uploadState,
		Listener:          b.listener,
		FLX:               b.flx,
		Network:           b.network,
		Kafka:             b.kafka,
		Balancer:          b.balancer,
		Coordinator:       b.kafkaGroups,
		Logger:            b.log,
		Node:              b.membership.Node,
		State:             b.monitorState,
		Bucket:            b.monitorBucket,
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

// currentFaults returns the broker's current faults in authentication, auditing, configuration and retention.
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
	if b.catalog.IsRetentionPaused() {
		add(health.RetentionPaused, "retention is paused after a restore or a recovery")
	}
	if b.bucket != nil {
		add(health.DataKept, health.DescribeEndedTimelines(b.bucket.Status().EndedTimelines()))
	}
	if b.authDisabled.Load() {
		add(health.AuthDisabled, b.authWarnings()...)
	} else {
		add(health.ConfigNotApplied, b.authWarnings()...)
	}
	return faults
}
