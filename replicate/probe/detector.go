package probe

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"felix/replicate"
)

// Interval is the time between two calls of Detector.Sample while the cluster is in use.
const Interval = 50 * time.Millisecond

const (
	// lateAfter is the delay above which a sample is late. Healthy virtual machines often show shorter delays.
	lateAfter = 10 * time.Millisecond
	// outlierRatio is the factor by which a suspect is slower than its peers.
	outlierRatio = 4
	// silentAfter is the time without a response after which a target's last report no longer counts.
	silentAfter = 400 * time.Millisecond
	// frozenAfter is the delay from which a disk is an outlier even if the other disks are idle.
	frozenAfter = 5 * time.Second
	// maxAwaited limits the remembered probes of a target. Further probes are sent, but only their responses count.
	maxAwaited = 64
	// baselinePeriod is the minimum time for which the shortest round trip is remembered.
	baselinePeriod = 10 * time.Minute

	minProbation = 10 * time.Second
	maxProbation = 160 * time.Second
	// relapsePeriod is the time after a suspicion in which another suspicion doubles the probation.
	relapsePeriod = 5 * time.Minute
)

// windows lists how many of how many samples must be late. The first window finds stalls quickly, and the second finds
// faults that delay only a few percent of the requests.
var windows = [...]struct{ minLate, length int }{{8, 40}, {20, historySamples}}

// A Detector holds one broker's observations of its targets. The zero value has no targets.
type Detector struct {
	targets    map[replicate.NodeID]*target
	own        history
	probations map[replicate.NodeID]*probation
}

// A target is a broker that receives probes.
type target struct {
	history
	awaited     []time.Duration // the times of the probes without a response, oldest first
	next        sample          // collects the responses since the previous sample
	report      Report
	respondedAt time.Duration
	// usedSamples is the value of count when the rule was last met. Those samples do not count a second time.
	usedSamples int

	// isHot is set if the target has had more traffic than its peers since it became a slow sender. One such report
	// suffices, because a socket accepts megabytes at once, and a thin link then needs many seconds for them.
	isSlowSender, isHot bool

	// shortestTrips has the shortest round trip of the current and of the previous baselinePeriod, or 0.
	shortestTrips [2]time.Duration
	periodEnd     time.Duration
}

// A probation is the latest suspicion against a broker, which may have ended.
type probation struct {
	Suspicion
	length, end time.Duration
}

// SetTargets selects the brokers to observe. A suspicion against another broker lasts until the end of its probation.
func (d *Detector) SetTargets(ids []replicate.NodeID) {
	if d.targets == nil {
		d.targets = map[replicate.NodeID]*target{}
		d.probations = map[replicate.NodeID]*probation{}
	}
	for id := range d.targets {
		if slices.Contains(ids, id) {
			continue
		}
		delete(d.targets, id)
		if p := d.probations[id]; p != nil {
			p.length = 0 // An outage does not lengthen the next probation.
		}
	}
	for _, id := range ids {
		if d.targets[id] == nil {
			d.targets[id] = new(target)
		}
	}
}

// SetSlowSenders names the brokers whose large frames are arriving slowly but steadily at this broker.
func (d *Detector) SetSlowSenders(ids []replicate.NodeID) {
	for id, t := range d.targets {
		t.isSlowSender = slices.Contains(ids, id)
	}
}

// Forget discards all knowledge of a broker whose process has ended.
func (d *Detector) Forget(id replicate.NodeID) {
	delete(d.targets, id)
	delete(d.probations, id)
}

// OnSent records that a probe was sent to a target.
func (d *Detector) OnSent(id replicate.NodeID, now time.Duration) {
	if t := d.targets[id]; t != nil && len(t.awaited) < maxAwaited {
		t.awaited = append(t.awaited, now)
	}
}

// OnResponse records the response to the probe that was sent at sentAt. Earlier probes are no longer awaited, because a
// connection keeps its order. It ignores a response that cannot belong to an awaited probe.
func (d *Detector) OnResponse(id replicate.NodeID, sentAt, now time.Duration, report Report) {
	t := d.targets[id]
	if t == nil || len(t.awaited) == 0 || sentAt < t.awaited[0] || sentAt > now {
		return
	}
	t.awaited = slices.DeleteFunc(t.awaited, func(at time.Duration) bool { return at <= sentAt })
	t.report = report
	t.respondedAt = now
	trip := max(now-sentAt, 1)
	if now >= t.periodEnd {
		t.shortestTrips = [2]time.Duration{trip, cmp.Or(t.shortestTrips[0], trip)}
		t.periodEnd = now + baselinePeriod
	}
	t.shortestTrips[0] = min(t.shortestTrips[0], trip)
	t.addRoundTrip(trip)
	t.next.addReport(report)
}

// addRoundTrip adds the part of a round trip that neither the distance nor the usual jitter of a long path explains.
func (t *target) addRoundTrip(trip time.Duration) {
	if shortest := slices.Min(t.shortestTrips[:]); shortest > 0 {
		t.next[stageNetwork] = max(t.next[stageNetwork], trip-shortest*5/4, 1)
	}
}

func (t *target) isSilent(now time.Duration) bool {
	return len(t.awaited) > 0 && now-t.respondedAt >= silentAfter
}

// Sample takes a sample of each target and applies the rule. own is the report of this broker, which serves as a peer
// to compare with. The result is true if a target responds late or is a suspect, so that even an idle cluster needs
// samples at the full rate.
func (d *Detector) Sample(now time.Duration, own Report) (needsAttention bool) {
	var ownSample sample
	ownSample.addReport(own)
	d.own.add(ownSample, ownSample)
	for _, t := range d.targets {
		if len(t.awaited) > 0 {
			t.addRoundTrip(now - t.awaited[0])
		}
		if t.isSilent(now) {
			t.report = Report{}
		}
	}
	var late []replicate.NodeID
	for id, t := range d.targets {
		least := d.leastWork(t, own)
		allowed := t.report.allowances(least)
		t.isHot = t.isSlowSender && (t.isHot || t.report.NetworkBytesPerSec > least.NetworkBytesPerSec*3/2)
		if t.isHot {
			allowed[stageNetwork] = busyAllowance
		}
		if t.add(t.next, allowed) {
			late = append(late, id)
		}
		isSuspect := d.probations[id] != nil && now < d.probations[id].end
		needsAttention = needsAttention || isSuspect || max(t.next[stageCPU], t.next[stageNetwork]) > lateAfter
		t.next = sample{}
	}
	d.retractChanceSuspicions(now)
	for _, id := range late {
		if s, isMet := d.applyRule(d.targets[id], now); isMet {
			d.suspect(id, s, now)
		}
	}
	maps.DeleteFunc(d.probations, func(_ replicate.NodeID, p *probation) bool { return now > p.end+relapsePeriod })
	return needsAttention
}

// leastWork returns the lowest rates of the brokers other than t.
func (d *Detector) leastWork(t *target, own Report) Report {
	least := own
	for _, other := range d.targets {
		if other != t {
			least.CPUUse = min(least.CPUUse, other.report.CPUUse)
			least.NetworkBytesPerSec = min(least.NetworkBytesPerSec, other.report.NetworkBytesPerSec)
		}
	}
	return least
}

// applyRule reports whether the new samples of t meet the rule of the package documentation.
func (d *Detector) applyRule(t *target, now time.Duration) (s Suspicion, isMet bool) {
	for _, w := range windows {
		length := min(w.length, t.count-t.usedSamples)
		for st, cause := range [stageCount]Cause{stageCPU: CPU, stageNetwork: Network, stageDisk: Disk} {
			found := t.summarize(stage(st), length)
			if found.lateCount < w.minLate || !d.isOutlier(t, stage(st), length) ||
				found.lateMean <= outlierRatio*d.peerStrain(t, stage(st)) {
				continue
			}
			if cause == Network && d.isCommonLoss(t, found.lateMean) {
				continue
			}
			// A starved broker sends too few reports for its CPU to be the first stage that meets the rule.
			cpu := t.summarize(stageCPU, length)
			switch {
			case cpu.lateCount > 1 && cpu.mean > found.mean/outlierRatio, cause == Network && d.isStarved(t):
				cause = CPU
			case t.isSilent(now):
				cause = Silence
			}
			t.usedSamples = t.count
			return Suspicion{Cause: cause, Delay: found.lateMean}, true
		}
	}
	return Suspicion{}, false
}

// isStarved reports whether t has lacked CPU time in the last two seconds. Probes then queue at t, so that they can be
// much later than its event loops are.
func (d *Detector) isStarved(t *target) bool {
	const length = int(2 * time.Second / Interval)
	cpu := t.summarize(stageCPU, length)
	return cpu.lateCount > 1 && cpu.mean > lateAfter && d.isOutlier(t, stageCPU, length)
}

// isOutlier compares the mean delay of t with the upper median of the other brokers' means.
func (d *Detector) isOutlier(t *target, st stage, length int) bool {
	means := []time.Duration{d.own.summarize(st, length).mean}
	for _, other := range d.targets {
		if other != t {
			means = append(means, other.summarize(st, length).mean)
		}
	}
	means = slices.DeleteFunc(means, func(mean time.Duration) bool { return mean == 0 })
	slices.Sort(means)
	mean := t.summarize(st, length).mean
	if len(means) == 0 {
		return st == stageDisk && mean > frozenAfter
	}
	return mean > outlierRatio*means[len(means)/2]
}

// peerStrain returns the upper median of the other brokers' strain, in the given stage or in their CPUs.
func (d *Detector) peerStrain(t *target, st stage) time.Duration {
	strains := []time.Duration{max(d.own.strain(st), d.own.strain(stageCPU))}
	for _, other := range d.targets {
		if other != t {
			strains = append(strains, max(other.strain(st), other.strain(stageCPU)))
		}
	}
	slices.Sort(strains)
	return strains[len(strains)/2]
}

// isCommonLoss reports whether packet loss on all links can explain a network delay of t. That is the case if most probes
// of t are timely, and most other targets have recently had as long a delay, or a third as many delays.
func (d *Detector) isCommonLoss(t *target, delay time.Duration) bool {
	if length := windows[0].length; t.summarize(stageNetwork, length).lateCount >= length/2 {
		return false
	}
	lateCount := max(t.summarize(stageNetwork, strainSamples).lateCount, windows[0].minLate)
	similar := 0
	for _, other := range d.targets {
		found := other.summarize(stageNetwork, strainSamples)
		if other != t && (found.longest >= delay || 3*found.lateCount >= lateCount) {
			similar++
		}
	}
	return 2*similar >= len(d.targets)
}

// retractChanceSuspicions ends the unconfirmed suspicions against targets that packet loss has merely hit first.
func (d *Detector) retractChanceSuspicions(now time.Duration) {
	for id, p := range d.probations {
		isUnconfirmed := now < p.end && !p.IsLasting && p.length == minProbation
		isNetwork := p.Cause == Network || p.Cause == Silence
		if t := d.targets[id]; t != nil && isUnconfirmed && isNetwork && d.isCommonLoss(t, p.Delay) {
			p.end = now
		}
	}
}

// suspect begins or extends the probation of a target.
func (d *Detector) suspect(id replicate.NodeID, s Suspicion, now time.Duration) {
	p := cmp.Or(d.probations[id], new(probation))
	d.probations[id] = p
	if now < p.end {
		p.IsLasting = true
	} else {
		p.Suspicion = s
		p.length *= 2
	}
	if s.Cause != Silence {
		p.Cause = s.Cause
	}
	p.Delay = max(p.Delay, s.Delay)
	p.length = min(max(p.length, minProbation), maxProbation)
	p.end = now + p.length
}

// Suspects returns a new map with the current suspicions, or nil if there are none.
func (d *Detector) Suspects(now time.Duration) (suspects map[replicate.NodeID]Suspicion) {
	for id, p := range d.probations {
		if now >= p.end {
			continue
		}
		if suspects == nil {
			suspects = map[replicate.NodeID]Suspicion{}
		}
		suspects[id] = p.Suspicion
	}
	return suspects
}
