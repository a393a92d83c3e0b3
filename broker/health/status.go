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
	// Past says that it comes from the history, which has problems and figures only.
	Past bool `json:"historical,omitempty"`

	Problems []Problem `json:"problems"` // the most urgent first; those of one code stand together
	Figures  Figures   `json:"metrics"`
	Usual    Figures   `json:"baseline"` // medians of the history

	Brokers     []Broker     `json:"brokers"`
	Streams     []Stream     `json:"streams"`
	Subscribers []Subscriber `json:"subscribers"`
	// StreamCount and SubscriberCount are those that Select has found, on all pages.
	StreamCount     int `json:"stream_count"`
	SubscriberCount int `json:"subscriber_count"`

	Lanes  []Lane `json:"-"`
	Paused bool   `json:"-"` // placement moves nothing
}

// Busiest is how many streams a brief report and the metrics name for their traffic.
const Busiest = 100

// Brief returns what other brokers need for judging: the subscribers that may be in trouble, their streams, and the
// busiest streams. r.Streams are in the order of ByTraffic.
func (r *Report) Brief() *Report {
	brief, needed := &Report{Broker: r.Broker}, map[Name]bool{}
	for _, sub := range r.Subscribers {
		if sub.Behind > sub.MaxBehind/2 || sub.LosesIn > 0 || sub.NewlyDead > 0 || sub.ClaimAge > sub.ClaimTime {
			brief.Subscribers, needed[sub.Name] = append(brief.Subscribers, sub), true
		}
	}
	for i, s := range r.Streams {
		if i < Busiest && s.In > 0 || needed[s.Name] {
			brief.Streams = append(brief.Streams, s)
		}
	}
	return brief
}

// Own returns r without the streams of which the broker knows only the name.
func (r *Report) Own() *Report {
	own := *r
	own.Streams = slices.DeleteFunc(slices.Clone(r.Streams), func(s Stream) bool {
		return s.In == 0 && !slices.ContainsFunc(s.Shards, func(s Shard) bool { return s.Broker != "" })
	})
	return &own
}

// Merge returns the status that the reports of several brokers add up to.
func Merge(reports ...*Report) *Status {
	s, places := &Status{Figures: Figures{}}, map[Name]int{}
	for _, r := range reports {
		s.Figures.add(r.Broker.Figures)
		s.Brokers = append(s.Brokers, r.Broker)
		if len(reports) == 1 {
			s.Streams, s.Subscribers = r.Streams, r.Subscribers
			break
		}
		s.Subscribers = append(s.Subscribers, r.Subscribers...)
		for _, stream := range r.Streams {
			if i, ok := places[stream.Name]; ok {
				s.Streams[i].add(&stream)
			} else {
				places[stream.Name], s.Streams = len(s.Streams), append(s.Streams, stream)
			}
		}
	}
	return s
}

// add merges what another broker has measured.
func (s *Stream) add(other *Stream) {
	if len(other.Shards) != len(s.Shards) {
		return // it was made anew between the two measurements
	}
	if other.Behind > s.Behind {
		s.Furthest = other.Furthest
	}
	s.Add(other.Traffic)
	s.Shards = slices.Clone(s.Shards)
	for i, theirs := range other.Shards {
		ours := &s.Shards[i]
		if theirs.Broker != "" {
			ours.Broker, ours.Core = theirs.Broker, theirs.Core
		}
		if theirs.In > ours.In {
			ours.Keys = theirs.Keys
		}
		ours.Add(theirs.Traffic)
	}
}

func (n Name) object() rbac.Object { return rbac.At(n.Tenant, n.Namespace, n.Stream) }

// Operates reports whether g may see the whole cluster. Nil is somebody without a credential.
func Operates(g *rbac.Grants) bool {
	return g != nil && g.Rights(rbac.Cluster)&rbac.NodeView != 0
}

// For returns what somebody may see of s. Who may view nodes sees all names, as in the metrics. Others see their
// streams, and the subscribers of those that they manage. Keys are for those who may read the stream.
func (s *Status) For(g *rbac.Grants) *Status {
	seen, all := *s, Operates(g)
	seen.Problems, seen.Streams = ProblemsFor(g, s.Problems), make([]Stream, 0, len(s.Streams))
	var total Traffic
	for _, stream := range s.Streams {
		if !all && g.Touches(stream.object())&(rbac.OfStream|rbac.NamespaceView) == 0 {
			continue
		}
		keyed := slices.ContainsFunc(stream.Shards, func(s Shard) bool { return s.Keys != nil })
		if !all || keyed && !reads(g, stream.Name) {
			stream.hide(g)
		}
		total.Add(stream.Traffic)
		seen.Streams = append(seen.Streams, stream)
	}
	if all {
		return &seen
	}
	seen.Brokers, seen.Subscribers, seen.Figures, seen.Usual = []Broker{}, nil, Figures{}, Figures{}
	if !s.Past {
		seen.Figures = Figures{
			"in": total.In, "out": total.Out, "ack_p99": float64(total.AckP99), "lag": float64(total.Behind),
		}
	}
	for _, sub := range s.Subscribers {
		if manages(g, sub.Name) || sub.Group && consumes(g, sub.Name, sub.Who) {
			seen.Subscribers = append(seen.Subscribers, sub)
		}
	}
	return &seen
}

func reads(g *rbac.Grants, n Name) bool   { return g.Rights(n.object())&rbac.StreamSubscribe != 0 }
func manages(g *rbac.Grants, n Name) bool { return g.Rights(n.object())&rbac.StreamManage != 0 }

func consumes(g *rbac.Grants, n Name, group string) bool {
	return g.Rights(rbac.At(n.Tenant, n.Namespace, n.Stream, group))&rbac.GroupConsume != 0
}

// hide removes the keys and the subscriber's name, unless g may see them.
func (s *Stream) hide(g *rbac.Grants) {
	if !Operates(g) && !manages(g, s.Name) {
		s.Furthest = ""
	}
	if !reads(g, s.Name) {
		s.Shards = slices.Clone(s.Shards)
		for i := range s.Shards {
			s.Shards[i].Keys = nil
		}
	}
}

// ProblemsFor returns the problems as somebody may see them; g may be nil. Where the object is hidden, one problem
// without names stands for all of its code. Those of other tenants are left out for who has a credential.
func ProblemsFor(g *rbac.Grants, problems []Problem) []Problem {
	seen, told, present := []Problem{}, map[Code]bool{}, map[Code]bool{}
	for _, p := range problems {
		switch {
		case p.visibleTo(g):
			if p.Keys != nil && !reads(g, p.Name) {
				p.Keys = nil
			}
			seen = append(seen, p)
		case !told[p.Code] && (g == nil || p.Tenant == "" && p.Subject != others || p.Tenant == g.Tenant):
			told[p.Code] = true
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
	case Operates(g):
		return true
	case g == nil || p.Tenant == "":
		return false
	case p.Stream != "":
		return manages(g, p.Name)
	}
	return g.Rights(rbac.At(p.Tenant))&rbac.RBACView != 0
}

// A Query chooses a page of the streams and one of the subscribers.
type Query struct {
	Name          // only this tenant, namespace or stream; an empty field is any
	Find   string // a part of a name, in either case
	Sort   string // one of Sorts. Empty puts the busiest streams and the subscribers furthest behind first
	Offset int
	Limit  int // 0 for the counts alone
}

// Sorts are the orders of a Query. Names rise, figures fall.
var Sorts = []string{"name", "in", "out", "ack", "lag", "stored"}

// Check says what is wrong with q.
func (q Query) Check() error {
	if q.Sort != "" && !slices.Contains(Sorts, q.Sort) {
		return fmt.Errorf("sort is %.40q; give one of %s", q.Sort, strings.Join(Sorts, ", "))
	}
	if q.Offset < 0 || q.Limit < 0 {
		return fmt.Errorf("offset is %d and limit %d; give numbers from 0 up", q.Offset, q.Limit)
	}
	return nil
}

// Select returns s with the pages that a checked query chooses.
func (s *Status) Select(q Query) *Status {
	chosen, find := *s, strings.ToLower(q.Find)
	matches := func(n Name, who string) bool {
		return cmp.Or(q.Tenant, n.Tenant) == n.Tenant && cmp.Or(q.Namespace, n.Namespace) == n.Namespace &&
			cmp.Or(q.Stream, n.Stream) == n.Stream &&
			(find == "" || strings.Contains(strings.ToLower(n.String()+"\n"+who), find))
	}
	chosen.Streams, chosen.StreamCount = page(s.Streams, q, func(s *Stream) bool { return matches(s.Name, "") },
		func(a, b *Stream) int {
			return cmp.Or(cmp.Compare(b.figure(q.Sort), a.figure(q.Sort)), a.compare(b.Name))
		})
	chosen.Subscribers, chosen.SubscriberCount = page(s.Subscribers, q,
		func(s *Subscriber) bool { return matches(s.Name, s.Who) },
		func(a, b *Subscriber) int {
			return cmp.Or(cmp.Compare(b.figure(q.Sort), a.figure(q.Sort)), strings.Compare(a.Who, b.Who),
				a.compare(b.Name), cmp.Compare(a.Shard, b.Shard), strings.Compare(a.Peer, b.Peer))
		})
	return &chosen
}

func page[T any](all []T, q Query, matches func(*T) bool, compare func(a, b *T) int) (rows []T, found int) {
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

func (n Name) compare(o Name) int {
	return cmp.Or(strings.Compare(n.Tenant, o.Tenant), strings.Compare(n.Namespace, o.Namespace),
		strings.Compare(n.Stream, o.Stream))
}

// ByTraffic puts the busiest streams first.
func ByTraffic(a, b Stream) int {
	return cmp.Or(cmp.Compare(b.In+b.Out, a.In+a.Out), a.compare(b.Name))
}

func (s *Stream) figure(sort string) float64 {
	switch sort {
	case "name":
		return 0
	case "out":
		return s.Out
	case "ack":
		return float64(s.AckP99)
	case "lag":
		return float64(s.Behind)
	case "stored":
		return float64(s.StoredBytes)
	}
	return s.In
}

func (s *Subscriber) figure(sort string) float64 {
	switch sort {
	case "name":
		return 0
	case "in":
		return s.Arrives
	case "out":
		return s.Reads
	case "stored":
		return float64(s.LagRecords)
	}
	return float64(s.Behind)
}
