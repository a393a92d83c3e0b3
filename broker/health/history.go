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
	"sync"
	"time"
)

// The history file consists of fixed-size slots: a ring of metric points, followed by the problems.
// Each slot ends in the CRC-32 of its body, so a torn or corrupt slot only leaves a gap. Numbers
// are little-endian.
//
//	point    int64 Unix seconds, a multiple of Step that also determines the slot, followed by
//	         a float32 for each of AllSeries
//	problem  a Problem as JSON, padded with spaces
//
// Slots are written in place and never synced. The file therefore needs no new space when the disk
// is full, and does not delay the log's syncs.
const (
	// HistoryBytes is the size of the history file.
	HistoryBytes = 4 << 20
	// Step is the interval between two points in the history.
	Step = 10 * time.Second

	pointSlots   = int(25 * time.Hour / Step) // a day, plus an hour to compare with yesterday
	pointBytes   = 8 + 4*len(AllSeries) + 4
	problemBytes = 1024
	problemSlots = (HistoryBytes - pointSlots*pointBytes) / problemBytes

	// problemRetention is the longest period that Span returns.
	problemRetention = 30 * 24 * time.Hour

	// These limit the open problems of one code that get their own slot, so that a single incident
	// cannot evict a month of history, and a single tenant or stream cannot crowd out the others.
	maxSlotsPerCode   = 20
	maxSlotsPerTenant = 12
	maxSlotsPerStream = 4

	// restartMergeWindow is how soon after a restart a previously open problem must recur to count
	// as the same problem.
	restartMergeWindow = 3 * time.Minute
)

// A point is the value of every series at one time, in the layout of its slot.
type point struct {
	Unix   int64
	Values [len(AllSeries)]float32
}

// A History stores past metrics and problems in memory and in a fixed-size file. Only one goroutine
// may call Record. The other methods are safe for concurrent use.
type History struct {
	file io.WriterAt

	mu          sync.Mutex
	points      map[int]point     // by slot
	problems    []Problem         // by slot, up to the last used slot
	open        map[problemID]int // slots of the open problems
	interrupted map[problemID]int // slots of problems that were open at the last shutdown
	baseline    Metrics
	baselineAt  time.Time
}

// OpenHistory loads a history from content, the current bytes of file, and writes later updates to
// file. content may be empty, truncated or corrupt.
func OpenHistory(content []byte, file io.WriterAt) *History {
	h := &History{
		file: file, points: map[int]point{},
		open: map[problemID]int{}, interrupted: map[problemID]int{},
	}
	var times []int64
	for slot := range pointSlots {
		var p point
		if body := readSlot(content, slot*pointBytes, pointBytes); body != nil {
			binary.Decode(body, binary.LittleEndian, &p) // cannot fail: the size is fixed
			h.points[slot] = p
			times = append(times, p.Unix)
		}
	}
	slices.Sort(times)
	for slot := range problemSlots {
		var p Problem
		body := readSlot(content, problemOffset(slot), problemBytes)
		if body == nil || json.Unmarshal(body, &p) != nil {
			continue
		}
		if p.Until.IsZero() {
			// Close the problem at the last shutdown. If this write fails, the next start closes
			// it at a later time.
			p.Until = lastSeen(times, p.Since).Add(Step).UTC()
			h.interrupted[p.id()] = slot
			_, _ = file.WriteAt(encodeProblemSlot(p), int64(problemOffset(slot)))
		}
		gap := make([]Problem, slot-len(h.problems))
		h.problems = append(append(h.problems, gap...), p)
	}
	return h
}

// lastSeen returns the time of the last point that the previous process recorded, given the sorted
// times of all points and the start of a problem that was still open. It ignores points more than a
// full ring later, which come from a clock that was once set ahead.
func lastSeen(times []int64, since time.Time) time.Time {
	first, _ := slices.BinarySearch(times, since.Truncate(Step).Unix())
	if first == len(times) {
		return since
	}
	end, _ := slices.BinarySearch(times, times[first]+int64(pointSlots)*int64(Step.Seconds()))
	return time.Unix(max(times[end-1], since.Unix()), 0)
}

func problemOffset(slot int) int { return pointSlots*pointBytes + slot*problemBytes }

func pointSlot(unix int64) int {
	return int(uint64(unix) / uint64(Step.Seconds()) % uint64(pointSlots))
}

func appendChecksum(body []byte) []byte {
	return binary.LittleEndian.AppendUint32(body, crc32.ChecksumIEEE(body))
}

// readSlot returns the body of the n-byte slot at the given offset, or nil if the slot is truncated
// or fails its checksum.
func readSlot(content []byte, at, n int) []byte {
	end := at + n - 4
	if at+n > len(content) || crc32.ChecksumIEEE(content[at:end]) != binary.LittleEndian.Uint32(content[end:]) {
		return nil
	}
	return content[at:end]
}

// encodeProblemSlot encodes a problem as a slot. If it is too large, fields are dropped, the least
// important first.
func encodeProblemSlot(p Problem) []byte {
	body, _ := json.Marshal(p) // cannot fail
	for _, shorten := range []func(){
		func() { p.Evidence = nil },
		func() { p.Advice, p.Impact, p.Subscriber = "", "", "" },
		func() { p.Command, p.Subject = "felix explain "+string(p.Code), "" },
		func() {
			p.StreamName, p.Broker = StreamName{}, ""
			p.Text = fmt.Sprintf("%.120s...", p.Text)
		},
	} {
		if len(body) > problemBytes-4 {
			shorten()
			body, _ = json.Marshal(p)
		}
	}
	return appendChecksum(append(body, bytes.Repeat([]byte{' '}, problemBytes)...)[:problemBytes-4])
}

// RestoreStartTimes sets Since to the original start time for problems that were already open
// before a restart.
func (h *History) RestoreStartTimes(problems []Problem) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range problems {
		if slot, ok := h.findProblemSlot(&problems[i]); ok {
			problems[i].Since = h.problems[slot].Since
		}
	}
}

// findProblemSlot returns the slot that already holds the open problem p. The caller must hold mu.
func (h *History) findProblemSlot(p *Problem) (slot int, ok bool) {
	if slot, ok := h.open[p.id()]; ok {
		return slot, true
	}
	slot, ok = h.interrupted[p.id()]
	if !ok {
		return 0, false
	}
	previous := &h.problems[slot]
	return slot, previous.id() == p.id() &&
		p.Since.Sub(previous.Until) < restartMergeWindow &&
		previous.Since.Sub(p.Since) < restartMergeWindow
}

// Record stores the metrics of s if a new point is due, and the problems that have begun or ended.
// It may block on the disk. If a write fails, the data is still kept in memory.
func (h *History) Record(s *Status) error {
	writes := map[int][]byte{} // by file offset
	h.mu.Lock()
	p := point{Unix: s.Time.Truncate(Step).Unix()}
	if slot := pointSlot(p.Unix); h.points[slot].Unix != p.Unix {
		for i, series := range AllSeries {
			p.Values[i] = float32(s.Metrics[series.Name])
		}
		body, _ := binary.Append(nil, binary.LittleEndian, p) // cannot fail: the size is fixed
		h.points[slot] = p
		writes[slot*pointBytes] = appendChecksum(body)
	}
	for _, slot := range h.updateProblems(s) {
		writes[problemOffset(slot)] = encodeProblemSlot(h.problems[slot])
	}
	h.mu.Unlock()
	var errs []error
	for at, content := range writes {
		_, err := h.file.WriteAt(content, int64(at))
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// updateProblems opens and closes problems to match s, and returns the slots that changed. A stored
// problem keeps the text from when it began or became urgent. The caller must hold mu.
func (h *History) updateProblems(s *Status) (changed []int) {
	open := map[problemID]int{}
	for _, p := range limitProblems(s.Problems) {
		slot, known := h.findProblemSlot(&p)
		var previous Problem
		if known {
			previous = h.problems[slot]
			p.Since = previous.Since
		} else {
			slot = h.allocateSlot()
		}
		delete(h.interrupted, p.id())
		open[p.id()] = slot
		reopened := !previous.Until.IsZero()
		escalated := p.Severity < previous.Severity
		countChanged := p.Subject == overflowSubject && p.Text != previous.Text
		if !known || reopened || escalated || countChanged {
			p.Keys = nil
			h.problems[slot] = p
			changed = append(changed, slot)
		}
	}
	for id, slot := range h.open {
		if _, lasts := open[id]; !lasts {
			h.problems[slot].Until = s.Time
			changed = append(changed, slot)
		}
	}
	h.open = open
	return changed
}

// overflowSubject is the subject of the entry that counts the problems of a code that got no slot.
const overflowSubject = "*"

// A problemGroup identifies the problems of one code, optionally restricted to a tenant or stream.
type problemGroup struct {
	Code
	StreamName
}

func (p *Problem) tenantGroup() problemGroup {
	return problemGroup{p.Code, StreamName{Tenant: p.Tenant}}
}

// limitProblems applies the slot limits per code, tenant and stream. It replaces the excess
// problems of each code with a single entry that counts them.
func limitProblems(problems []Problem) (kept []Problem) {
	taken := map[problemGroup]int{}
	omitted := map[Code]int{}
	for _, p := range problems {
		all, tenant, stream := problemGroup{Code: p.Code}, p.tenantGroup(), problemGroup{p.Code, p.StreamName}
		if taken[all] < maxSlotsPerCode && (tenant == all || taken[tenant] < maxSlotsPerTenant) &&
			(stream == tenant || taken[stream] < maxSlotsPerStream) {
			// The three groups may be identical. A parallel assignment counts each only once.
			taken[all], taken[tenant], taken[stream] = taken[all]+1, taken[tenant]+1, taken[stream]+1
			kept = append(kept, p)
			continue
		}
		omitted[p.Code]++
		if omitted[p.Code] == 1 {
			kept = append(kept, Problem{Code: p.Code, Severity: p.Severity, Subject: overflowSubject, Since: p.Since})
		}
	}
	for i, p := range kept {
		if p.Subject == overflowSubject {
			kept[i].Text = fmt.Sprintf("%s more of the kind %s", formatNumber(omitted[p.Code]), p.Code)
			kept[i].Command = "felix explain " + string(p.Code)
		}
	}
	return kept
}

// allocateSlot returns an unused slot. If there is none, it evicts the oldest closed problem of the
// code and tenant that have the most closed problems, so that a frequent problem cannot evict the
// others. The caller must hold mu.
func (h *History) allocateSlot() (free int) {
	if len(h.problems) < problemSlots {
		h.problems = append(h.problems, Problem{})
		return len(h.problems) - 1
	}
	ended, oldest, most := map[problemGroup]int{}, map[problemGroup]int{}, 0
	for slot := range h.problems {
		p := &h.problems[slot]
		if p.Code == "" { // the slot was corrupt
			return slot
		} else if p.Until.IsZero() {
			continue
		}
		group := p.tenantGroup()
		ended[group]++
		if ended[group] == 1 || p.Until.Before(h.problems[oldest[group]].Until) {
			oldest[group] = slot
		}
		if ended[group] > most {
			most = ended[group]
			free = oldest[group]
		}
	}
	return free
}

// At returns the status at a past time. Its metrics are empty if the broker was not running then,
// or if the time is more than 25 hours ago.
func (h *History) At(t time.Time) *Status {
	t = t.Truncate(Step)
	span := h.Span(t, t.Add(Step-1), 1)
	s := &Status{Time: t.UTC(), Historical: true, Problems: span.Problems, Metrics: Metrics{}, Brokers: []Broker{}}
	for _, line := range span.Series {
		if value := line.Values[0]; value != nil {
			s.Metrics[line.Name] = float64(*value)
		}
	}
	rankProblems(s.Problems)
	return s
}

// A Span is the history of a time range.
type Span struct {
	From     time.Time      `json:"from"`         // time of the first value
	Step     Seconds        `json:"step_seconds"` // interval between values
	Series   []SeriesValues `json:"series"`
	Problems []Problem      `json:"problems"` // open at any time in the range, newest first
}

// SeriesValues holds the values of a series in a Span, with nil for gaps. A value that covers
// several points is their mean, or their maximum if the unit is seconds.
type SeriesValues struct {
	Series
	Values []*float32 `json:"values"`
}

// MaxPoints is the maximum number of values per series in a Span.
const MaxPoints = pointSlots

// Span returns the history between from and to, limited to the last 30 days of that range. Each
// series is downsampled to at most points values. points must be between 1 and MaxPoints.
func (h *History) Span(from, to time.Time, points int) *Span {
	from = to.Add(-min(max(to.Sub(from), 0), problemRetention)).Truncate(Step)
	steps := int(to.Sub(from)/Step) + 1
	stride := (steps + points - 1) / points
	counts := make([]float32, (steps+stride-1)/stride)
	span := &Span{From: from.UTC(), Step: SecondsOf(Step) * Seconds(stride), Problems: []Problem{}}
	for _, series := range AllSeries {
		span.Series = append(span.Series, SeriesValues{series, make([]*float32, len(counts))})
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for step := range steps {
		unix := from.Add(time.Duration(step) * Step).Unix()
		at := step / stride
		p, ok := h.points[pointSlot(unix)]
		if !ok || p.Unix != unix {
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
	for _, p := range h.problems {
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
	age := now.Sub(h.baselineAt).Abs()
	if len(h.points) > maxSamples && age < time.Minute || age < Step {
		return h.baseline
	}
	var sample []point
	for slot, p := range h.points {
		if slot%(len(h.points)/maxSamples+1) == 0 && math.Abs(float64(now.Unix()-p.Unix)) < float64(day) {
			sample = append(sample, p)
		}
	}
	h.baseline, h.baselineAt = Metrics{}, now
	values := make([]float32, len(sample))
	for i := 0; i < len(AllSeries) && len(sample) >= minSamples; i++ {
		for j := range sample {
			values[j] = sample[j].Values[i]
		}
		h.baseline[AllSeries[i].Name] = float64(Median(values))
	}
	return h.baseline
}

// Median sorts values in place and returns the median, or the lower median for an even count.
// values must not be empty.
func Median[N cmp.Ordered](values []N) N {
	slices.Sort(values)
	return values[(len(values)-1)/2]
}
