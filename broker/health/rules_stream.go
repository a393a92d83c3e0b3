package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// coreLoad returns how busy the core of a shard is.
func (c *evaluation) coreLoad(s *Shard) float64 {
	if cores := c.broker(s.Broker).CoreLoads; s.Core < len(cores) {
		return cores[s.Core]
	}
	return 0
}

// minHotRecordsPerSec is the records a second below which a shard is not what keeps its core busy.
const minHotRecordsPerSec = 100

func checkShardHot(c *evaluation) {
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
			if shard.InRecordsPerSec < max(3*median, minHotRecordsPerSec) {
				continue
			}
			subject, load := fmt.Sprintf("%s/%d", s.StreamName, i), c.coreLoad(&shard)
			if !c.isActive(subject, shard.InRecordsPerSec >= 5*median && load > 0.7, load > 0.5) {
				continue
			}
			c.raise(Problem{
				Subject: subject, StreamName: s.StreamName, Shard: new(uint32(i)), Broker: shard.Broker, Keys: shard.Keys,
				Text: fmt.Sprintf("shard %d of %s takes %s of its records", i, s.StreamName, formatPercent(shard.InRecordsPerSec/s.InRecordsPerSec)),
				Impact: fmt.Sprintf("It gets %s records/s, and core %d of %s is %s busy. More shards do not help it.",
					formatNumber(shard.InRecordsPerSec), shard.Core, shard.Broker, formatPercent(load)),
				Advice: "Publish with keys that have more values.", Command: s.Command("stream info", "", s.Stream),
			})
		}
	}
}

func checkCoreHot(c *evaluation, b *Broker) {
	if len(b.CoreLoads) < 2 {
		return
	}
	loads := slices.Sorted(slices.Values(b.CoreLoads))
	most, next := loads[len(loads)-1], loads[len(loads)-2]
	if !c.isActive(b.Name, most > 0.9 && next < 0.5, most > 0.75 && next < 0.65) {
		return
	}
	core := slices.Index(b.CoreLoads, most)
	p := Problem{
		Broker: b.Name,
		Text:   fmt.Sprintf("core %d of %s is %s busy, the others at most %s", core, b.Name, formatPercent(most), formatPercent(next)),
		Impact: "Its shards and clients can go no faster.", Advice: "Spread its load over more shards.", Command: "felix top",
	}
	lanes, busiest := map[uint64]float64{}, 0.0
	for _, s := range c.Streams {
		for i, shard := range s.Shards {
			if rate := shard.InRecordsPerSec + shard.OutRecordsPerSec; shard.Broker == b.Name && shard.Core == core && rate >= minHotRecordsPerSec {
				if lanes[shard.Lane] += rate; rate > busiest {
					busiest, p.Command = rate, s.Command("stream info", "", s.Stream)
					p.Evidence = []string{fmt.Sprintf("shard %d of %s moves %s records/s", i, s.StreamName, formatNumber(rate))}
				}
			}
		}
	}
	idle := slices.IndexFunc(c.Brokers, func(o Broker) bool {
		return o.State == stateActive && len(o.CoreLoads) > 0 && slices.Max(o.CoreLoads) < 0.5
	})
	if len(lanes) > 1 && idle >= 0 {
		lane := slices.MaxFunc(slices.Sorted(maps.Keys(lanes)),
			func(a, b uint64) int { return cmp.Compare(lanes[a], lanes[b]) })
		p.Advice = fmt.Sprintf("It leads %d busy lanes. Let another broker lead the busiest.", len(lanes))
		p.Command = fmt.Sprintf("felix cluster move %d %s", lane, shellQuote(c.Brokers[idle].Name))
	}
	c.raise(p)
}

func (s *Subscriber) subject() string {
	return fmt.Sprintf("%s/%d %s %s", s.StreamName, s.Shard, s.DisplayName, s.Peer)
}

// newProblem returns one about s, with a sentence that has the predicate between its name and its shard.
func (s *Subscriber) newProblem(predicate string, args ...any) Problem {
	who := "consumer group"
	if !s.IsGroup {
		who = "client at " + s.Peer
	}
	return Problem{
		Subject: s.subject(), StreamName: s.StreamName, Shard: new(s.Shard), Subscriber: s.DisplayName,
		Text:     fmt.Sprintf("%s %s %s, shard %d", s.DisplayName, fmt.Sprintf(predicate, args...), s.StreamName, s.Shard),
		Evidence: []string{fmt.Sprintf("%s, served by %s, %s behind", who, s.Broker, formatCount(s.LagRecords, "record"))},
	}
}

// describeImpact says how fast s reads, and what it is going to lose.
func (s *Subscriber) describeImpact(c *evaluation) string {
	pace := fmt.Sprintf("It reads %s records/s where %s arrive. ", formatNumber(s.ReadRate), formatNumber(s.ArrivalRate))
	switch {
	case s.LosingRecords:
		return pace + "It is losing records now."
	case s.TimeToLoss > 0:
		return pace + "Nothing is lost before " + formatTime(c.Time, s.TimeToLoss) + ", when retention reaches it."
	}
	return pace + "It loses nothing at this pace."
}

func checkSubscriberLag(c *evaluation, s *Subscriber) {
	if s.CatchingUp || s.Lag <= s.MaxLag/2 || !c.isActive(s.subject(), s.Lag > s.MaxLag, true) {
		return
	}
	p := s.newProblem("is %v behind on", s.Lag)
	p.Impact, p.Command = s.describeImpact(c), s.Command("subscription ls", "", s.Stream)
	switch {
	case s.IsGroup:
		p.Advice = "Start more workers of " + s.DisplayName + ", or restart those that hang."
		p.Command = s.Command("group describe", "", s.Stream, s.DisplayName)
	case s.ReadRate == 0:
		p.Advice = "The program at " + s.Peer + " hangs or is stopped. Resume or restart it."
	default:
		p.Advice = "Make the program at " + s.Peer + " faster, or share its work in a consumer group."
	}
	c.raise(p)
}

func checkRetentionOverrun(c *evaluation, s *Subscriber) {
	if s.TimeToLoss == 0 || !c.isActive(s.subject(), s.TimeToLoss < hour, s.TimeToLoss < 2*hour) {
		return
	}
	p := s.newProblem("has %v before it loses records of", s.TimeToLoss)
	if s.LosingRecords {
		p = s.newProblem("is losing records of")
		p.Severity = ActNow
	}
	flag := " --retention " + (2*s.Lag + 3*hour).flagValue()
	if s.RequiredRetentionBytes > 0 {
		flag = fmt.Sprintf(" --retention-bytes %dMiB", s.RequiredRetentionBytes>>20+1)
	}
	p.Impact, p.Advice = s.describeImpact(c), "Keep more, if the disk has room. That buys hours to mend the subscriber."
	p.Command = s.Command("stream set", flag, s.Stream)
	c.raise(p)
}

func checkGroupStuck(c *evaluation, s *Subscriber) {
	switch {
	case s.RecentDeadLetters > 0 && c.isActive(s.subject(), s.RecentDeadLetters >= 3, true):
		p := s.newProblem("has given up %s in a minute on", formatCount(s.RecentDeadLetters, "record"))
		p.Impact = fmt.Sprintf("Their work is not done. It keeps %s.", formatCount(s.DeadLetters, "dead letter"))
		p.Advice = "See why they fail, mend the worker, then: `" +
			s.Command("group dead-letters redrive", " --all", s.Stream, s.DisplayName) + "`."
		p.Command = s.Command("group dead-letters ls", "", s.Stream, s.DisplayName)
		c.raise(p)
	case s.ClaimAge > 10*s.LeaseDuration:
		p := s.newProblem("has held one record for %v on", s.ClaimAge)
		p.Impact = fmt.Sprintf("A worker extends a claim of %v again and again, and nobody else gets the record.", s.LeaseDuration)
		p.Advice, p.Command = "Restart the worker that hangs.", s.Command("group describe", "", s.Stream, s.DisplayName)
		c.raise(p)
	}
}
