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

// isDrained reports whether b is out of service and leads no lane, so that its slowness delays no ack.
func (b *Broker) isDrained() bool { return b.State != stateActive && b.LedLanes == 0 }

// countOtherBrokers returns the number of reachable brokers other than b that match.
func (c *evaluation) countOtherBrokers(b *Broker, match func(*Broker) bool) (n int) {
	for i := range c.Brokers {
		if o := &c.Brokers[i]; o.Name != b.Name && o.UnreachableFor == 0 && match(o) {
			n++
		}
	}
	return n
}

// canDrain reports whether b is active and at least two other active brokers are reachable.
func (c *evaluation) canDrain(b *Broker) bool {
	isActive := func(o *Broker) bool { return o.State == stateActive }
	return isActive(b) && c.countOtherBrokers(b, isActive) >= 2
}

// adviseDrain sets the remediation to draining b.
func (p *Problem) adviseDrain(b *Broker) {
	p.Advice = "Move leadership to the other brokers. After the fix, run `felix cluster undrain " + shellQuote(b.Name) + "`."
	p.Command = "felix cluster drain " + shellQuote(b.Name)
}

func checkNodeDown(c *evaluation) {
	for _, b := range c.Brokers {
		restarting := b.StoppedCleanly && b.UnreachableFor < minute
		if b.UnreachableFor < 5 || restarting || b.State == stateJoining || b.State == stateLeaving {
			continue
		}
		start := "Start felixd on " + b.Name + ". If it is already running, it is frozen or partitioned."
		p := Problem{
			Broker: b.Name,
			Since:  c.ago(b.UnreachableFor),
			Text:   fmt.Sprintf("%s has been unreachable for %v", b.Name, b.UnreachableFor),
			Impact: "Other brokers serve its lanes, and nothing is lost. One more failure can make them unavailable.",
			Advice: start + " If it is permanently lost, run `felix cluster remove " + shellQuote(b.Name) +
				"`. This command waits until all replicas are in sync:",
			Command: waitForStableCommand,
		}
		if b.StoppedCleanly {
			p.Text = fmt.Sprintf("%s was stopped %v ago and has not restarted", b.Name, b.UnreachableFor)
		}
		if slices.ContainsFunc(c.Lanes, Lane.isLeaderless) {
			p.Impact = "Some lanes have no quorum without it."
			p.Advice = start
		}
		c.raise(p)
	}
}

func (l Lane) isLeaderless() bool { return l.Leader == "" }

// selectLanes returns the names of the matching lanes, the brokers whose replicas of them are out of
// sync, and the total number of records that these replicas are missing.
func (c *evaluation) selectLanes(match func(Lane) bool) (lanes, outOfSync []string, missingRecords uint64) {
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

func checkNoQuorum(c *evaluation) {
	lanes, outOfSync, _ := c.selectLanes(Lane.isLeaderless)
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes have no leader that %s can reach", len(lanes), len(c.Lanes), c.Self),
		Impact:   "Their shards accept and deliver nothing. No acknowledged record is lost while the disks are intact.",
		Advice:   "All their brokers are running. Check the network between them.",
		Command:  "felix cluster lanes",
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if outOfSync != nil {
		p.Advice = fmt.Sprintf("Bring back %s. Only if their disks are permanently lost, run "+
			"`felix cluster recover --lost %s --dry-run`.", strings.Join(outOfSync, " or "), strings.Join(outOfSync, ","))
		p.Command = waitForStableCommand
	}
	c.raise(p)
}

func checkUnderReplicated(c *evaluation) {
	lanes, outOfSync, missingRecords := c.selectLanes(func(l Lane) bool {
		return l.InSyncReplicas < l.DesiredReplicas
	})
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes lack an in-sync replica", len(lanes), len(c.Lanes)),
		Impact:   "Nothing is lost. One more failure can make them unavailable.",
		Advice:   "No replica is catching up. Bring the broker back, or add another with `felix cluster invite`.",
		Command:  waitForStableCommand,
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if outOfSync != nil {
		p.Text += " on " + strings.Join(outOfSync, ", ")
	}
	full := slices.IndexFunc(outOfSync, func(name string) bool { return c.broker(name).Disk.Full })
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
		p.Command = "felix cluster resume"
	}
	c.raise(p)
}

func checkLeaderFlapping(c *evaluation) {
	worst := new(Broker)
	total := 0
	for i := range c.Brokers {
		b := &c.Brokers[i]
		if b.isDrained() {
			continue
		}
		total += b.Failovers
		if b.Failovers > worst.Failovers {
			worst = b
		}
	}
	if !c.isActive("elections", total >= 3, total >= 2) {
		return
	}
	cause := "its link to the other brokers is unreliable"
	switch {
	case worst.Version == "":
		cause = "it is unreachable now"
	case worst.CPU.LongestPause > 1:
		cause = fmt.Sprintf("it had no CPU for %v", worst.CPU.LongestPause)
	case worst.Disk.SlowestSync > 1:
		cause = fmt.Sprintf("its disk took %v for a sync", worst.Disk.SlowestSync)
	case worst.Uptime < worst.LastFailover:
		cause = "its process exited unexpectedly"
	}
	p := Problem{
		Subject: "elections",
		Broker:  worst.Name,
		Text:    fmt.Sprintf("%d elections in 5 min, %d for lanes of %s: %s", total, worst.Failovers, worst.Name, cause),
		Impact:  "Each election delays publishes by up to 3 s. No durable record is lost.",
		Command: "felix cluster nodes",
	}
	if c.canDrain(worst) {
		p.adviseDrain(worst)
	}
	c.raise(p)
}

func checkClockSkew(c *evaluation, b *Broker) {
	skew := max(b.ClockSkew.abs(), b.ClockStep.abs())
	if !c.isActive(b.Name, skew >= 1, skew >= 0.5) {
		return
	}
	p := Problem{
		Broker: b.Name,
		Text:   fmt.Sprintf("clock of %s has stepped by %v", b.Name, b.ClockStep),
		Impact: "Record timestamps, retention and tokens depend on the clock. Ordering and acks do not.",
		Advice: "Correct the clock on " + b.Name +
			". If it is already correct, restart the broker, which adjusts to a step only slowly.",
		Command: "chronyc makestep",
	}
	if b.ClockSkew >= 0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v ahead of the others", b.Name, b.ClockSkew)
	} else if b.ClockSkew <= -0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v behind the others", b.Name, -b.ClockSkew)
	}
	c.raise(p)
}

// checkUpgradeIncomplete assumes that the most recently restarted broker runs the target version.
func checkUpgradeIncomplete(c *evaluation) {
	known := slices.DeleteFunc(slices.Clone(c.Brokers), func(b Broker) bool { return b.Version == "" })
	slices.SortFunc(known, func(a, b Broker) int { return cmp.Compare(a.Uptime, b.Uptime) })
	i := slices.IndexFunc(known, func(b Broker) bool { return b.Version != known[0].Version })
	if i < 0 || !c.isActive("versions", known[0].Uptime >= hour, true) {
		return
	}
	upgraded, next := known[0], known[i]
	c.raise(Problem{
		Subject: "versions",
		Broker:  next.Name,
		Since:   c.ago(upgraded.Uptime),
		Text:    fmt.Sprintf("%s runs %s, and %s runs %s", next.Name, next.Version, upgraded.Name, upgraded.Version),
		Impact:  "The versions are compatible, but new features stay disabled until the last broker is upgraded.",
		Advice:  fmt.Sprintf("After this command returns, install %s on %s and restart it.", upgraded.Version, next.Name),
		Command: waitForStableCommand,
	})
}
