package health

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"strings"
	"sync"
	"time"
)

// The history file consists of fixed-size slots: a ring of metric points, followed by the problems.
// Each slot ends in the CRC-32 of its body, so a torn or corrupt slot only leaves a gap. Numbers
// are little-endian.
//
//	point    int64 Unix seconds, a multiple of HistoryStep that also determines the slot, followed by
//	         a float32 for each of AllSeries
//	problem  a Problem as JSON, padded with spaces
//
// Slots are written in place and never synced. The file therefore needs no new space when the disk
// is full, and does not delay the log's syncs.
const (
	// HistoryFileBytes is the size of the history file.
	HistoryFileBytes = 4 << 20
	// HistoryStep is the interval between two points in the history.
	HistoryStep = 10 * time.Second

	pointSlotCount   = int(25 * time.Hour / HistoryStep) // a day, plus an hour to compare with yesterday
	pointSlotBytes   = 8 + 4*len(AllSeries) + 4
	problemSlotBytes = 1024
	problemSlotCount = (HistoryFileBytes - pointSlotCount*pointSlotBytes) / problemSlotBytes

	// problemRetention is the longest period that QueryRange returns.
	problemRetention = 30 * 24 * time.Hour

	// These constants limit how many open problems with the same code are stored: in total, per
	// tenant and per stream. They keep a single incident from evicting a month of history, and one
	// tenant or stream from crowding out the others.
	maxSlotsPerCode   = 20
	maxSlotsPerTenant = 12
	maxSlotsPerStream = 4

	// restartMergeWindow is the period after a broker restart in which a recurring problem is
	// treated as a continuation of the problem that was open at shutdown.
	restartMergeWindow = 3 * time.Minute
)

// A metricsPoint holds the values of all metric series at one point in time. Its fields are in the
// order in which the history file stores them.
type metricsPoint struct {
	UnixSeconds int64
	Values      [len(AllSeries)]float32
}

// A History stores past metrics and problems in memory and in a fixed-size file. Only one goroutine
// may call Record. The other methods are safe for concurrent use.
type History struct {
	file io.WriterAt

	mu                  sync.Mutex
	pointsBySlot        map[int]metricsPoint
	problemsBySlot      []Problem         // ends at the last used slot
	openProblemSlots    map[problemID]int // slots of the open problems
	slotsOpenAtShutdown map[problemID]int // slots of problems that were open at the last shutdown
	cachedBaseline      Metrics
	baselineComputedAt  time.Time
	sinceLastPoint      metricSums
}

// metricSums adds up the metrics of the statuses between two points. A point has the mean of each rate, because a
// single status covers only EvaluationInterval and would miss most short bursts, such as a replay from the disk.
type metricSums struct {
	values     [len(AllSeries)]float64
	count      int
	latestTime time.Time
}

// add includes s in the sums. After a pause or a jump of the clock, it first discards the earlier statuses.
func (m *metricSums) add(s *Status) {
	if s.Time.Sub(m.latestTime).Abs() >= HistoryStep {
		*m = metricSums{}
	}
	for i, series := range AllSeries {
		m.values[i] += s.Metrics[series.Name]
	}
	m.count++
	m.latestTime = s.Time
}

// OpenHistory loads a history from content, the current bytes of file, and writes later updates to
// file. content may be empty, truncated or corrupt.
func OpenHistory(content []byte, file io.WriterAt) *History {
	h := &History{
		file: file, pointsBySlot: map[int]metricsPoint{},
		openProblemSlots: map[problemID]int{}, slotsOpenAtShutdown: map[problemID]int{},
	}
	var times []int64
	for slot := range pointSlotCount {
		if body := readSlot(content, slot*pointSlotBytes, pointSlotBytes); body != nil {
			var p metricsPoint
			binary.Decode(body, binary.LittleEndian, &p) // cannot fail: the size is fixed
			h.pointsBySlot[slot] = p
			times = append(times, p.UnixSeconds)
		}
	}
	slices.Sort(times)
	for slot := range problemSlotCount {
		var p Problem
		body := readSlot(content, problemSlotOffset(slot), problemSlotBytes)
		if body == nil || json.Unmarshal(body, &p) != nil {
			continue
		}
		if p.Until.IsZero() {
			// Close the problem at the last shutdown. If this write fails, the next start closes
			// it at a later time.
			p.Until = estimateShutdownTime(times, p.Since).Add(HistoryStep).UTC()
			h.slotsOpenAtShutdown[p.id()] = slot
			_, _ = file.WriteAt(encodeProblemSlot(p), int64(problemSlotOffset(slot)))
		}
		gap := make([]Problem, slot-len(h.problemsBySlot))
		h.problemsBySlot = append(append(h.problemsBySlot, gap...), p)
	}
	return h
}

// estimateShutdownTime estimates when the previous broker process stopped, as the time of the last
// metrics point that it recorded. The argument times holds the sorted Unix times of all points, and
// since is the start of a problem that was open at shutdown. Points that are later by more than the
// 25 hours that the file holds are ignored, because they come from a clock that was set ahead.
func estimateShutdownTime(times []int64, since time.Time) time.Time {
	first, _ := slices.BinarySearch(times, since.Truncate(HistoryStep).Unix())
	if first == len(times) {
		return since
	}
	end, _ := slices.BinarySearch(times, times[first]+int64(pointSlotCount)*int64(HistoryStep.Seconds()))
	return time.Unix(max(times[end-1], since.Unix()), 0)
}

func problemSlotOffset(slot int) int { return pointSlotCount*pointSlotBytes + slot*problemSlotBytes }

func pointSlotForTime(unix int64) int {
	return int(uint64(unix) / uint64(HistoryStep.Seconds()) % uint64(pointSlotCount))
}

func appendChecksum(body []byte) []byte {
	return binary.LittleEndian.AppendUint32(body, crc32.ChecksumIEEE(body))
}

// readSlot returns the slot of the given size at the given offset in content, without its checksum.
// It returns nil if the slot is truncated or the checksum does not match.
func readSlot(content []byte, offset, size int) []byte {
	end := offset + size - 4
	if offset+size > len(content) || crc32.ChecksumIEEE(content[offset:end]) != binary.LittleEndian.Uint32(content[end:]) {
		return nil
	}
	return content[offset:end]
}

// encodeProblemSlot encodes a problem as a slot. If it is too large, fields are dropped, the least
// important first.
func encodeProblemSlot(p Problem) []byte {
	body, _ := json.Marshal(p) // cannot fail
	for _, shorten := range []func(){
		func() { p.Evidence = nil },
		func() { p.Advice, p.Impact, p.Subscriber = "", "", "" },
		func() { p.SuggestedCommand, p.Subject = "felix explain "+string(p.Code), "" },
		func() {
			p.StreamName, p.Broker = StreamName{}, ""
			p.Description = fmt.Sprintf("%.120s...", p.Description)
		},
	} {
		if len(body) > problemSlotBytes-4 {
			shorten()
			body, _ = json.Marshal(p)
		}
	}
	return appendChecksum(append(body, bytes.Repeat([]byte{' '}, problemSlotBytes)...)[:problemSlotBytes-4])
}

// RestoreStartTimes sets Since to the original start time for problems that were already open
// before a restart.
func (h *History) RestoreStartTimes(problems []Problem) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range problems {
		if slot, ok := h.findProblemSlot(&problems[i]); ok {
			problems[i].Since = h.problemsBySlot[slot].Since
		}
	}
}

// findProblemSlot returns the slot that already holds the open problem p. The caller must hold mu.
func (h *History) findProblemSlot(p *Problem) (slot int, ok bool) {
	if slot, ok := h.openProblemSlots[p.id()]; ok {
		return slot, true
	}
	slot, ok = h.slotsOpenAtShutdown[p.id()]
	if !ok {
		return 0, false
	}
	previous := &h.problemsBySlot[slot]
	return slot, previous.id() == p.id() &&
		p.Since.Sub(previous.Until) < restartMergeWindow &&
		previous.Since.Sub(p.Since) < restartMergeWindow
}

// Record stores the metrics of s if a new point is due, and the problems that have begun or ended.
// It may block on the disk. If a write fails, the data is still kept in memory.
func (h *History) Record(s *Status) error {
	writes := map[int][]byte{} // by file offset
	h.mu.Lock()
	h.sinceLastPoint.add(s)
	p := metricsPoint{UnixSeconds: s.Time.Truncate(HistoryStep).Unix()}
	if slot := pointSlotForTime(p.UnixSeconds); h.pointsBySlot[slot].UnixSeconds != p.UnixSeconds {
		for i, series := range AllSeries {
			p.Values[i] = float32(s.Metrics[series.Name])
			if strings.HasSuffix(series.Unit, "/s") {
				p.Values[i] = float32(h.sinceLastPoint.values[i] / float64(h.sinceLastPoint.count))
			}
		}
		h.sinceLastPoint = metricSums{}
		body, _ := binary.Append(nil, binary.LittleEndian, p) // cannot fail: the size is fixed
		h.pointsBySlot[slot] = p
		writes[slot*pointSlotBytes] = appendChecksum(body)
	}
	for _, slot := range h.updateProblems(s) {
		writes[problemSlotOffset(slot)] = encodeProblemSlot(h.problemsBySlot[slot])
	}
	h.mu.Unlock()
	var errs []error
	for at, content := range writes {
		_, err := h.file.WriteAt(content, int64(at))
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// updateProblems opens and closes the stored problems to match s.Problems, and returns the slots
// that changed. A stored problem's description is updated only when the problem reopens or becomes
// more urgent, and when its subscriber is disconnected. The caller must hold mu.
func (h *History) updateProblems(s *Status) (changed []int) {
	open := map[problemID]int{}
	for _, p := range applySlotQuotas(s.Problems) {
		slot, known := h.findProblemSlot(&p)
		var previous Problem
		if known {
			previous = h.problemsBySlot[slot]
			p.Since = previous.Since
		} else {
			slot = h.allocateSlot()
		}
		delete(h.slotsOpenAtShutdown, p.id())
		open[p.id()] = slot
		reopened := !previous.Until.IsZero()
		escalated := p.Severity < previous.Severity
		countChanged := p.Subject == omittedProblemsSubject && p.Description != previous.Description
		if !known || reopened || escalated || countChanged || p.isDisconnection != previous.isDisconnection {
			p.HotKeys = nil
			h.problemsBySlot[slot] = p
			changed = append(changed, slot)
		}
	}
	for id, slot := range h.openProblemSlots {
		if _, lasts := open[id]; !lasts {
			h.problemsBySlot[slot].Until = s.Time
			changed = append(changed, slot)
		}
	}
	h.openProblemSlots = open
	return changed
}

// omittedProblemsSubject is the Problem.Subject of a summary entry in the history. That entry
// counts the problems that were not stored because their code had reached a slot limit.
const omittedProblemsSubject = "*"

// A slotQuotaKey identifies a set of problems that share a limit on history slots: all problems
// with one code, or only those of one tenant or stream.
type slotQuotaKey struct {
	Code
	StreamName
}

func (p *Problem) tenantQuotaKey() slotQuotaKey {
	return slotQuotaKey{p.Code, StreamName{Tenant: p.Tenant}}
}

// applySlotQuotas applies the slot limits per code, tenant and stream. It replaces the excess
// problems of each code with a single entry that counts them.
func applySlotQuotas(problems []Problem) (kept []Problem) {
	taken := map[slotQuotaKey]int{}
	omitted := map[Code]int{}
	for _, p := range problems {
		all, tenant, stream := slotQuotaKey{Code: p.Code}, p.tenantQuotaKey(), slotQuotaKey{p.Code, p.StreamName}
		if taken[all] < maxSlotsPerCode && (tenant == all || taken[tenant] < maxSlotsPerTenant) &&
			(stream == tenant || taken[stream] < maxSlotsPerStream) {
			// The three groups may be identical. A parallel assignment counts each only once.
			taken[all], taken[tenant], taken[stream] = taken[all]+1, taken[tenant]+1, taken[stream]+1
			kept = append(kept, p)
			continue
		}
		omitted[p.Code]++
		if omitted[p.Code] == 1 {
			kept = append(kept, Problem{Code: p.Code, Severity: p.Severity, Subject: omittedProblemsSubject, Since: p.Since})
		}
	}
	for i, p := range kept {
		if p.Subject == omittedProblemsSubject {
			kept[i].Description = fmt.Sprintf("%s more of the kind %s", formatNumber(omitted[p.Code]), p.Code)
			kept[i].SuggestedCommand = "felix explain " + string(p.Code)
		}
	}
	return kept
}

// allocateSlot returns a slot for a new problem. If all slots are used, it finds the combination of
// code and tenant with the most closed problems and evicts the oldest of those, so that a frequent
// problem cannot evict rare problems. The caller must hold mu.
func (h *History) allocateSlot() (free int) {
	if len(h.problemsBySlot) < problemSlotCount {
		h.problemsBySlot = append(h.problemsBySlot, Problem{})
		return len(h.problemsBySlot) - 1
	}
	ended, oldest, most := map[slotQuotaKey]int{}, map[slotQuotaKey]int{}, 0
	for slot := range h.problemsBySlot {
		p := &h.problemsBySlot[slot]
		if p.Code == "" { // the slot was corrupt
			return slot
		} else if p.Until.IsZero() {
			continue
		}
		group := p.tenantQuotaKey()
		ended[group]++
		if ended[group] == 1 || p.Until.Before(h.problemsBySlot[oldest[group]].Until) {
			oldest[group] = slot
		}
		if ended[group] > most {
			most = ended[group]
			free = oldest[group]
		}
	}
	return free
}

// StatusAt returns the status at a past time. Its metrics are empty if the broker was not running then,
// or if the time is more than 25 hours ago.
func (h *History) StatusAt(t time.Time) *Status {
	t = t.Truncate(HistoryStep)
	span := h.QueryRange(t, t.Add(HistoryStep-1), 1)
	s := &Status{Time: t.UTC(), Historical: true, Problems: span.Problems, Metrics: Metrics{}, Brokers: []Broker{}}
	for _, line := range span.Series {
		if value := line.Values[0]; value != nil {
			s.Metrics[line.Name] = float64(*value)
		}
	}
	rankProblems(s.Problems)
	return s
}

// A HistoryRange holds the metrics and problems that were recorded during a period of time.
type HistoryRange struct {
	From     time.Time      `json:"from"`         // time of the first value
	Step     Seconds        `json:"step_seconds"` // interval between values
	Series   []SeriesValues `json:"series"`
	Problems []Problem      `json:"problems"` // open at any time in the range, newest first
}

// SeriesValues holds the values of one metric series in a HistoryRange. A nil value is a gap in the
// history. When several points are downsampled to one value, durations use the maximum and all
// other units use the mean.
type SeriesValues struct {
	Series
	Values []*float32 `json:"values"`
}

// MaxPointsPerSeries is the maximum number of values per series in a HistoryRange.
const MaxPointsPerSeries = pointSlotCount

// QueryRange returns the metrics and problems in the time range [from, to]. A range longer than 30
// days is shortened to its last 30 days. The argument points is the maximum number of values per
// series, and must be between 1 and MaxPointsPerSeries.
func (h *History) QueryRange(from, to time.Time, points int) *HistoryRange {
	from = to.Add(-min(max(to.Sub(from), 0), problemRetention)).Truncate(HistoryStep)
	steps := int(to.Sub(from)/HistoryStep) + 1
	stride := (steps + points - 1) / points
	counts := make([]float32, (steps+stride-1)/stride)
	span := &HistoryRange{From: from.UTC(), Step: SecondsOf(HistoryStep) * Seconds(stride), Problems: []Problem{}}
	for _, series := range AllSeries {
		span.Series = append(span.Series, SeriesValues{series, make([]*float32, len(counts))})
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for step := range steps {
		unix := from.Add(time.Duration(step) * HistoryStep).Unix()
		at := step / stride
		p, ok := h.pointsBySlot[pointSlotForTime(unix)]
		if !ok || p.UnixSeconds != unix {
			continue
		}
		counts[at]++
		for i, value := range p.Values {
			switch have := span.Series[i].Values[at]; {
			case have == nil:
				span.Series[i].Values[at] = new(value)
			case AllSeries[i].Unit == "seconds":
				*have = max(*have, value)
			default:
				*have += (value - *have) / counts[at]
			}
		}
	}
	for _, p := range h.problemsBySlot {
		if p.Code != "" && !p.Since.After(to) && (p.Until.IsZero() || p.Until.After(from)) {
			span.Problems = append(span.Problems, p)
		}
	}
	slices.SortFunc(span.Problems, func(a, b Problem) int {
		return cmp.Or(b.Since.Compare(a.Since), cmp.Compare(a.Code, b.Code), cmp.Compare(a.Subject, b.Subject))
	})
	return span
}

// Baseline returns the median of each series over the last 24 hours. The result is cached for up to
// a minute and must not be modified. It is empty until a minute of history exists.
func (h *History) Baseline(now time.Time) Metrics {
	const minSamples, maxSamples = 6, 300
	h.mu.Lock()
	defer h.mu.Unlock()
	age := now.Sub(h.baselineComputedAt).Abs()
	if len(h.pointsBySlot) > maxSamples && age < time.Minute || age < HistoryStep {
		return h.cachedBaseline
	}
	var sample []metricsPoint
	for slot, p := range h.pointsBySlot {
		if slot%(len(h.pointsBySlot)/maxSamples+1) == 0 && math.Abs(float64(now.Unix()-p.UnixSeconds)) < float64(day) {
			sample = append(sample, p)
		}
	}
	h.cachedBaseline, h.baselineComputedAt = Metrics{}, now
	values := make([]float32, len(sample))
	for i := 0; i < len(AllSeries) && len(sample) >= minSamples; i++ {
		for j := range sample {
			values[j] = sample[j].Values[i]
		}
		h.cachedBaseline[AllSeries[i].Name] = float64(Median(values))
	}
	return h.cachedBaseline
}

// Median sorts values in place and returns the median, or the lower median for an even count.
// values must not be empty.
func Median[N cmp.Ordered](values []N) N {
	slices.Sort(values)
	return values[(len(values)-1)/2]
}
