package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// States of a broker.
const (
	stateJoining = "joining"
	stateActive  = "active"
	stateLeaving = "leaving"
)

const waitForStableCommand = "felix cluster status --wait 10m"

func (b *Broker) isDrained() bool { return b.State != stateActive && b.LedLanes == 0 }

// countOtherBrokers returns how many brokers besides b run and are fit for something.
func (c *evaluation) countOtherBrokers(b *Broker, match func(*Broker) bool) (n int) {
	for i := range c.Brokers {
		if o := &c.Brokers[i]; o.Name != b.Name && o.UnreachableFor == 0 && match(o) {
			n++
		}
	}
	return n
}

// canDrain reports whether b is active, and two other active brokers run.
func (c *evaluation) canDrain(b *Broker) bool {
	return b.State == stateActive && c.countOtherBrokers(b, func(o *Broker) bool { return o.State == stateActive }) >= 2
}

func (p *Problem) adviseDrain(b *Broker) {
	p.Advice = "Let the other brokers lead. When it is mended: `felix cluster undrain " + shellQuote(b.Name) + "`."
	p.Command = "felix cluster drain " + shellQuote(b.Name)
}

func checkNodeDown(c *evaluation) {
	for _, b := range c.Brokers {
		if b.UnreachableFor < 5 || b.StoppedCleanly && b.UnreachableFor < minute || b.State == stateJoining || b.State == stateLeaving {
			continue
		}
		p := Problem{
			Broker: b.Name, Since: c.ago(b.UnreachableFor), Text: fmt.Sprintf("%s has been silent for %v", b.Name, b.UnreachableFor),
			Impact: "The others serve its lanes, and nothing is lost. One more failure can stop them.",
			Advice: fmt.Sprintf("Start felixd on %s; if it runs, it is frozen or cut off. If it is gone for good: "+
				"`felix cluster remove %s`. This returns when all copies are whole again.", b.Name, shellQuote(b.Name)),
			Command: waitForStableCommand,
		}
		if b.StoppedCleanly {
			p.Text = fmt.Sprintf("%s was stopped %v ago and is not back", b.Name, b.UnreachableFor)
		}
		if slices.ContainsFunc(c.Lanes, Lane.isLeaderless) {
			p.Impact = "Lanes wait for it."
			p.Advice = "Start felixd on " + b.Name + "; if it runs, it is frozen or cut off."
		}
		c.raise(p)
	}
}

func (l Lane) isLeaderless() bool { return l.Leader == "" }

// selectLanes returns the names of some lanes, the brokers whose copies they miss, and the records that those lack.
func (c *evaluation) selectLanes(match func(Lane) bool) (lanes, missing []string, missingRecords uint64) {
	for _, l := range c.Lanes {
		if match(l) {
			lanes, missing, missingRecords = append(lanes, l.Name), append(missing, l.OutOfSyncNodes...), missingRecords+l.MissingRecords
		}
	}
	slices.Sort(missing)
	return lanes, slices.Compact(missing), missingRecords
}

func checkNoQuorum(c *evaluation) {
	lanes, missing, _ := c.selectLanes(Lane.isLeaderless)
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes have no leader that %s can reach", len(lanes), len(c.Lanes), c.Self),
		Impact:   "Their shards take and deliver nothing. No acknowledged record is lost while the disks are whole.",
		Advice:   "All their brokers run. Look at the links between them.",
		Command:  "felix cluster lanes",
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if missing != nil {
		p.Advice = fmt.Sprintf("Bring back %s. Only if their disks are gone for good: `felix cluster recover --lost %s "+
			"--dry-run`.", strings.Join(missing, " or "), strings.Join(missing, ","))
		p.Command = waitForStableCommand
	}
	c.raise(p)
}

func checkUnderReplicated(c *evaluation) {
	lanes, missing, missingRecords := c.selectLanes(func(l Lane) bool { return l.InSyncReplicas < l.DesiredReplicas })
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes lack a copy", len(lanes), len(c.Lanes)),
		Impact:   "Nothing is lost. One more failure can stop them.",
		Advice:   "No copy is being filled. Bring the broker back, or let another one join: `felix cluster invite`.",
		Command:  waitForStableCommand,
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if missing != nil {
		p.Text += " on " + strings.Join(missing, ", ")
	}
	full := slices.IndexFunc(missing, func(name string) bool { return c.broker(name).Disk.Full })
	switch rate := c.Metrics["fetched"]; {
	case full >= 0:
		p.Advice = "Make room on the disk of " + missing[full] + ". Its copies are filled then, and this returns."
	case missingRecords > 0 && rate > 0:
		p.Advice = fmt.Sprintf("Wait: %s are left to fetch at %s a second, which takes %v. copy_bytes_per_sec bounds that.",
			formatCount(missingRecords, "record"), formatNumber(rate), Seconds(float64(missingRecords)/rate))
	case c.PlacementPaused:
		p.Advice, p.Command = "Placement is paused, and makes no copy.", "felix cluster resume"
	}
	c.raise(p)
}

func checkLeaderFlapping(c *evaluation) {
	worst, all := new(Broker), 0
	for i := range c.Brokers {
		if b := &c.Brokers[i]; !b.isDrained() {
			if all += b.Failovers; b.Failovers > worst.Failovers {
				worst = b
			}
		}
	}
	if !c.isActive("elections", all >= 3, all >= 2) {
		return
	}
	cause := "its link to the other brokers fails"
	switch {
	case worst.Version == "":
		cause = "it is silent now"
	case worst.CPU.LongestPause > 1:
		cause = fmt.Sprintf("it had no CPU for %v", worst.CPU.LongestPause)
	case worst.Disk.SlowestSync > 1:
		cause = fmt.Sprintf("its disk took %v for a sync", worst.Disk.SlowestSync)
	case worst.Uptime < worst.LastFailover:
		cause = "its process ends without a planned stop"
	}
	p := Problem{
		Subject: "elections", Broker: worst.Name,
		Text:   fmt.Sprintf("%d elections in 5 min, %d for lanes of %s: %s", all, worst.Failovers, worst.Name, cause),
		Impact: "Each holds publishes up for as much as 3 s. No durable record is lost.", Command: "felix cluster nodes",
	}
	if c.canDrain(worst) {
		p.adviseDrain(worst)
	}
	c.raise(p)
}

func checkClockSkew(c *evaluation, b *Broker) {
	if off := max(b.ClockSkew.abs(), b.ClockStep.abs()); !c.isActive(b.Name, off >= 1, off >= 0.5) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("clock of %s has stepped by %v", b.Name, b.ClockStep),
		Impact:  "Record times, retention and tokens go by it. Order and acks do not.",
		Advice:  "Set it on " + b.Name + ". If it is right already, restart the broker, which follows a step only slowly.",
		Command: "chronyc makestep",
	}
	if b.ClockSkew >= 0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v ahead of the others", b.Name, b.ClockSkew)
	} else if b.ClockSkew <= -0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v behind the others", b.Name, -b.ClockSkew)
	}
	c.raise(p)
}

func checkUpgradeIncomplete(c *evaluation) {
	known := slices.DeleteFunc(slices.Clone(c.Brokers), func(b Broker) bool { return b.Version == "" })
	slices.SortFunc(known, func(a, b Broker) int { return cmp.Compare(a.Uptime, b.Uptime) })
	i := slices.IndexFunc(known, func(b Broker) bool { return b.Version != known[0].Version })
	if i < 0 || !c.isActive("versions", known[0].Uptime >= hour, true) {
		return
	}
	last, next := known[0], known[i]
	c.raise(Problem{
		Subject: "versions", Broker: next.Name, Since: c.ago(last.Uptime),
		Text:    fmt.Sprintf("%s runs %s, and %s runs %s", next.Name, next.Version, last.Name, last.Version),
		Impact:  "They work together. New features wait for the last broker.",
		Advice:  fmt.Sprintf("When this has returned, install %s on %s and restart it.", last.Version, next.Name),
		Command: waitForStableCommand,
	})
}
