package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Values of Broker.State that the rules distinguish.
const (
	stateJoining = "joining"
	stateActive  = "active"
	stateLeaving = "leaving"
)

// waitForStableCommand blocks until all replicas are in sync and no move is pending.
const waitForStableCommand = "felix cluster status --wait 10m"

// isDrained reports whether the broker is not active and leads no lane. A drained broker cannot
// delay acknowledgments, even if it is slow.
func (b *Broker) isDrained() bool { return b.State != stateActive && b.LeaderLaneCount == 0 }

// countOtherBrokers returns the number of reachable brokers, excluding b, for which match returns
// true.
func (c *ruleEvaluation) countOtherBrokers(b *Broker, match func(*Broker) bool) (n int) {
	for i := range c.Brokers {
		if o := &c.Brokers[i]; o.Name != b.Name && o.UnreachableFor == 0 && match(o) {
			n++
		}
	}
	return n
}

// canDrain reports whether b is active and at least two other active brokers are reachable.
func (c *ruleEvaluation) canDrain(b *Broker) bool {
	isActive := func(o *Broker) bool { return o.State == stateActive }
	return isActive(b) && c.countOtherBrokers(b, isActive) >= 2
}

// adviseDrain sets the problem's advice and command. They tell the operator to drain broker b.
func (p *Problem) adviseDrain(b *Broker) {
	p.Advice = "Move leadership to the other brokers. After the fix, run `felix cluster undrain " + shellQuote(b.Name) + "`."
	p.SuggestedCommand = "felix cluster drain " + shellQuote(b.Name)
}

// nodeDownAfter is how long a broker must be unreachable to count as down.
const nodeDownAfter Seconds = 5

func checkNodeDown(c *ruleEvaluation) {
	for _, b := range c.Brokers {
		restarting := b.StoppedCleanly && b.UnreachableFor < minute
		if b.UnreachableFor < nodeDownAfter || restarting || b.State == stateJoining || b.State == stateLeaving {
			continue
		}
		start := "Start felixd on " + b.Name + ". If it is already running, it is frozen or partitioned."
		p := Problem{
			Broker:      b.Name,
			Since:       c.timeAgo(b.UnreachableFor),
			Description: fmt.Sprintf("%s has been unreachable for %v", b.Name, b.UnreachableFor),
			Impact:      "Other brokers serve its lanes, and nothing is lost. " + c.describeFailureTolerance(),
			Advice: start + " If it is permanently lost, join a new broker with the same name, or run " +
				"`felix cluster nodes rm " + shellQuote(b.Name) + "`. " +
				"This command waits until all replicas are in sync:",
			SuggestedCommand: waitForStableCommand,
		}
		if b.StoppedCleanly {
			p.Description = fmt.Sprintf("%s was stopped %v ago and has not restarted", b.Name, b.UnreachableFor)
		}
		if slices.ContainsFunc(c.Lanes, Lane.isLeaderless) {
			p.Impact = "Some lanes have no quorum without it."
			p.Advice = start
		}
		c.raise(p)
	}
}

// toleratesAnotherFailure reports whether every lane would keep its quorum if it lost one more in-sync
// replica. After a first failure, that requires a replication factor of 5.
func (c *ruleEvaluation) toleratesAnotherFailure() bool {
	isAtRisk := func(l Lane) bool { return l.DesiredReplicas < 5 || 2*(l.InSyncReplicas-1) <= l.DesiredReplicas }
	return len(c.Lanes) > 0 && !slices.ContainsFunc(c.Lanes, isAtRisk)
}

// describeFailureTolerance returns a sentence about the effect of another failure on degraded lanes.
func (c *ruleEvaluation) describeFailureTolerance() string {
	if c.toleratesAnotherFailure() {
		return "They tolerate one more failure."
	}
	return "One more failure can make them unavailable."
}

func (l Lane) isLeaderless() bool { return l.Leader == "" }

// selectLanes returns the names of the lanes for which match returns true. It also returns the
// brokers that have an out-of-sync replica of those lanes, and the total number of records that
// these replicas are missing.
func (c *ruleEvaluation) selectLanes(match func(Lane) bool) (lanes, outOfSync []string, missingRecords uint64) {
	for _, l := range c.Lanes {
		if match(l) {
			lanes = append(lanes, l.Name)
			outOfSync = append(outOfSync, l.OutOfSyncNodes...)
			missingRecords += l.MissingRecords
		}
	}
	slices.Sort(outOfSync)
	return lanes, slices.Compact(outOfSync), missingRecords
}

func checkNoQuorum(c *ruleEvaluation) {
	lanes, outOfSync, _ := c.selectLanes(Lane.isLeaderless)
	if lanes == nil {
		return
	}
	p := Problem{
		Description: fmt.Sprintf("%d of %d lanes have no leader that %s can reach",
			len(lanes), len(c.Lanes), c.ReportingBroker),
		Impact: "Their shards accept and deliver nothing. No acknowledged record is lost while the disks are intact.",
		Advice: "All their brokers are running. After a start or a recovery, wait a few seconds. Otherwise check the " +
			"network between them. Only if their replicas have failed, run `felix cluster recover --dry-run`.",
		SuggestedCommand: "felix cluster lanes ls",
		Evidence:         []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if outOfSync != nil {
		lost := slices.Clone(outOfSync)
		for _, b := range c.Brokers { // A recovery requires that every unreachable broker is named.
			if b.UnreachableFor > 0 && b.State != stateJoining && b.State != stateLeaving {
				lost = append(lost, b.Name)
			}
		}
		slices.Sort(lost)
		p.Advice = fmt.Sprintf("Bring back %s. Only if their disks are permanently lost, run "+
			"`felix cluster recover --lost %s --dry-run`.",
			strings.Join(outOfSync, " or "), strings.Join(slices.Compact(lost), ","))
		p.SuggestedCommand = waitForStableCommand
	}
	c.raise(p)
}

func checkUnderReplicated(c *ruleEvaluation) {
	lanes, outOfSync, missingRecords := c.selectLanes(func(l Lane) bool {
		return l.InSyncReplicas < l.DesiredReplicas
	})
	if lanes == nil {
		return
	}
	p := Problem{
		Description:      fmt.Sprintf("%d of %d lanes lack an in-sync replica", len(lanes), len(c.Lanes)),
		Impact:           "Nothing is lost. " + c.describeFailureTolerance(),
		Advice:           "No replica is catching up. Bring the broker back, or add another with `felix cluster invite`.",
		SuggestedCommand: waitForStableCommand,
		Evidence:         []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if outOfSync != nil {
		p.Description += " on " + strings.Join(outOfSync, ", ")
	}
	full := slices.IndexFunc(outOfSync, func(name string) bool { return c.findBroker(name).Disk.Full })
	fetchRate := c.Metrics["fetched"]
	switch {
	case full >= 0:
		p.Advice = "Free disk space on " + outOfSync[full] + ". This command waits until its replicas have caught up:"
	case missingRecords > 0 && fetchRate > 0:
		p.Advice = fmt.Sprintf("Wait. Fetching the remaining %s at %s per second takes %v. "+
			"The rate is limited by repair_bytes_per_sec.",
			formatCount(missingRecords, "record"), formatNumber(fetchRate), Seconds(float64(missingRecords)/fetchRate))
	case c.PlacementPaused:
		p.Advice = "Placement is paused, so no new replica is created."
		p.SuggestedCommand = "felix cluster resume"
	}
	c.raise(p)
}

// degradedCauses describes the values of Broker.DegradedCause.
var degradedCauses = map[string]string{
	"cpu":     "it gets too little CPU time, or a core is blocked",
	"network": "its network loses or delays packets",
	"disk":    "its disk is slow",
	"silence": "it was frozen or cut off",
}

func checkNodeDegraded(c *ruleEvaluation) {
	for i := range c.Brokers {
		b := &c.Brokers[i]
		if b.DegradedCause == "" || b.UnreachableFor >= nodeDownAfter || b.isDrained() {
			continue
		}
		p := Problem{
			Broker: b.Name,
			Description: fmt.Sprintf("%s has delays of %v that its peers do not have: %s", b.Name, b.DegradedDelay,
				cmp.Or(degradedCauses[b.DegradedCause], "the cause is unknown")),
			Impact: "Other brokers serve its lanes until it has recovered. " +
				"If one of them fails, writes wait for this broker.",
			Advice:           "Check that machine. Its lanes return automatically.",
			SuggestedCommand: "felix cluster nodes ls",
		}
		if b.LeaderLaneCount > 0 {
			p.Impact = "Requests to the lanes that it still leads are slow. A move erases their in-memory data."
			if c.canDrain(b) {
				p.adviseDrain(b)
			}
		}
		c.raise(p)
	}
}

func checkLeaderFlapping(c *ruleEvaluation) {
	worst := new(Broker)
	total := 0
	for i := range c.Brokers {
		b := &c.Brokers[i]
		if b.isDrained() {
			continue
		}
		total += b.RecentFailoverCount
		if b.RecentFailoverCount > worst.RecentFailoverCount {
			worst = b
		}
	}
	if !c.meetsThreshold("elections", total >= 3, total >= 2) {
		return
	}
	cause := "its link to the other brokers is unreliable"
	switch {
	case worst.Version == "":
		cause = "it is unreachable now"
	case worst.CPU.LongestPause > 1:
		cause = fmt.Sprintf("it had no CPU for %v", worst.CPU.LongestPause)
	case worst.Disk.MaxSyncLatency > 1:
		cause = fmt.Sprintf("its disk took %v for a sync", worst.Disk.MaxSyncLatency)
	case worst.Uptime < worst.SinceLastFailover:
		cause = "its process exited unexpectedly"
	case degradedCauses[worst.DegradedCause] != "":
		cause = degradedCauses[worst.DegradedCause]
	}
	p := Problem{
		Subject: "elections",
		Broker:  worst.Name,
		Description: fmt.Sprintf("%d elections in 5 min, %d for lanes of %s: %s", total,
			worst.RecentFailoverCount, worst.Name, cause),
		Impact:           "Each election delays publishes by up to 3 s. No durable record is lost.",
		SuggestedCommand: "felix cluster nodes ls",
	}
	if c.canDrain(worst) {
		p.adviseDrain(worst)
	}
	c.raise(p)
}

func checkClockSkew(c *ruleEvaluation, b *Broker) {
	skew := max(b.ClockSkew.abs(), b.WallClockJump.abs())
	if !c.meetsThreshold(b.Name, skew >= 1, skew >= 0.5) {
		return
	}
	p := Problem{
		Broker:      b.Name,
		Description: fmt.Sprintf("clock of %s has stepped by %v", b.Name, b.WallClockJump),
		Impact:      "Record timestamps, retention and tokens depend on the clock. Ordering and acks do not.",
		Advice: "Correct the clock on " + b.Name +
			". If it is already correct, restart the broker, which adjusts to a step only slowly.",
		SuggestedCommand: "chronyc makestep",
	}
	if b.ClockSkew >= 0.5 {
		p.Description = fmt.Sprintf("clock of %s is %v ahead of the others", b.Name, b.ClockSkew)
	} else if b.ClockSkew <= -0.5 {
		p.Description = fmt.Sprintf("clock of %s is %v behind the others", b.Name, -b.ClockSkew)
	}
	c.raise(p)
}
