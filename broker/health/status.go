package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/rbac"
)

// A Status is a snapshot of the cluster's health, as seen by one broker.
type Status struct {
	Cluster         string    `json:"cluster"` // empty for a standalone broker
	ReportingBroker string    `json:"self"`
	Time            time.Time `json:"time"`
	// Historical is set if the status comes from the History, which has only problems and metrics.
	Historical bool `json:"historical,omitempty"`

	Problems        []Problem `json:"problems"` // most urgent first, grouped by code
	Metrics         Metrics   `json:"metrics"`
	BaselineMetrics Metrics   `json:"baseline"` // 24-hour medians

	Brokers     []Broker     `json:"brokers"`
	Streams     []Stream     `json:"streams"`
	Subscribers []Subscriber `json:"subscribers"`
	// StreamCount and SubscriberCount are the numbers of matches that SelectPage found before
	// pagination.
	StreamCount     int `json:"stream_count"`
	SubscriberCount int `json:"subscriber_count"`

	Upgrade         Upgrade `json:"-"`
	Lanes           []Lane  `json:"-"`
	PlacementPaused bool    `json:"-"` // replicas and leaders are not being moved
	// ReplicationFactor is the number of voters that each lane should have. It is 0 for a standalone broker,
	// and for a cluster that has never had a second broker.
	ReplicationFactor int `json:"-"`

	// NextKeyExpiries has the API key of each tenant that expires next.
	NextKeyExpiries []KeyExpiry `json:"-"`
}

// A KeyExpiry is the remaining lifetime of an API key.
type KeyExpiry struct {
	Tenant, Name string
	Remaining    Seconds
}

// MaxBusiestStreams is the number of streams whose traffic is listed individually in a report
// summary and in the Prometheus metrics.
const MaxBusiestStreams = 100

// Summary returns the part of r that other brokers need to evaluate the rules: the subscribers that
// are close to a threshold, their streams, the streams with stalled compaction, old transactions or pinned
// retention, and the busiest streams. It omits nothing that could raise a problem, so it is at most as large as r.
// r.Streams must be sorted with CompareByTraffic.
func (r *Report) Summary() *Report {
	summary := &Report{Broker: r.Broker, GroupMembers: r.GroupMembers}
	needed := map[StreamName]bool{}
	for _, sub := range r.Subscribers {
		if sub.mayHaveProblem() {
			summary.Subscribers = append(summary.Subscribers, sub)
			needed[sub.StreamName] = true
		}
	}
	for i, s := range r.Streams {
		isPinned := s.RetentionPin.Bytes > minSummarizedPinnedBytes || s.Overrun.Bytes > 0
		isStalled := s.CompactionStall.ShardCount > 0 || s.IsGrownTable || s.OpenTransaction.Age > 0
		if i < MaxBusiestStreams && s.InRecordsPerSec > 0 || needed[s.StreamName] || isStalled || isPinned {
			summary.Streams = append(summary.Streams, s)
		}
	}
	return summary
}

// WithoutRemoteStreams returns a copy of the report that keeps a stream only if the broker leads
// one of its shards, receives publishes for it, or delivers its records.
func (r *Report) WithoutRemoteStreams() *Report {
	own := *r
	own.Streams = slices.DeleteFunc(slices.Clone(r.Streams), func(s Stream) bool {
		isIdle := s.InRecordsPerSec == 0 && s.OutRecordsPerSec == 0
		return isIdle && !slices.ContainsFunc(s.Shards, func(s Shard) bool { return s.Broker != "" })
	})
	return &own
}

// Merge combines the reports of several brokers into a Status, with one subscriber per consumer group.
// The result shares memory with the reports.
func Merge(reports ...*Report) *Status {
	s := &Status{Metrics: Metrics{}}
	positions := map[StreamName]int{} // index in s.Streams
	var members []GroupMembers
	for _, r := range reports {
		s.Metrics.merge(r.Broker.Metrics)
		s.Brokers = append(s.Brokers, r.Broker)
		s.Subscribers = append(s.Subscribers, r.Subscribers...)
		members = append(members, r.GroupMembers...)
		if len(reports) == 1 {
			s.Streams = r.Streams
			break
		}
		for _, stream := range r.Streams {
			if i, ok := positions[stream.StreamName]; ok {
				s.Streams[i].merge(&stream)
			} else {
				positions[stream.StreamName] = len(s.Streams)
				s.Streams = append(s.Streams, stream)
			}
		}
	}
	s.Subscribers = CombineGroups(s.Subscribers)
	memberCounts := CountMembers(members)
	for i := range s.Subscribers {
		if sub := &s.Subscribers[i]; sub.IsGroup && !sub.IsKafkaGroup() { // a coordinator counts its own members
			sub.Members = memberCounts[GroupName{sub.StreamName, sub.DisplayName}]
		}
	}
	return s
}

// merge adds another broker's measurements of the same stream to s.
func (s *Stream) merge(other *Stream) {
	if len(other.Shards) != len(s.Shards) {
		return // the stream was recreated between the measurements
	}
	if other.Lag > s.Lag {
		s.SlowestSubscriber = other.SlowestSubscriber
	}
	s.Add(other.Traffic)
	s.RetentionPin.Add(other.RetentionPin)
	s.CompactionStall.Add(other.CompactionStall)
	s.Overrun.Add(other.Overrun)
	protectedBytes := s.OpenTransaction.ProtectedBytes + other.OpenTransaction.ProtectedBytes
	if other.OpenTransaction.Age > s.OpenTransaction.Age {
		s.OpenTransaction = other.OpenTransaction
	}
	s.OpenTransaction.ProtectedBytes = protectedBytes
	s.Shards = slices.Clone(s.Shards)
	for i, theirs := range other.Shards {
		ours := &s.Shards[i]
		if theirs.Broker != "" {
			ours.Broker, ours.Core = theirs.Broker, theirs.Core
		}
		if theirs.InRecordsPerSec > ours.InRecordsPerSec {
			ours.HotKeys = theirs.HotKeys
		}
		ours.Add(theirs.Traffic)
	}
}

func (n StreamName) rbacObject() rbac.Object { return rbac.ObjectAt(n.Tenant, n.Namespace, n.Stream) }

// CanViewCluster reports whether g has node.view on the whole cluster. A nil g is an
// unauthenticated caller.
func CanViewCluster(g *rbac.Grants) bool {
	return g != nil && g.AllowedActions(rbac.ClusterObject)&rbac.NodeView != 0
}

// VisibleTo returns a copy of s that is filtered by the caller's permissions. A caller with
// node.view sees all names, as in the Prometheus metrics. Other callers see the streams that they
// have permissions on, and the subscribers of the streams that they manage. Record keys require
// permission to read the stream. g must not be nil.
func (s *Status) VisibleTo(g *rbac.Grants) *Status {
	seen := *s
	all := CanViewCluster(g)
	seen.Problems = VisibleProblems(g, s.Problems)
	seen.Streams = make([]Stream, 0, len(s.Streams))
	var total Traffic
	for _, stream := range s.Streams {
		if !all && !canView(g, stream.StreamName) {
			continue
		}
		keyed := slices.ContainsFunc(stream.Shards, func(s Shard) bool { return s.HotKeys != nil })
		if !all || keyed && !canRead(g, stream.StreamName) {
			stream.redact(g)
		}
		total.Add(stream.Traffic)
		seen.Streams = append(seen.Streams, stream)
	}
	if all {
		return &seen
	}
	seen.Brokers, seen.Subscribers = []Broker{}, nil
	seen.Metrics, seen.BaselineMetrics = Metrics{}, Metrics{}
	if !s.Historical {
		seen.Metrics = Metrics{
			"in":      total.InRecordsPerSec,
			"out":     total.OutRecordsPerSec,
			"ack_p99": float64(total.AckP99),
			"lag":     float64(total.Lag),
		}
	}
	for _, sub := range s.Subscribers {
		_, isNamed := sub.SubscriptionName()
		if canManage(g, sub.StreamName) || isNamed && canRead(g, sub.StreamName) ||
			sub.IsGroup && canConsume(g, sub.StreamName, sub.DisplayName) {
			seen.Subscribers = append(seen.Subscribers, sub)
		}
	}
	return &seen
}

func canView(g *rbac.Grants, n StreamName) bool {
	return g.AllowedActionsWithin(n.rbacObject())&(rbac.AllStreamActions|rbac.NamespaceView) != 0
}

func canRead(g *rbac.Grants, n StreamName) bool {
	return g.AllowedActions(n.rbacObject())&rbac.StreamSubscribe != 0
}
func canManage(g *rbac.Grants, n StreamName) bool {
	return g.AllowedActions(n.rbacObject())&rbac.StreamManage != 0
}

func canConsume(g *rbac.Grants, n StreamName, group string) bool {
	return g.AllowedActions(rbac.GroupObject(n.Tenant, n.Namespace, n.Stream, group))&rbac.GroupConsume != 0
}

// redact removes the hot keys, the slowest subscriber, the owner of a transaction and any error from s, unless the caller's
// grants g permit viewing them.
func (s *Stream) redact(g *rbac.Grants) {
	if !CanViewCluster(g) && !canManage(g, s.StreamName) {
		s.SlowestSubscriber = ""
		s.CompactionStall.Error = ""
		s.OpenTransaction.ID = ""
		s.OpenTransaction.Principal = ""
	}
	if !canRead(g, s.StreamName) {
		s.Shards = slices.Clone(s.Shards)
		for i := range s.Shards {
			s.Shards[i].HotKeys = nil
		}
	}
}

// VisibleProblems filters problems by the caller's permissions. g is nil for an unauthenticated
// caller. Problems whose details are hidden are replaced by one generic problem per code. An
// authenticated caller does not see other tenants' problems at all, unless it has node.view.
func VisibleProblems(g *rbac.Grants, problems []Problem) []Problem {
	seen := []Problem{}
	summarized := map[Code]bool{}
	for _, p := range problems {
		switch {
		case p.visibleTo(g):
			if p.HotKeys != nil && !canRead(g, p.StreamName) {
				p.HotKeys = nil
			}
			seen = append(seen, p)
		case !summarized[p.Code] && (g == nil || p.Tenant == "" && p.Subject != omittedProblemsSubject || p.Tenant == g.Tenant):
			summarized[p.Code] = true
			seen = append(seen, Problem{
				Code: p.Code, Severity: p.Severity, Since: p.Since, Until: p.Until, Cause: p.Cause,
				Description: cmp.Or(KindOf(p.Code), new(ProblemKind)).Title, SuggestedCommand: "felix explain " + string(p.Code),
			})
		}
	}
	present := map[Code]bool{}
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
	return g.AllowedActions(rbac.ObjectAt(p.Tenant))&rbac.RBACView != 0
}

// A Query filters, sorts and paginates the streams and subscribers of a Status.
type Query struct {
	StreamName           // exact match; an empty field matches all
	NameSubstring string // case-insensitive substring of a name
	SortBy        string // from SortOrders; default "in" for streams and "lag" for subscribers
	OnlyGroups    bool   // omits the subscribers that are not consumer groups
	Offset        int
	Limit         int // 0 returns only the counts
}

// SortOrders lists the valid values of Query.SortBy. Names sort in ascending order and numbers in
// descending order.
var SortOrders = []string{"name", "in", "out", "ack", "lag", "stored"}

// Validate returns an error if q has an unknown sort order or a negative offset or limit.
func (q Query) Validate() error {
	if q.SortBy != "" && !slices.Contains(SortOrders, q.SortBy) {
		return fmt.Errorf("invalid sort %.40q; use one of %s", q.SortBy, strings.Join(SortOrders, ", "))
	}
	if q.Offset < 0 || q.Limit < 0 {
		return fmt.Errorf("offset %d and limit %d must not be negative", q.Offset, q.Limit)
	}
	return nil
}

// SelectPage returns a copy of s with only the streams and subscribers that q selects. q must be valid.
func (s *Status) SelectPage(q Query) *Status {
	chosen := *s
	find := strings.ToLower(q.NameSubstring)
	matches := func(n StreamName, who string) bool {
		return cmp.Or(q.Tenant, n.Tenant) == n.Tenant && cmp.Or(q.Namespace, n.Namespace) == n.Namespace &&
			cmp.Or(q.Stream, n.Stream) == n.Stream &&
			(find == "" || strings.Contains(strings.ToLower(n.String()+"\n"+who), find))
	}
	chosen.Streams, chosen.StreamCount = paginate(s.Streams, q, func(s *Stream) bool { return matches(s.StreamName, "") },
		func(a, b *Stream) int {
			return cmp.Or(cmp.Compare(b.sortValue(q.SortBy), a.sortValue(q.SortBy)), a.compare(b.StreamName))
		})
	chosen.Subscribers, chosen.SubscriberCount = paginate(s.Subscribers, q,
		func(s *Subscriber) bool {
			_, isNamed := s.SubscriptionName()
			return (s.IsGroup && !isNamed || !q.OnlyGroups) && matches(s.StreamName, s.DisplayName)
		},
		func(a, b *Subscriber) int {
			return cmp.Or(cmp.Compare(b.sortValue(q.SortBy), a.sortValue(q.SortBy)),
				strings.Compare(a.DisplayName, b.DisplayName),
				a.compare(b.StreamName), cmp.Compare(a.Shard, b.Shard), strings.Compare(a.ClientAddr, b.ClientAddr))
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
	rows = []T{}
	if q.Limit > 0 {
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

// CompareByTraffic is a comparison function that sorts the busiest streams first.
func CompareByTraffic(a, b Stream) int {
	rate := func(s Stream) float64 { return s.InRecordsPerSec + s.OutRecordsPerSec }
	return cmp.Or(cmp.Compare(rate(b), rate(a)), a.compare(b.StreamName))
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
		return s.PublishedRecordsPerSec
	case "out":
		return s.ReadRecordsPerSec
	case "stored":
		return float64(s.LagRecords)
	}
	return float64(s.Lag)
}
