package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/rbac"
)

// A Status is a cluster at one moment, as one broker sees it.
type Status struct {
	Cluster string    `json:"cluster"` // empty for a broker that is alone
	Self    string    `json:"self"`
	Time    time.Time `json:"time"`
	// Historical says that it comes from the history, which has problems and figures only.
	Historical bool `json:"historical,omitempty"`

	Problems []Problem `json:"problems"` // the most urgent first; those of one code stand together
	Metrics  Metrics   `json:"metrics"`
	Baseline Metrics   `json:"baseline"` // medians of the history

	Brokers     []Broker     `json:"brokers"`
	Streams     []Stream     `json:"streams"`
	Subscribers []Subscriber `json:"subscribers"`
	// StreamCount and SubscriberCount are those that Select has found, on all pages.
	StreamCount     int `json:"stream_count"`
	SubscriberCount int `json:"subscriber_count"`

	Lanes           []Lane `json:"-"`
	PlacementPaused bool   `json:"-"` // placement moves nothing
}

// MaxBusiestStreams is how many streams a brief report and the metrics name for their traffic.
const MaxBusiestStreams = 100

// Summary returns what other brokers need for judging: the subscribers that may be in trouble, their streams, and the
// busiest streams. r.Streams are in the order of ByTraffic.
func (r *Report) Summary() *Report {
	brief, needed := &Report{Broker: r.Broker}, map[StreamName]bool{}
	for _, sub := range r.Subscribers {
		if sub.Lag > sub.MaxLag/2 || sub.TimeToLoss > 0 || sub.RecentDeadLetters > 0 || sub.ClaimAge > sub.LeaseDuration {
			brief.Subscribers, needed[sub.StreamName] = append(brief.Subscribers, sub), true
		}
	}
	for i, s := range r.Streams {
		if i < MaxBusiestStreams && s.InRecordsPerSec > 0 || needed[s.StreamName] {
			brief.Streams = append(brief.Streams, s)
		}
	}
	return brief
}

// WithoutRemoteStreams returns r without the streams of which the broker knows only the name.
func (r *Report) WithoutRemoteStreams() *Report {
	own := *r
	own.Streams = slices.DeleteFunc(slices.Clone(r.Streams), func(s Stream) bool {
		return s.InRecordsPerSec == 0 && !slices.ContainsFunc(s.Shards, func(s Shard) bool { return s.Broker != "" })
	})
	return &own
}

// Merge returns the status that the reports of several brokers add up to.
func Merge(reports ...*Report) *Status {
	s, positions := &Status{Metrics: Metrics{}}, map[StreamName]int{}
	for _, r := range reports {
		s.Metrics.merge(r.Broker.Metrics)
		s.Brokers = append(s.Brokers, r.Broker)
		if len(reports) == 1 {
			s.Streams, s.Subscribers = r.Streams, r.Subscribers
			break
		}
		s.Subscribers = append(s.Subscribers, r.Subscribers...)
		for _, stream := range r.Streams {
			if i, ok := positions[stream.StreamName]; ok {
				s.Streams[i].merge(&stream)
			} else {
				positions[stream.StreamName], s.Streams = len(s.Streams), append(s.Streams, stream)
			}
		}
	}
	return s
}

// merge merges what another broker has measured.
func (s *Stream) merge(other *Stream) {
	if len(other.Shards) != len(s.Shards) {
		return // it was made anew between the two measurements
	}
	if other.Lag > s.Lag {
		s.SlowestSubscriber = other.SlowestSubscriber
	}
	s.Add(other.Traffic)
	s.Shards = slices.Clone(s.Shards)
	for i, theirs := range other.Shards {
		ours := &s.Shards[i]
		if theirs.Broker != "" {
			ours.Broker, ours.Core = theirs.Broker, theirs.Core
		}
		if theirs.InRecordsPerSec > ours.InRecordsPerSec {
			ours.Keys = theirs.Keys
		}
		ours.Add(theirs.Traffic)
	}
}

func (n StreamName) object() rbac.Object { return rbac.ObjectAt(n.Tenant, n.Namespace, n.Stream) }

// CanViewCluster reports whether g may see the whole cluster. Nil is somebody without a credential.
func CanViewCluster(g *rbac.Grants) bool {
	return g != nil && g.Allowed(rbac.Cluster)&rbac.NodeView != 0
}

// VisibleTo returns what somebody may see of s. Who may view nodes sees all names, as in the metrics. Others see their
// streams, and the subscribers of those that they manage. Keys are for those who may read the stream.
func (s *Status) VisibleTo(g *rbac.Grants) *Status {
	seen, all := *s, CanViewCluster(g)
	seen.Problems, seen.Streams = VisibleProblems(g, s.Problems), make([]Stream, 0, len(s.Streams))
	var total Traffic
	for _, stream := range s.Streams {
		if !all && g.AllowedWithin(stream.object())&(rbac.AllStreamActions|rbac.NamespaceView) == 0 {
			continue
		}
		keyed := slices.ContainsFunc(stream.Shards, func(s Shard) bool { return s.Keys != nil })
		if !all || keyed && !canRead(g, stream.StreamName) {
			stream.redact(g)
		}
		total.Add(stream.Traffic)
		seen.Streams = append(seen.Streams, stream)
	}
	if all {
		return &seen
	}
	seen.Brokers, seen.Subscribers, seen.Metrics, seen.Baseline = []Broker{}, nil, Metrics{}, Metrics{}
	if !s.Historical {
		seen.Metrics = Metrics{
			"in": total.InRecordsPerSec, "out": total.OutRecordsPerSec, "ack_p99": float64(total.AckP99), "lag": float64(total.Lag),
		}
	}
	for _, sub := range s.Subscribers {
		if canManage(g, sub.StreamName) || sub.IsGroup && canConsume(g, sub.StreamName, sub.DisplayName) {
			seen.Subscribers = append(seen.Subscribers, sub)
		}
	}
	return &seen
}

func canRead(g *rbac.Grants, n StreamName) bool {
	return g.Allowed(n.object())&rbac.StreamSubscribe != 0
}
func canManage(g *rbac.Grants, n StreamName) bool {
	return g.Allowed(n.object())&rbac.StreamManage != 0
}

func canConsume(g *rbac.Grants, n StreamName, group string) bool {
	return g.Allowed(rbac.ObjectAt(n.Tenant, n.Namespace, n.Stream, group))&rbac.GroupConsume != 0
}

// redact removes the keys and the subscriber's name, unless g may see them.
func (s *Stream) redact(g *rbac.Grants) {
	if !CanViewCluster(g) && !canManage(g, s.StreamName) {
		s.SlowestSubscriber = ""
	}
	if !canRead(g, s.StreamName) {
		s.Shards = slices.Clone(s.Shards)
		for i := range s.Shards {
			s.Shards[i].Keys = nil
		}
	}
}

// VisibleProblems returns the problems as somebody may see them; g may be nil. Where the object is hidden, one problem
// without names stands for all of its code. Those of other tenants are left out for who has a credential.
func VisibleProblems(g *rbac.Grants, problems []Problem) []Problem {
	seen, summarized, present := []Problem{}, map[Code]bool{}, map[Code]bool{}
	for _, p := range problems {
		switch {
		case p.visibleTo(g):
			if p.Keys != nil && !canRead(g, p.StreamName) {
				p.Keys = nil
			}
			seen = append(seen, p)
		case !summarized[p.Code] && (g == nil || p.Tenant == "" && p.Subject != overflowSubject || p.Tenant == g.Tenant):
			summarized[p.Code] = true
			seen = append(seen, Problem{
				Code: p.Code, Severity: p.Severity, Since: p.Since, Until: p.Until, Cause: p.Cause,
				Text: cmp.Or(KindOf(p.Code), new(Kind)).Title, Command: "felix explain " + string(p.Code),
			})
		}
	}
	for _, p := range seen {
		present[p.Code] = true
	}
	for i := range seen {
		if !present[seen[i].Cause] {
			seen[i].Cause = ""
		}
	}
	return seen
}

func (p *Problem) visibleTo(g *rbac.Grants) bool {
	switch {
	case CanViewCluster(g):
		return true
	case g == nil || p.Tenant == "":
		return false
	case p.Stream != "":
		return canManage(g, p.StreamName)
	}
	return g.Allowed(rbac.ObjectAt(p.Tenant))&rbac.RBACView != 0
}

// A Query chooses a page of the streams and one of the subscribers.
type Query struct {
	StreamName        // only this tenant, namespace or stream; an empty field is any
	Find       string // a part of a name, in either case
	Sort       string // one of Sorts. Empty puts the busiest streams and the subscribers furthest behind first
	Offset     int
	Limit      int // 0 for the counts alone
}

// SortOrders are the orders of a Query. Names rise, figures fall.
var SortOrders = []string{"name", "in", "out", "ack", "lag", "stored"}

// Validate says what is wrong with q.
func (q Query) Validate() error {
	if q.Sort != "" && !slices.Contains(SortOrders, q.Sort) {
		return fmt.Errorf("sort is %.40q; give one of %s", q.Sort, strings.Join(SortOrders, ", "))
	}
	if q.Offset < 0 || q.Limit < 0 {
		return fmt.Errorf("offset is %d and limit %d; give numbers from 0 up", q.Offset, q.Limit)
	}
	return nil
}

// Select returns s with the pages that a checked query chooses.
func (s *Status) Select(q Query) *Status {
	chosen, find := *s, strings.ToLower(q.Find)
	matches := func(n StreamName, who string) bool {
		return cmp.Or(q.Tenant, n.Tenant) == n.Tenant && cmp.Or(q.Namespace, n.Namespace) == n.Namespace &&
			cmp.Or(q.Stream, n.Stream) == n.Stream &&
			(find == "" || strings.Contains(strings.ToLower(n.String()+"\n"+who), find))
	}
	chosen.Streams, chosen.StreamCount = paginate(s.Streams, q, func(s *Stream) bool { return matches(s.StreamName, "") },
		func(a, b *Stream) int {
			return cmp.Or(cmp.Compare(b.sortValue(q.Sort), a.sortValue(q.Sort)), a.compare(b.StreamName))
		})
	chosen.Subscribers, chosen.SubscriberCount = paginate(s.Subscribers, q,
		func(s *Subscriber) bool { return matches(s.StreamName, s.DisplayName) },
		func(a, b *Subscriber) int {
			return cmp.Or(cmp.Compare(b.sortValue(q.Sort), a.sortValue(q.Sort)), strings.Compare(a.DisplayName, b.DisplayName),
				a.compare(b.StreamName), cmp.Compare(a.Shard, b.Shard), strings.Compare(a.Peer, b.Peer))
		})
	return &chosen
}

func paginate[T any](all []T, q Query, matches func(*T) bool, compare func(a, b *T) int) (rows []T, found int) {
	var list []*T
	for i := range all {
		if matches(&all[i]) {
			list = append(list, &all[i])
		}
	}
	if rows = []T{}; q.Limit > 0 {
		slices.SortFunc(list, compare)
	}
	for i := q.Offset; i < len(list) && len(rows) < q.Limit; i++ {
		rows = append(rows, *list[i])
	}
	return rows, len(list)
}

func (n StreamName) compare(o StreamName) int {
	return cmp.Or(strings.Compare(n.Tenant, o.Tenant), strings.Compare(n.Namespace, o.Namespace),
		strings.Compare(n.Stream, o.Stream))
}

// ByTraffic puts the busiest streams first.
func ByTraffic(a, b Stream) int {
	return cmp.Or(cmp.Compare(b.InRecordsPerSec+b.OutRecordsPerSec, a.InRecordsPerSec+a.OutRecordsPerSec), a.compare(b.StreamName))
}

func (s *Stream) sortValue(sort string) float64 {
	switch sort {
	case "name":
		return 0
	case "out":
		return s.OutRecordsPerSec
	case "ack":
		return float64(s.AckP99)
	case "lag":
		return float64(s.Lag)
	case "stored":
		return float64(s.StoredBytes)
	}
	return s.InRecordsPerSec
}

func (s *Subscriber) sortValue(sort string) float64 {
	switch sort {
	case "name":
		return 0
	case "in":
		return s.ArrivalRate
	case "out":
		return s.ReadRate
	case "stored":
		return float64(s.LagRecords)
	}
	return float64(s.Lag)
}
