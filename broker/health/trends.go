package health

import (
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"felix/broker/rbac"
)

// This file keeps the recent measurements of single streams and groups, for the console's charts. Unlike the History,
// they are only in memory, and each broker has only those of its own shards.

const (
	// maxTrendPoints covers 15 minutes in steps of HistoryStep.
	maxTrendPoints = int(15 * time.Minute / HistoryStep)
	// maxTrendSubjects limits the active streams of one sample, and separately its lagging groups. All samples together
	// take at most about 6 MB.
	maxTrendSubjects = 500
)

// A TrendQuery selects the sum over some streams, or the lag of a group on them.
type TrendQuery struct {
	Streams []StreamName `json:"streams"`
	Group   string       `json:"group,omitzero"`
}

// VisibleTo returns the query without the streams whose measurements Status.VisibleTo would hide.
func (q TrendQuery) VisibleTo(g *rbac.Grants) TrendQuery {
	q.Streams = slices.DeleteFunc(slices.Clone(q.Streams), func(n StreamName) bool {
		isVisible := q.Group == "" && canView(g, n) || canManage(g, n) || q.Group != "" && canConsume(g, n, q.Group)
		return !isVisible && !CanViewCluster(g)
	})
	return q
}

// A TrendPoint holds the measurements at one time. A group has only LagRecords and LagSeconds.
type TrendPoint struct {
	InRecordsPerSec  float32 `json:"in"`
	OutRecordsPerSec float32 `json:"out"`
	AckP99Seconds    float32 `json:"ack_p99_seconds"`
	LagSeconds       float32 `json:"lag_seconds"`
	LagRecords       float32 `json:"lag_records"`
	// IsIncomplete means that a broker has not recorded all of its subjects.
	IsIncomplete bool `json:"incomplete,omitzero"`
}

// Add merges the measurements of other shards into p.
func (p *TrendPoint) Add(other TrendPoint) {
	p.InRecordsPerSec += other.InRecordsPerSec
	p.OutRecordsPerSec += other.OutRecordsPerSec
	p.LagRecords += other.LagRecords
	p.AckP99Seconds = max(p.AckP99Seconds, other.AckP99Seconds)
	p.LagSeconds = max(p.LagSeconds, other.LagSeconds)
	p.IsIncomplete = p.IsIncomplete || other.IsIncomplete
}

// Trends holds the samples of one broker. The zero value is empty. It is safe for concurrent use.
type Trends struct {
	mu      sync.Mutex
	samples []trendSample // newest first
	step    int64         // the time of samples[0], in multiples of HistoryStep
}

// A trendSample combines the reports of one HistoryStep.
type trendSample struct {
	streams, groups trendTable
	reportCount     float32
}

// A trendTable holds the points that are not zero, by trendKey. Once it is full, a missing point is unknown.
type trendTable map[uint64]TrendPoint

func (t trendTable) isFull() bool { return len(t) >= maxTrendSubjects }

func (t trendTable) add(key uint64, p TrendPoint) {
	if sum, exists := t[key]; exists || !t.isFull() {
		sum.Add(p)
		t[key] = sum
	}
}

var trendSeed = maphash.MakeSeed()

func trendKey(n StreamName, group string) uint64 {
	return maphash.Comparable(trendSeed, [...]string{n.Tenant, n.Namespace, n.Stream, group})
}

// Record adds a report, with its time on the monotonic clock. r.Streams must be sorted with
// CompareByTraffic.
func (t *Trends) Record(r *Report, elapsed time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	step := int64(elapsed / HistoryStep)
	count := int(min(step-t.step, int64(maxTrendPoints)))
	if t.samples == nil {
		count = 1
	}
	if count > 0 {
		t.step = step
		t.samples = append(make([]trendSample, count), t.samples[:min(len(t.samples), maxTrendPoints-count)]...)
		t.samples[0] = trendSample{streams: trendTable{}, groups: trendTable{}}
	}
	t.samples[0].add(r)
}

func (sample *trendSample) add(r *Report) {
	sample.reportCount++
	for i := range r.Streams {
		s := &r.Streams[i]
		p := TrendPoint{
			InRecordsPerSec: float32(s.InRecordsPerSec), OutRecordsPerSec: float32(s.OutRecordsPerSec),
			AckP99Seconds: float32(s.AckP99), LagSeconds: float32(s.Lag),
		}
		if p != (TrendPoint{}) {
			sample.streams.add(trendKey(s.StreamName, ""), p)
		}
	}
	for i := range r.Subscribers {
		if s := &r.Subscribers[i]; s.IsGroup && s.LagRecords > 0 {
			p := TrendPoint{LagSeconds: float32(s.Lag), LagRecords: float32(s.LagRecords)}
			sample.groups.add(trendKey(s.StreamName, s.DisplayName), p)
		}
	}
}

// point returns the mean of the rates and records, and the maximum of the durations.
func (sample *trendSample) point(key uint64, isGroup bool) TrendPoint {
	table := sample.streams
	if isGroup {
		table = sample.groups
	}
	p, exists := table[key]
	if !exists {
		return TrendPoint{IsIncomplete: sample.reportCount == 0 || table.isFull()}
	}
	p.InRecordsPerSec /= sample.reportCount
	p.OutRecordsPerSec /= sample.reportCount
	p.LagRecords /= sample.reportCount
	return p
}

// Query returns one point per HistoryStep, newest first.
func (t *Trends) Query(q TrendQuery) []TrendPoint {
	t.mu.Lock()
	defer t.mu.Unlock()
	points := make([]TrendPoint, len(t.samples))
	for _, stream := range q.Streams {
		key := trendKey(stream, q.Group)
		for i := range points {
			points[i].Add(t.samples[i].point(key, q.Group != ""))
		}
	}
	return points
}
