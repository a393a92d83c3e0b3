package cluster

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/replicate/probe"
	"felix/wal/record"
)

const (
	// idleProbeInterval is the time between two probes in an idle cluster. It is a multiple of heartbeatInterval, so
	// the probes rarely wake a process by themselves.
	idleProbeInterval = 5 * heartbeatInterval
	// probeOffset gives probes and heartbeats a fixed order in the simulator. A real process still wakes only once.
	probeOffset = 100 * time.Nanosecond
	// activePeriod is how long probes continue at the full rate after their last reason.
	activePeriod = 2 * time.Second
)

// A prober exchanges probes with other nodes, and derives the degraded nodes from the suspicions of all nodes. Package
// probe has the design.
type prober struct {
	environment
	wake, wakeReconcile wakeup
	verdicts            atomic.Pointer[map[NodeID]verdict] // immutable; has only the degraded nodes

	// These fields belong to the goroutine of run.
	loops []*loopProbe
	work  probe.WorkMeter

	mu       sync.Mutex
	detector probe.Detector
	targets  []NodeID
	report   probe.Report
	suspects map[NodeID]probe.Suspicion // immutable
	activity uint64                     // see observeActivity
	// Probes run at the full rate until activeUntil for this node's own reasons, and until requestedUntil for a peer's.
	activeUntil, requestedUntil time.Duration
}

// A verdict describes a degraded node.
type verdict struct {
	probe.Suspicion
	isRelieved bool          // the node leads no lane, so clients do not need it
	changedAt  time.Duration // when the verdict last came to require another action
}

// justifiesErasure reports whether the relief is worth the loss of in-memory shards.
func (v verdict) justifiesErasure() bool { return v.IsSevere() && v.IsLasting }

// IsDegraded reports whether the peers of a node find it much slower than the other nodes. It does not block, and may
// be called on an event loop.
func (n *Node) IsDegraded(id NodeID) bool { return n.prober.verdictOn(id).Cause != "" }

// verdictOn returns the zero verdict unless the node is degraded.
func (p *prober) verdictOn(id NodeID) verdict {
	if all := p.verdicts.Load(); all != nil {
		return (*all)[id]
	}
	return verdict{}
}

// probingNodes returns the sorted IDs of the reachable nodes that take part in the probes.
func probingNodes(v *placement.View) (ids []NodeID) {
	for id, status := range v.NodeStatuses {
		if status.AcceptsProbes {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// update derives the verdicts and this node's targets from v, and returns this node's suspicions.
func (p *prober) update(v *placement.View) map[NodeID]probe.Suspicion {
	members := probingNodes(v)
	suspicions := map[NodeID][]probe.Suspicion{}
	for _, observer := range members {
		for id, s := range v.NodeStatuses[observer].Suspects {
			suspicions[id] = append(suspicions[id], s)
		}
	}
	verdicts := map[NodeID]verdict{}
	for _, node := range v.Nodes {
		s, isDegraded := probe.Verdict(suspicions[node.ID], len(members))
		previous := p.verdictOn(node.ID)
		wasDegraded := previous.Cause != ""
		if isDegraded {
			isLed := func(lane placement.Lane) bool { return replicate.NodeOf(v.Leader(&lane).ID) == node.ID }
			changedAt := previous.changedAt
			if !s.RequiresSameAction(previous.Suspicion) {
				changedAt = p.Elapsed()
			}
			verdicts[node.ID] = verdict{s, !slices.ContainsFunc(v.Lanes, isLed), changedAt}
		}
		if isDegraded && !wasDegraded {
			p.Log.Warn("cluster: node "+node.Name+" is much slower than its peers, which take over its lanes",
				"cause", s.Cause, "delay", s.Delay.Round(time.Millisecond))
		} else if wasDegraded && !isDegraded && v.NodeStatuses[node.ID] != nil {
			p.Log.Info("cluster: node " + node.Name + " is no longer degraded")
		}
	}
	p.verdicts.Store(&verdicts)

	p.mu.Lock()
	defer p.mu.Unlock()
	p.targets = probe.ChooseTargets(members, p.Self)
	p.detector.SetTargets(p.targets)
	return p.detector.Suspects(p.Elapsed())
}

// forget ends the suspicion against a node whose process has exited.
func (p *prober) forget(id NodeID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.detector.Forget(id)
}

// observeActivity selects the full rate if a local replica of a data lane has stored an entry or confirmed a read since
// the previous call. It also passes the slow senders to the detector.
func (p *prober) observeActivity(local *placement.NodeStatus) {
	var activity uint64
	for id, replica := range local.Replicas {
		if id != CatalogLane {
			activity += replica.LastEntry.Index + replica.ReadRequests
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.detector.SetSlowSenders(slices.Concat(local.SlowSenders, local.SlowBulkSenders))
	if activity != p.activity && len(p.targets) > 0 {
		p.activity = activity
		p.activateLocked(&p.activeUntil)
	}
}

// activateLocked extends p.activeUntil or p.requestedUntil. The caller holds p.mu.
func (p *prober) activateLocked(until *time.Duration) {
	now := p.Elapsed()
	if now >= max(p.activeUntil, p.requestedUntil) {
		p.wake.notify()
	}
	*until = now + activePeriod
}

// run sends probes until the node stops.
func (p *prober) run() {
	for _, h := range p.Hosts {
		p.loops = append(p.loops, &loopProbe{host: h, elapsed: p.Elapsed})
	}
	timer := time.NewTimer(idleProbeInterval)
	defer timer.Stop()
	for dueAt := p.Elapsed(); ; {
		interval := p.sendProbes(p.measure(dueAt))
		now := p.Elapsed()
		dueAt = now + interval - now%interval + probeOffset
		timer.Reset(dueAt - now)
		select {
		case <-timer.C:
		case <-p.wake:
		case <-p.ctx.Done():
			return
		}
	}
}

// measure returns this node's report. dueAt is the time for which the call was scheduled.
func (p *prober) measure(dueAt time.Duration) probe.Report {
	now := p.Elapsed()
	cpuTime, networkBytes := p.Work()
	report := p.work.Update(now, cpuTime, networkBytes)
	report.CPUDelay = max(now-dueAt, 0)
	for _, loop := range p.loops {
		loopDelay, diskDelay := loop.measure(now)
		report.CPUDelay = max(report.CPUDelay, loopDelay)
		report.DiskDelay = max(report.DiskDelay, diskDelay)
	}
	return report
}

// sendProbes evaluates the previous probes, sends the next, and returns the interval between probes.
func (p *prober) sendProbes(own probe.Report) time.Duration {
	defer p.Network.Flush()
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.Elapsed()
	p.report = own
	if needsAttention := p.detector.Sample(now, own); needsAttention {
		p.activeUntil = now + activePeriod
	}
	suspects := p.detector.Suspects(now)
	if !maps.EqualFunc(suspects, p.suspects, probe.Suspicion.RequiresSameAction) {
		p.wakeReconcile.notify()
	}
	p.suspects = suspects
	frame := encodeProbe(now, now < p.activeUntil)
	for _, id := range p.targets {
		if p.Network.Send(id, replicate.ChannelConsensus, frame) {
			p.detector.OnSent(id, now)
		}
	}
	if now < max(p.activeUntil, p.requestedUntil) {
		return probe.Interval
	}
	return idleProbeInterval
}

func encodeProbe(sentAt time.Duration, isActive bool) []byte {
	return record.AppendUvarints(nil, frameProbe, uint64(sentAt), record.PackFlags(isActive))
}

func encodeProbeResponse(sentAt uint64, report probe.Report) []byte {
	return report.Append(record.AppendUvarints(nil, frameProbeResponse, sentAt))
}

// onProbe responds to a probe. f is positioned after the frame kind.
func (p *prober) onProbe(from NodeID, f *record.Decoder) error {
	var isActive bool
	sentAt := f.Uvarint()
	f.UnpackFlags(&isActive)
	if f.Failed() {
		return route.ErrBadFrame
	}
	p.mu.Lock()
	if isActive {
		p.activateLocked(&p.requestedUntil)
	}
	report := p.report
	p.mu.Unlock()
	p.Network.Send(from, replicate.ChannelConsensus, encodeProbeResponse(sentAt, report))
	p.Network.Flush()
	return nil
}

// onResponse records the response to a probe. f is positioned after the frame kind.
func (p *prober) onResponse(from NodeID, f *record.Decoder) error {
	sentAt, report := time.Duration(f.Uvarint()), probe.DecodeReport(f)
	if f.Failed() {
		return route.ErrBadFrame
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.detector.OnResponse(from, sentAt, p.Elapsed(), report)
	return nil
}

// A loopProbe measures one event loop and the disk of its lanes with a task. At most one task is queued at a time.
type loopProbe struct {
	host    *shard.Host
	elapsed func() time.Duration
	// While isQueued is set, the task may write the two delays, and queuedAt does not change.
	isQueued             atomic.Bool
	queuedAt             time.Duration
	loopDelay, diskDelay time.Duration
}

// measure returns the results of the previous task and queues the next. If the previous task has not run yet, it
// returns the age of that task.
func (k *loopProbe) measure(now time.Duration) (loopDelay, diskDelay time.Duration) {
	if k.isQueued.Load() {
		return now - k.queuedAt, 0
	}
	loopDelay, diskDelay = k.loopDelay, k.diskDelay
	k.queuedAt = now
	k.isQueued.Store(true)
	k.host.EnqueueOffCore(func(*core.Loop) {
		k.loopDelay = k.elapsed() - k.queuedAt
		k.diskDelay = k.host.TakeDiskDelay()
		k.isQueued.Store(false)
	})
	return loopDelay, diskDelay
}
