package health

import (
	"slices"
	"testing"
	"time"

	"felix/broker/rbac"
)

func TestTrendsSumStreamsAndShowGaps(t *testing.T) {
	a, b := StreamName{Tenant: "t", Namespace: "n", Stream: "a"}, StreamName{Tenant: "t", Namespace: "n", Stream: "b"}
	lagging := &Report{Subscribers: []Subscriber{
		{StreamName: a, DisplayName: "g", IsGroup: true, LagRecords: 2, Lag: 7},
		{StreamName: b, DisplayName: "g", IsGroup: true, LagRecords: 3, Lag: 1},
		{StreamName: b, DisplayName: "other", IsGroup: true, LagRecords: 100},
	}}
	var trends Trends
	trends.Record(new(Report), time.Hour)
	trends.Record(lagging, time.Hour+time.Second)
	trends.Record(lagging, time.Hour+2*HistoryStep)
	q := TrendQuery{Streams: []StreamName{a, b}, Group: "g"}
	want := []TrendPoint{{LagRecords: 5, LagSeconds: 7}, {IsIncomplete: true}, {LagRecords: 2.5, LagSeconds: 7}}
	if got := trends.Query(q); !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	trends.Record(lagging, 9*time.Hour)
	if n := len(trends.Query(q)); n != maxTrendPoints {
		t.Errorf("there are %d points", n)
	}

	tenant := rbac.NewTenant("t")
	tenant.Apply(&rbac.Change{Rule: &rbac.Rule{Subject: "p", Action: "group.consume", Object: "group:t/n/b/g"}}, 1)
	if got := q.VisibleTo(tenant.Grants(rbac.Identity{Principal: "p"})).Streams; !slices.Equal(got, []StreamName{b}) {
		t.Errorf("a consumer of b sees %v", got)
	}
}
