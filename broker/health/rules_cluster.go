package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// States of a broker.
const (
	joining = "joining"
	active  = "active"
	leaving = "leaving"
)

const awaitRest = "felix cluster status --wait 10m"

func (b *Broker) drained() bool { return b.State != active && b.Leads == 0 }

// others returns how many brokers besides b run and are fit for something.
func (c *scan) others(b *Broker, fit func(*Broker) bool) (n int) {
	for i := range c.Brokers {
		if o := &c.Brokers[i]; o.Name != b.Name && o.Away == 0 && fit(o) {
			n++
		}
	}
	return n
}

// mayDrain reports whether b is active, and two other active brokers run.
func (c *scan) mayDrain(b *Broker) bool {
	return b.State == active && c.others(b, func(o *Broker) bool { return o.State == active }) >= 2
}

func (p *Problem) drain(b *Broker) {
	p.Advice = "Let the other brokers lead. When it is mended: `felix cluster undrain " + quote(b.Name) + "`."
	p.Command = "felix cluster drain " + quote(b.Name)
}

func nodeGone(c *scan) {
	for _, b := range c.Brokers {
		if b.Away < 5 || b.Stopped && b.Away < minute || b.State == joining || b.State == leaving {
			continue
		}
		p := Problem{
			Broker: b.Name, Since: c.ago(b.Away), Text: fmt.Sprintf("%s has been silent for %v", b.Name, b.Away),
			Stake: "The others serve its lanes, and nothing is lost. One more failure can stop them.",
			Advice: fmt.Sprintf("Start felixd on %s; if it runs, it is frozen or cut off. If it is gone for good: "+
				"`felix cluster remove %s`. This returns when all copies are whole again.", b.Name, quote(b.Name)),
			Command: awaitRest,
		}
		if b.Stopped {
			p.Text = fmt.Sprintf("%s was stopped %v ago and is not back", b.Name, b.Away)
		}
		if slices.ContainsFunc(c.Lanes, Lane.leaderless) {
			p.Stake = "Lanes wait for it."
			p.Advice = "Start felixd on " + b.Name + "; if it runs, it is frozen or cut off."
		}
		c.raise(p)
	}
}

func (l Lane) leaderless() bool { return l.Leader == "" }

// lanesThat returns the names of some lanes, the brokers whose copies they miss, and the records that those lack.
func (c *scan) lanesThat(are func(Lane) bool) (lanes, missing []string, lacks uint64) {
	for _, l := range c.Lanes {
		if are(l) {
			lanes, missing, lacks = append(lanes, l.Name), append(missing, l.Missing...), lacks+l.Lacks
		}
	}
	slices.Sort(missing)
	return lanes, slices.Compact(missing), lacks
}

func noMajority(c *scan) {
	lanes, missing, _ := c.lanesThat(Lane.leaderless)
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes have no leader that %s can reach", len(lanes), len(c.Lanes), c.Self),
		Stake:    "Their shards take and deliver nothing. No acknowledged record is lost while the disks are whole.",
		Advice:   "All their brokers run. Look at the links between them.",
		Command:  "felix cluster lanes",
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if missing != nil {
		p.Advice = fmt.Sprintf("Bring back %s. Only if their disks are gone for good: `felix cluster recover --lost %s "+
			"--dry-run`.", strings.Join(missing, " or "), strings.Join(missing, ","))
		p.Command = awaitRest
	}
	c.raise(p)
}

func copiesMissing(c *scan) {
	lanes, missing, lacks := c.lanesThat(func(l Lane) bool { return l.Whole < l.Wanted })
	if lanes == nil {
		return
	}
	p := Problem{
		Text:     fmt.Sprintf("%d of %d lanes lack a copy", len(lanes), len(c.Lanes)),
		Stake:    "Nothing is lost. One more failure can stop them.",
		Advice:   "No copy is being filled. Bring the broker back, or let another one join: `felix cluster invite`.",
		Command:  awaitRest,
		Evidence: []string{"lanes " + strings.Join(lanes, ", ")},
	}
	if missing != nil {
		p.Text += " on " + strings.Join(missing, ", ")
	}
	full := slices.IndexFunc(missing, func(name string) bool { return c.broker(name).Disk.Full })
	switch rate := c.Figures["fetched"]; {
	case full >= 0:
		p.Advice = "Make room on the disk of " + missing[full] + ". Its copies are filled then, and this returns."
	case lacks > 0 && rate > 0:
		p.Advice = fmt.Sprintf("Wait: %s are left to fetch at %s a second, which takes %v. copy_bytes_per_sec bounds that.",
			count(lacks, "record"), number(rate), Seconds(float64(lacks)/rate))
	case c.Paused:
		p.Advice, p.Command = "Placement is paused, and makes no copy.", "felix cluster resume"
	}
	c.raise(p)
}

func leaderFlaps(c *scan) {
	worst, all := new(Broker), 0
	for i := range c.Brokers {
		if b := &c.Brokers[i]; !b.drained() {
			if all += b.Failovers; b.Failovers > worst.Failovers {
				worst = b
			}
		}
	}
	if !c.holds("elections", all >= 3, all >= 2) {
		return
	}
	cause := "its link to the other brokers fails"
	switch {
	case worst.Version == "":
		cause = "it is silent now"
	case worst.CPU.Paused > 1:
		cause = fmt.Sprintf("it had no CPU for %v", worst.CPU.Paused)
	case worst.Disk.Slowest > 1:
		cause = fmt.Sprintf("its disk took %v for a sync", worst.Disk.Slowest)
	case worst.Up < worst.LastFailover:
		cause = "its process ends without a planned stop"
	}
	p := Problem{
		Subject: "elections", Broker: worst.Name,
		Text:  fmt.Sprintf("%d elections in 5 min, %d for lanes of %s: %s", all, worst.Failovers, worst.Name, cause),
		Stake: "Each holds publishes up for as much as 3 s. No durable record is lost.", Command: "felix cluster nodes",
	}
	if c.mayDrain(worst) {
		p.drain(worst)
	}
	c.raise(p)
}

func clockOff(c *scan, b *Broker) {
	if off := max(b.Clock.abs(), b.ClockStep.abs()); !c.holds(b.Name, off >= 1, off >= 0.5) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("clock of %s has stepped by %v", b.Name, b.ClockStep),
		Stake:   "Record times, retention and tokens go by it. Order and acks do not.",
		Advice:  "Set it on " + b.Name + ". If it is right already, restart the broker, which follows a step only slowly.",
		Command: "chronyc makestep",
	}
	if b.Clock >= 0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v ahead of the others", b.Name, b.Clock)
	} else if b.Clock <= -0.5 {
		p.Text = fmt.Sprintf("clock of %s is %v behind the others", b.Name, -b.Clock)
	}
	c.raise(p)
}

func upgradeHalf(c *scan) {
	known := slices.DeleteFunc(slices.Clone(c.Brokers), func(b Broker) bool { return b.Version == "" })
	slices.SortFunc(known, func(a, b Broker) int { return cmp.Compare(a.Up, b.Up) })
	i := slices.IndexFunc(known, func(b Broker) bool { return b.Version != known[0].Version })
	if i < 0 || !c.holds("versions", known[0].Up >= hour, true) {
		return
	}
	last, next := known[0], known[i]
	c.raise(Problem{
		Subject: "versions", Broker: next.Name, Since: c.ago(last.Up),
		Text:    fmt.Sprintf("%s runs %s, and %s runs %s", next.Name, next.Version, last.Name, last.Version),
		Stake:   "They work together. New features wait for the last broker.",
		Advice:  fmt.Sprintf("When this has returned, install %s on %s and restart it.", last.Version, next.Name),
		Command: awaitRest,
	})
}
