package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// coreLoad returns the busy fraction of the core that runs the shard, or 0 if it is unknown.
func (c *ruleEvaluation) coreLoad(s *Shard) float64 {
	if cores := c.findBroker(s.Broker).CoreLoads; s.Core < len(cores) {
		return cores[s.Core]
	}
	return 0
}

// minHotRecordsPerSec is the minimum record rate at which a shard can be reported as the cause of a
// busy core.
const minHotRecordsPerSec = 100

func checkShardHot(c *ruleEvaluation) {
	for _, s := range c.Streams {
		if s.InRecordsPerSec < minHotRecordsPerSec {
			continue
		}
		rates := make([]float64, len(s.Shards))
		for i := range rates {
			rates[i] = s.Shards[i].InRecordsPerSec
		}
		median := Median(rates)
		for i, shard := range s.Shards {
			rate := shard.InRecordsPerSec
			if rate < max(3*median, minHotRecordsPerSec) {
				continue
			}
			subject := fmt.Sprintf("%s/%d", s.StreamName, i)
			load := c.coreLoad(&shard)
			if !c.meetsThreshold(subject, rate >= 5*median && load > 0.7, load > 0.5) {
				continue
			}
			c.raise(Problem{
				Subject:    subject,
				StreamName: s.StreamName,
				Shard:      new(uint32(i)),
				Broker:     shard.Broker,
				HotKeys:    shard.HotKeys,
				Description: fmt.Sprintf("shard %d of %s takes %s of its records",
					i, s.StreamName, formatPercent(rate/s.InRecordsPerSec)),
				Impact: fmt.Sprintf("It gets %s records/s, and core %d of %s is %s busy. Adding shards does not help.",
					formatNumber(rate), shard.Core, shard.Broker, formatPercent(load)),
				Advice:           "Publish with more varied keys.",
				SuggestedCommand: s.formatCLICommand("stream show", "", s.Stream),
			})
		}
	}
}

func checkCoreHot(c *ruleEvaluation, b *Broker) {
	if len(b.CoreLoads) < 2 {
		return
	}
	loads := slices.Sorted(slices.Values(b.CoreLoads))
	highest, second := loads[len(loads)-1], loads[len(loads)-2]
	if !c.meetsThreshold(b.Name, highest > 0.9 && second < 0.5, highest > 0.75 && second < 0.65) {
		return
	}
	core := slices.Index(b.CoreLoads, highest)
	p := Problem{
		Broker: b.Name,
		Description: fmt.Sprintf("core %d of %s is %s busy, the others at most %s",
			core, b.Name, formatPercent(highest), formatPercent(second)),
		Impact:           "That core limits the throughput of its shards and clients.",
		Advice:           "Publish with more varied keys, or move some of its load to another stream.",
		SuggestedCommand: "felix top",
	}
	laneRates := map[uint64]float64{}
	highestRate := 0.0
	for _, s := range c.Streams {
		for i, shard := range s.Shards {
			rate := shard.InRecordsPerSec + shard.OutRecordsPerSec
			if shard.Broker != b.Name || shard.Core != core || rate < minHotRecordsPerSec {
				continue
			}
			laneRates[shard.Lane] += rate
			if rate > highestRate {
				highestRate = rate
				p.SuggestedCommand = s.formatCLICommand("stream show", "", s.Stream)
				p.Evidence = []string{fmt.Sprintf("shard %d of %s handles %s records/s", i, s.StreamName, formatNumber(rate))}
			}
		}
	}
	idle := slices.IndexFunc(c.Brokers, func(o Broker) bool {
		return o.State == stateActive && len(o.CoreLoads) > 0 && slices.Max(o.CoreLoads) < 0.5
	})
	if len(laneRates) > 1 && idle >= 0 {
		lane := slices.MaxFunc(slices.Sorted(maps.Keys(laneRates)),
			func(a, b uint64) int { return cmp.Compare(laneRates[a], laneRates[b]) })
		p.Advice = fmt.Sprintf("It leads %d busy lanes. Move the busiest to another broker.", len(laneRates))
		p.SuggestedCommand = fmt.Sprintf("felix cluster move %d %s", lane, shellQuote(c.Brokers[idle].Name))
	}
	c.raise(p)
}

// problemSubject returns the Problem.Subject for problems of s.
func (s *Subscriber) problemSubject() string {
	if s.IsGroup {
		return fmt.Sprintf("%s %s", s.StreamName, s.DisplayName)
	}
	return fmt.Sprintf("%s/%d %s %s", s.StreamName, s.Shard, s.DisplayName, s.ClientAddr)
}

// newProblem returns a problem about the subscriber. Its description consists of the subscriber's
// name, the phrase fmt.Sprintf(predicate, args...), the stream and, for a subscription, the shard.
func (s *Subscriber) newProblem(predicate string, args ...any) Problem {
	p := Problem{
		Subject:     s.problemSubject(),
		StreamName:  s.StreamName,
		Subscriber:  s.DisplayName,
		Description: fmt.Sprintf("%s %s %s", s.DisplayName, fmt.Sprintf(predicate, args...), s.StreamName),
	}
	if _, isNamed := s.SubscriptionName(); isNamed {
		p.Evidence = []string{"named subscription with " + formatCount(s.LagRecords, "uncommitted record")}
		return p
	}
	if s.IsGroup {
		p.Evidence = []string{"consumer group with " + formatCount(s.Members, "member")}
		return p
	}
	p.Shard = new(s.Shard)
	p.Description += fmt.Sprintf(", shard %d", s.Shard)
	p.Evidence = []string{
		fmt.Sprintf("client at %s, served by %s, %s behind", s.ClientAddr, s.Broker, formatCount(s.LagRecords, "record")),
	}
	return p
}

// describeImpact describes the read rate of s and when it will start to lose records.
func (s *Subscriber) describeImpact(c *ruleEvaluation) string {
	rates := fmt.Sprintf("It reads %s records/s while %s/s arrive. ", formatNumber(s.ReadRecordsPerSec),
		formatNumber(s.PublishedRecordsPerSec))
	switch {
	case s.LosingRecords:
		return rates + "It is losing records now."
	case s.TimeToRetentionLoss > 0:
		return rates + "Nothing is lost before " + formatTime(c.Time, s.TimeToRetentionLoss) + ", when retention overtakes it."
	}
	return rates + "No records are lost at this rate."
}

// newDisconnectionProblem returns the lag problem of a subscription that the broker has disconnected.
func (s *Subscriber) newDisconnectionProblem(severity Severity) Problem {
	p := s.newProblem("was disconnected while it was %v behind on", s.Lag)
	p.Severity = severity
	p.Impact = "It has not caught up, and receives no records until it subscribes again."
	p.Advice = "Resume or restart the program at " + s.ClientAddr + ". The log of " + s.Broker + " has the reason for the disconnection."
	p.SuggestedCommand = s.formatCLICommand("subscription ls", "", s.Stream)
	p.isDisconnection = true
	return p
}

func checkSubscriberLag(c *ruleEvaluation, s *Subscriber) {
	maxLag, severity := s.lagThreshold()
	if s.CatchingUp || s.Lag <= maxLag/2 || !c.meetsThreshold(s.problemSubject(), s.Lag > maxLag, true) {
		return
	}
	if s.State == SubscriptionDisconnected {
		c.raise(s.newDisconnectionProblem(severity))
		return
	}
	p := s.newProblem("is %v behind on", s.Lag)
	p.Severity = severity
	p.Impact = s.describeImpact(c)
	p.SuggestedCommand = s.formatCLICommand("subscription ls", "", s.Stream)
	name, isNamed := s.SubscriptionName()
	switch {
	case isNamed:
		p.Advice = "Start or speed up the subscriber " + name + ", or remove the subscription if it is no longer needed."
		p.SuggestedCommand = s.formatCLICommand("subscription show", "", s.Stream, name)
	case s.IsKafkaGroup():
		p.Advice = "Add Kafka consumers, up to the number of partitions, or restart any that are hung or do not commit."
		if s.Members == 0 {
			p.Impact = fmt.Sprintf("It has %s and no member.", formatCount(s.LagRecords, "uncommitted record"))
			p.Advice = "Start a Kafka consumer, or delete the group with `" +
				FormatKafkaCommand(s.DisplayName, " --delete") + "` if it is no longer needed."
		}
		p.Shard = new(s.Shard)
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("the oldest uncommitted record is in shard %d on %s", s.Shard, s.Broker))
		p.SuggestedCommand = s.formatCLICommand("group show", "", s.Stream, s.DisplayName)
	case s.IsGroup:
		p.Advice = "Start more workers for " + s.DisplayName + ", or restart any that are hung."
		if s.Members == 0 {
			p.Impact = fmt.Sprintf("It has %s and no connected consumer.", formatCount(s.LagRecords, "unprocessed record"))
			p.Advice = "Start a worker for " + s.DisplayName + ", or remove the group if it is no longer needed."
		}
		p.Shard = new(s.Shard)
		p.Evidence = append(p.Evidence, fmt.Sprintf("the oldest waiting record is in shard %d on %s", s.Shard, s.Broker))
		p.SuggestedCommand = s.formatCLICommand("group show", "", s.Stream, s.DisplayName)
	case s.ReadRecordsPerSec == 0:
		p.Advice = "The program at " + s.ClientAddr + " is hung or suspended. Resume or restart it."
	default:
		p.Advice = "Make the program at " + s.ClientAddr + " faster, or share its work in a consumer group."
	}
	c.raise(p)
}

func checkRetentionOverrun(c *ruleEvaluation, s *Subscriber) {
	overtaken := s.LosingRecords && s.TimeToRetentionLoss > 0 && s.TimeToRetentionLoss < hour
	if s.RecentLostRecords > 0 && !overtaken {
		c.raise(s.newLossProblem())
		return
	}
	if s.TimeToRetentionLoss == 0 ||
		!c.meetsThreshold(s.problemSubject(), s.TimeToRetentionLoss < hour, s.TimeToRetentionLoss < 2*hour) {
		return
	}
	p := s.newProblem("has %v before it loses records of", s.TimeToRetentionLoss)
	if s.LosingRecords {
		p = s.newProblem("is losing records of")
		p.Severity = SeverityActNow
	}
	flag := " --retention " + (2*s.Lag + 3*hour).formatAsFlag()
	if s.RequiredRetentionBytes > 0 {
		flag = fmt.Sprintf(" --retention-bytes %dMiB", s.RequiredRetentionBytes>>20+1)
	}
	p.Impact = s.describeImpact(c)
	p.Advice = "If the disk has space, increase the retention. That gives you hours to fix the subscriber."
	p.SuggestedCommand = s.formatCLICommand("stream set", flag, s.Stream)
	if s.State == SubscriptionDisconnected {
		p.Description = s.newProblem("was disconnected and risks losing records of").Description
		p.Impact = "It has not caught up, and retention does not wait for it to subscribe again."
		p.isDisconnection = true
	}
	c.raise(p)
}

func checkGroupStuck(c *ruleEvaluation, s *Subscriber) {
	switch {
	case s.RecentDeadLetters > 0 && c.meetsThreshold(s.problemSubject(), s.RecentDeadLetters >= 3, true):
		p := s.newProblem("has dead-lettered %s in a minute on", formatCount(s.RecentDeadLetters, "record"))
		p.Impact = fmt.Sprintf("These records were not processed. The group has %s.", formatCount(s.DeadLetters, "dead letter"))
		p.Advice = "Find out why they fail, fix the worker, then run `" +
			s.formatCLICommand("group dead-letters redrive", " --all", s.Stream, s.DisplayName) + "`."
		p.SuggestedCommand = s.formatCLICommand("group dead-letters ls", "", s.Stream, s.DisplayName)
		c.raise(p)
	case s.OldestClaimAge > 10*s.LeaseDuration:
		p := s.newProblem("has held one record for %v on", s.OldestClaimAge)
		p.Impact = fmt.Sprintf("A worker keeps extending its lease of %v, so the record is not redelivered.", s.LeaseDuration)
		p.Advice = "Restart the hung worker."
		p.SuggestedCommand = s.formatCLICommand("group show", "", s.Stream, s.DisplayName)
		c.raise(p)
	}
}
