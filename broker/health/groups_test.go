package health

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// evaluateGroups returns the status after a minute in which two brokers send their summaries to a third.
func evaluateGroups(first, second *Report) *Status {
	return new(testEvaluator).run(time.Minute, func(s *Status) {
		s.Subscribers = Merge(new(Report), first.Summary(), second.Summary()).Subscribers
	})
}

func TestGroupHasOneProblemWithTheExpectedSeverity(t *testing.T) {
	for name, test := range map[string]struct {
		shard   Subscriber // each of two shards, which have different leaders
		members bool
		want    string
	}{
		"an unread record":         {shard: Subscriber{LagRecords: 1, Lag: 5 * minute}},
		"workers with long jobs":   {shard: Subscriber{LagRecords: 49, Lag: 5 * minute}, members: true},
		"delayed records":          {shard: Subscriber{Delayed: 1e6}},
		"a forgotten record":       {Subscriber{LagRecords: 1, Lag: day}, false, "subscriber-lag soon;"},
		"a batch without workers":  {Subscriber{LagRecords: 50, Lag: 2 * minute}, false, "subscriber-lag soon;"},
		"hung workers":             {Subscriber{LagRecords: 50, Lag: 2 * minute}, true, "subscriber-lag act-now;"},
		"traffic without workers":  {Subscriber{LagRecords: 50, Lag: 120, LagSpan: 119}, false, "subscriber-lag act-now;"},
		"a configured threshold":   {Subscriber{LagRecords: 1, Lag: 61, MaxLagConfigured: true}, false, "subscriber-lag act-now;"},
		"lost records without lag": {Subscriber{RecentLostRecords: 1}, true, "retention-overrun act-now;"},
		"a full backlog":           {Subscriber{BacklogFull: true}, true, "backlog-full act-now;"},
		"a blocked key":            {Subscriber{BlockingDeadLetters: 1}, true, "key-blocked soon;"},
		"a blocked key with records": {
			Subscriber{BlockingDeadLetters: 1, DeadLettersHoldRecords: true}, true, "key-blocked act-now;",
		},
	} {
		var reports [2]Report
		for i := range reports {
			s := test.shard
			s.StreamName, s.DisplayName, s.IsGroup = orders, "billing", true
			s.Shard, s.MaxLag = uint32(i), DefaultMaxLag
			reports[i].Subscribers = []Subscriber{s}
		}
		if test.members {
			reports[1].GroupMembers = []GroupMembers{{orders, "billing", []uint32{7}}}
		}
		got := ""
		for _, p := range evaluateGroups(&reports[0], &reports[1]).Problems {
			got += fmt.Sprintf("%s %s;", p.Code, p.Severity)
		}
		if got != test.want {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
	}
}

func TestMergeCombinesTheShardsAndMembersOfAGroup(t *testing.T) {
	group := Subscriber{
		StreamName: orders, DisplayName: "billing", IsGroup: true, MaxLag: minute,
		LagRecords: 5, InFlight: 1, Delayed: 2, KeyBlocked: 3, DeadLetters: 4,
	}
	stuck, catchingUp := group, group
	stuck.Lag = 2 * minute
	catchingUp.Shard, catchingUp.Lag, catchingUp.CatchingUp = 1, hour, true
	subscription := Subscriber{StreamName: orders, DisplayName: "billing"}
	s := Merge(
		&Report{Subscribers: []Subscriber{stuck, subscription}, GroupMembers: []GroupMembers{{orders, "billing", []uint32{1, 2}}}},
		&Report{Subscribers: []Subscriber{catchingUp}, GroupMembers: []GroupMembers{{orders, "billing", []uint32{2, 3}}}},
	)
	want := Subscriber{
		StreamName: orders, DisplayName: "billing", IsGroup: true, MaxLag: minute, Shard: 1, Lag: hour, Members: 3,
		LagRecords: 10, InFlight: 2, Delayed: 4, KeyBlocked: 6, DeadLetters: 8,
	}
	groups := s.SelectPage(Query{OnlyGroups: true, Limit: 10}).Subscribers
	if len(s.Subscribers) != 2 || len(groups) != 1 || groups[0] != want {
		t.Errorf("got %+v", s.Subscribers)
	}
}

func TestLagOfANamedSubscriptionSuggestsItsOwnCommand(t *testing.T) {
	report := Report{Subscribers: []Subscriber{{
		StreamName: orders, DisplayName: "subscription:report", IsGroup: true, MaxLag: minute, LagRecords: 500, Lag: hour,
	}}}
	problems := evaluateGroups(&report, new(Report)).Problems
	if len(problems) != 1 || !strings.Contains(problems[0].SuggestedCommand, "subscription show orders report") {
		t.Errorf("got %+v", problems)
	}
}
