package health

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/rbac"
)

func TestKafkaGroupNamesAreSafeAndDistinct(t *testing.T) {
	long := strings.Repeat("x", 1000)
	seen := map[string]bool{}
	for _, id := range []string{"a b", "a\tb", "a%20b", "\x1b[2J", `"\`, "<img>", "\xff", "\u202e", long, long + "y"} {
		name := KafkaGroupName(id)
		isUnsafe := func(r rune) bool { return r <= ' ' || r > '~' || strings.ContainsRune(`"'\<>/`, r) }
		if seen[name] || strings.ContainsFunc(name, isUnsafe) || len(name) > 300 {
			t.Errorf("the ID %q has the name %q", id, name)
		}
		seen[name] = true
	}
	got := FormatKafkaCommand(KafkaGroupName("a b\x1b"), " --delete")
	if !strings.HasSuffix(got, "'a b\ufffd' --delete") {
		t.Errorf("the command is %q", got)
	}
}

func TestKafkaGroupProblems(t *testing.T) {
	for name, test := range map[string]struct {
		group Subscriber
		want  string
	}{
		"hung members":           {Subscriber{Members: 2, Lag: 2 * minute}, "subscriber-lag act-now;"},
		"infrequent commits":     {Subscriber{Lag: 10 * minute, LagSpan: 10 * minute}, ""},
		"an abandoned group":     {Subscriber{Lag: day, LagSpan: day}, "subscriber-lag soon;"},
		"a configured threshold": {Subscriber{Lag: 2 * minute, MaxLagConfigured: true}, "subscriber-lag act-now;"},
	} {
		s := test.group
		s.StreamName, s.DisplayName, s.IsGroup = orders, KafkaGroupName("billing"), true
		s.LagRecords, s.MaxLag = 1000, DefaultMaxLag
		report := &Report{Subscribers: []Subscriber{s}}
		got := ""
		for _, p := range evaluateGroups(report, report).Problems {
			got += fmt.Sprintf("%s %s;", p.Code, p.Severity)
			if !strings.Contains(p.Advice, "Kafka") {
				t.Errorf("%s: the advice is %q", name, p.Advice)
			}
		}
		if members := Merge(report, report).Subscribers[0].Members; got != test.want || members != s.Members {
			t.Errorf("%s: got %q and %d members, want %q and %d", name, got, members, test.want, s.Members)
		}
	}
}

func TestKafkaGroupIsVisibleToConsumersOfItsStream(t *testing.T) {
	s := &Status{Subscribers: []Subscriber{{StreamName: orders, DisplayName: KafkaGroupName("billing"), IsGroup: true}}}
	for object, want := range map[string]int{
		"stream:default/default/orders": 1, "stream:default/default/other": 0, "group:default/default/orders/mail": 0,
		"group:default/default/orders/billing": 1,
	} {
		tenant := rbac.NewTenant("default")
		tenant.Apply(&rbac.Change{Rule: &rbac.Rule{Subject: "p", Object: object, Action: "group.consume"}}, 1)
		grants := tenant.Grants(rbac.Identity{Tenant: "default", Principal: "p"})
		if got := len(s.VisibleTo(grants).Subscribers); got != want {
			t.Errorf("a rule on %s shows %d groups, want %d", object, got, want)
		}
	}
}
