package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// load returns how busy the core of a shard is.
func (c *scan) load(s *Shard) float64 {
	if cores := c.broker(s.Broker).Cores; s.Core < len(cores) {
		return cores[s.Core]
	}
	return 0
}

// hotRate is the records a second below which a shard is not what keeps its core busy.
const hotRate = 100

func shardHot(c *scan) {
	for _, s := range c.Streams {
		if s.In < hotRate {
			continue
		}
		rates := make([]float64, len(s.Shards))
		for i := range rates {
			rates[i] = s.Shards[i].In
		}
		median := Median(rates)
		for i, shard := range s.Shards {
			if shard.In < max(3*median, hotRate) {
				continue
			}
			subject, load := fmt.Sprintf("%s/%d", s.Name, i), c.load(&shard)
			if !c.holds(subject, shard.In >= 5*median && load > 0.7, load > 0.5) {
				continue
			}
			c.raise(Problem{
				Subject: subject, Name: s.Name, Shard: new(uint32(i)), Broker: shard.Broker, Keys: shard.Keys,
				Text: fmt.Sprintf("shard %d of %s takes %s of its records", i, s.Name, percent(shard.In/s.In)),
				Stake: fmt.Sprintf("It gets %s records/s, and core %d of %s is %s busy. More shards do not help it.",
					number(shard.In), shard.Core, shard.Broker, percent(load)),
				Advice: "Publish with keys that have more values.", Command: s.Command("stream info", "", s.Stream),
			})
		}
	}
}

func coreHot(c *scan, b *Broker) {
	if len(b.Cores) < 2 {
		return
	}
	loads := slices.Sorted(slices.Values(b.Cores))
	most, next := loads[len(loads)-1], loads[len(loads)-2]
	if !c.holds(b.Name, most > 0.9 && next < 0.5, most > 0.75 && next < 0.65) {
		return
	}
	core := slices.Index(b.Cores, most)
	p := Problem{
		Broker: b.Name,
		Text:   fmt.Sprintf("core %d of %s is %s busy, the others at most %s", core, b.Name, percent(most), percent(next)),
		Stake:  "Its shards and clients can go no faster.", Advice: "Spread its load over more shards.", Command: "felix top",
	}
	lanes, busiest := map[uint64]float64{}, 0.0
	for _, s := range c.Streams {
		for i, shard := range s.Shards {
			if rate := shard.In + shard.Out; shard.Broker == b.Name && shard.Core == core && rate >= hotRate {
				if lanes[shard.Lane] += rate; rate > busiest {
					busiest, p.Command = rate, s.Command("stream info", "", s.Stream)
					p.Evidence = []string{fmt.Sprintf("shard %d of %s moves %s records/s", i, s.Name, number(rate))}
				}
			}
		}
	}
	idle := slices.IndexFunc(c.Brokers, func(o Broker) bool {
		return o.State == active && len(o.Cores) > 0 && slices.Max(o.Cores) < 0.5
	})
	if len(lanes) > 1 && idle >= 0 {
		lane := slices.MaxFunc(slices.Sorted(maps.Keys(lanes)),
			func(a, b uint64) int { return cmp.Compare(lanes[a], lanes[b]) })
		p.Advice = fmt.Sprintf("It leads %d busy lanes. Let another broker lead the busiest.", len(lanes))
		p.Command = fmt.Sprintf("felix cluster move %d %s", lane, quote(c.Brokers[idle].Name))
	}
	c.raise(p)
}

func (s *Subscriber) subject() string {
	return fmt.Sprintf("%s/%d %s %s", s.Name, s.Shard, s.Who, s.Peer)
}

// problem returns one about s, with a sentence that has the predicate between its name and its shard.
func (s *Subscriber) problem(predicate string, args ...any) Problem {
	who := "consumer group"
	if !s.Group {
		who = "client at " + s.Peer
	}
	return Problem{
		Subject: s.subject(), Name: s.Name, Shard: new(s.Shard), Subscriber: s.Who,
		Text:     fmt.Sprintf("%s %s %s, shard %d", s.Who, fmt.Sprintf(predicate, args...), s.Name, s.Shard),
		Evidence: []string{fmt.Sprintf("%s, served by %s, %s behind", who, s.Broker, count(s.LagRecords, "record"))},
	}
}

// stake says how fast s reads, and what it is going to lose.
func (s *Subscriber) stake(c *scan) string {
	pace := fmt.Sprintf("It reads %s records/s where %s arrive. ", number(s.Reads), number(s.Arrives))
	switch {
	case s.Losing:
		return pace + "It is losing records now."
	case s.LosesIn > 0:
		return pace + "Nothing is lost before " + moment(c.Time, s.LosesIn) + ", when retention reaches it."
	}
	return pace + "It loses nothing at this pace."
}

func subBehind(c *scan, s *Subscriber) {
	if s.CatchingUp || s.Behind <= s.MaxBehind/2 || !c.holds(s.subject(), s.Behind > s.MaxBehind, true) {
		return
	}
	p := s.problem("is %v behind on", s.Behind)
	p.Stake, p.Command = s.stake(c), s.Command("subscription ls", "", s.Stream)
	switch {
	case s.Group:
		p.Advice = "Start more workers of " + s.Who + ", or restart those that hang."
		p.Command = s.Command("group describe", "", s.Stream, s.Who)
	case s.Reads == 0:
		p.Advice = "The program at " + s.Peer + " hangs or is stopped. Resume or restart it."
	default:
		p.Advice = "Make the program at " + s.Peer + " faster, or share its work in a consumer group."
	}
	c.raise(p)
}

func subLosing(c *scan, s *Subscriber) {
	if s.LosesIn == 0 || !c.holds(s.subject(), s.LosesIn < hour, s.LosesIn < 2*hour) {
		return
	}
	p := s.problem("has %v before it loses records of", s.LosesIn)
	if s.Losing {
		p = s.problem("is losing records of")
		p.Severity = ActNow
	}
	flag := " --retention " + (2*s.Behind + 3*hour).flag()
	if s.NeedsBytes > 0 {
		flag = fmt.Sprintf(" --retention-bytes %dMiB", s.NeedsBytes>>20+1)
	}
	p.Stake, p.Advice = s.stake(c), "Keep more, if the disk has room. That buys hours to mend the subscriber."
	p.Command = s.Command("stream set", flag, s.Stream)
	c.raise(p)
}

func groupStuck(c *scan, s *Subscriber) {
	switch {
	case s.NewlyDead > 0 && c.holds(s.subject(), s.NewlyDead >= 3, true):
		p := s.problem("has given up %s in a minute on", count(s.NewlyDead, "record"))
		p.Stake = fmt.Sprintf("Their work is not done. It keeps %s.", count(s.DeadLetters, "dead letter"))
		p.Advice = "See why they fail, mend the worker, then: `" +
			s.Command("group dead-letters redrive", " --all", s.Stream, s.Who) + "`."
		p.Command = s.Command("group dead-letters ls", "", s.Stream, s.Who)
		c.raise(p)
	case s.ClaimAge > 10*s.ClaimTime:
		p := s.problem("has held one record for %v on", s.ClaimAge)
		p.Stake = fmt.Sprintf("A worker extends a claim of %v again and again, and nobody else gets the record.", s.ClaimTime)
		p.Advice, p.Command = "Restart the worker that hangs.", s.Command("group describe", "", s.Stream, s.Who)
		c.raise(p)
	}
}
