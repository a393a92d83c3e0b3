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

// The history file is two rings of slots. Each slot ends in its CRC-32, so a torn or rotten one is only a gap:
//
//	point    u64 seconds since 1970, a multiple of Step, which also decides its slot; a float32 for each of AllSeries
//	problem  JSON, filled up with spaces
//
// Slots are written in place and never synced: the file needs no room when the disk is full, and delays no record.
const (
	// HistoryBytes is the size of the file.
	HistoryBytes = 4 << 20
	// Step is the time between two points.
	Step = 10 * time.Second

	pointSlots   = int(25 * time.Hour / Step) // a day, and the hour before it to compare with
	pointBytes   = 8 + 4*len(AllSeries) + 4
	problemBytes = 1024
	problemSlots = (HistoryBytes - pointSlots*pointBytes) / problemBytes

	problemRetention = 30 * 24 * time.Hour
	// maxSlotsPerCode bounds the open problems of one code that get a slot, so that one bad night does not push out a month.
	// Nor does one tenant or one stream take all of them.
	maxSlotsPerCode, maxSlotsPerTenant, maxSlotsPerStream = 20, 12, 4
	// restartMergeWindow is how soon after a restart a problem that was open has to be back, to count as the same.
	restartMergeWindow = 3 * time.Minute
)

type point struct {
	Unix   int64
	Values [len(AllSeries)]float32
}

// A History is the figures and problems of the past. One goroutine calls Record; any may read.
type History struct {
	file io.WriterAt

	mu          sync.Mutex
	points      map[int]point     // by slot
	problems    []Problem         // by slot, as far as they are used
	open        map[problemID]int // slots of the problems that last
	interrupted map[problemID]int // and of those that did when the last process ended
	baseline    Metrics
	baselineAt  time.Time
}

// OpenHistory returns the history of a file with that content, which may be empty, short or damaged.
func OpenHistory(content []byte, file io.WriterAt) *History {
	h := &History{
		file: file, points: map[int]point{},
		open: map[problemID]int{}, interrupted: map[problemID]int{},
	}
	var times []int64
	for slot := range pointSlots {
		var p point
		if body := readSlot(content, slot*pointBytes, pointBytes); body != nil {
			binary.Decode(body, binary.LittleEndian, &p) // it has the size
			h.points[slot], times = p, append(times, p.Unix)
		}
	}
	slices.Sort(times)
	for slot := range problemSlots {
		var p Problem
		if body := readSlot(content, problemOffset(slot), problemBytes); body == nil || json.Unmarshal(body, &p) != nil {
			continue
		}
		if p.Until.IsZero() {
			p.Until, h.interrupted[p.id()] = lastSeen(times, p.Since).Add(Step).UTC(), slot
			_, _ = file.WriteAt(encodeProblemSlot(p), int64(problemOffset(slot))) // else the next start ends it later
		}
		h.problems = append(append(h.problems, make([]Problem, slot-len(h.problems))...), p)
	}
	return h
}

// lastSeen returns the last point of a process in which a problem was open. Its points lie within one turn of the ring;
// later ones are from a clock that was once ahead.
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

// readSlot returns the body of a slot, nil unless it is whole.
func readSlot(content []byte, at, n int) []byte {
	end := at + n - 4
	if at+n > len(content) || crc32.ChecksumIEEE(content[at:end]) != binary.LittleEndian.Uint32(content[end:]) {
		return nil
	}
	return content[at:end]
}

// encodeProblemSlot returns the slot of a problem. What does not fit is left out, the least important first.
func encodeProblemSlot(p Problem) []byte {
	body, _ := json.Marshal(p) // strings and times
	for _, shorten := range []func(){
		func() { p.Evidence = nil },
		func() { p.Advice, p.Impact, p.Subscriber = "", "", "" },
		func() { p.Command, p.Subject = "felix explain "+string(p.Code), "" },
		func() { p.StreamName, p.Broker, p.Text = StreamName{}, "", fmt.Sprintf("%.120s...", p.Text) },
	} {
		if len(body) > problemBytes-4 {
			shorten()
			body, _ = json.Marshal(p)
		}
	}
	return appendChecksum(append(body, bytes.Repeat([]byte{' '}, problemBytes)...)[:problemBytes-4])
}

// RestoreStartTimes gives the problems that were open before a restart the time at which they began.
func (h *History) RestoreStartTimes(problems []Problem) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range problems {
		if slot, ok := h.findProblemSlot(&problems[i]); ok {
			problems[i].Since = h.problems[slot].Since
		}
	}
}

// findProblemSlot returns the slot that an open problem has already. The mutex is held.
func (h *History) findProblemSlot(p *Problem) (slot int, ok bool) {
	if slot, ok = h.open[p.id()]; ok {
		return slot, true
	}
	if slot, ok = h.interrupted[p.id()]; !ok {
		return 0, false
	}
	previous := &h.problems[slot]
	return slot, previous.id() == p.id() && p.Since.Sub(previous.Until) < restartMergeWindow && previous.Since.Sub(p.Since) < restartMergeWindow
}

// Record keeps the figures of a status if a point is due, and the problems that have begun or ended. It may wait for
// the disk. After an error they are in memory all the same.
func (h *History) Record(s *Status) error {
	writes := map[int][]byte{} // by place in the file
	h.mu.Lock()
	p := point{Unix: s.Time.Truncate(Step).Unix()}
	if slot := pointSlot(p.Unix); h.points[slot].Unix != p.Unix {
		for i, series := range AllSeries {
			p.Values[i] = float32(s.Metrics[series.Name])
		}
		body, _ := binary.Append(nil, binary.LittleEndian, p) // it has a fixed size
		h.points[slot], writes[slot*pointBytes] = p, appendChecksum(body)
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

// updateProblems brings the problems up to date, and returns the slots that have changed. A problem keeps the words with which
// it began or became urgent. The mutex is held.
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
		if !known || !previous.Until.IsZero() || p.Severity < previous.Severity || p.Subject == overflowSubject && p.Text != previous.Text {
			p.Keys = nil
			h.problems[slot], changed = p, append(changed, slot)
		}
	}
	for id, slot := range h.open {
		if _, lasts := open[id]; !lasts {
			h.problems[slot].Until, changed = s.Time, append(changed, slot)
		}
	}
	h.open = open
	return changed
}

// overflowSubject is the subject of a problem that stands for those without a slot.
const overflowSubject = "*"

// A problemGroup is the problems of a code: all, those of a tenant, or those of a stream.
type problemGroup struct {
	Code
	StreamName
}

func (p *Problem) tenantGroup() problemGroup {
	return problemGroup{p.Code, StreamName{Tenant: p.Tenant}}
}

func limitProblems(problems []Problem) (kept []Problem) {
	taken, left := map[problemGroup]int{}, map[Code]int{}
	for _, p := range problems {
		all, tenant, stream := problemGroup{Code: p.Code}, p.tenantGroup(), problemGroup{p.Code, p.StreamName}
		if taken[all] < maxSlotsPerCode && (tenant == all || taken[tenant] < maxSlotsPerTenant) &&
			(stream == tenant || taken[stream] < maxSlotsPerStream) {
			taken[all], taken[tenant], taken[stream] = taken[all]+1, taken[tenant]+1, taken[stream]+1
			kept = append(kept, p)
		} else if left[p.Code]++; left[p.Code] == 1 {
			kept = append(kept, Problem{Code: p.Code, Severity: p.Severity, Subject: overflowSubject, Since: p.Since})
		}
	}
	for i, p := range kept {
		if p.Subject == overflowSubject {
			kept[i].Text = fmt.Sprintf("%s more of the kind %s", formatNumber(left[p.Code]), p.Code)
			kept[i].Command = "felix explain " + string(p.Code)
		}
	}
	return kept
}

// allocateSlot returns one that is unused. Else the code and tenant with the most problems that have ended give up their
// oldest, so that nobody can push out those of others. The mutex is held.
func (h *History) allocateSlot() (free int) {
	if len(h.problems) < problemSlots {
		h.problems = append(h.problems, Problem{})
		return len(h.problems) - 1
	}
	ended, oldest, most := map[problemGroup]int{}, map[problemGroup]int{}, 0
	for slot := range h.problems {
		p := &h.problems[slot]
		if p.Code == "" { // damaged
			return slot
		} else if p.Until.IsZero() {
			continue
		}
		of := p.tenantGroup()
		if ended[of]++; ended[of] == 1 || p.Until.Before(h.problems[oldest[of]].Until) {
			oldest[of] = slot
		}
		if ended[of] > most {
			most, free = ended[of], oldest[of]
		}
	}
	return free
}

// At returns the status of a moment. Its figures are empty where the broker did not run, and after 25 h.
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

// A Span is a stretch of the history.
type Span struct {
	From     time.Time      `json:"from"`         // of the first value
	Step     Seconds        `json:"step_seconds"` // between two values
	Series   []SeriesValues `json:"series"`
	Problems []Problem      `json:"problems"` // that were open at some time in it, the newest first
}

// A SeriesValues is the values of a series; null where there is none. Where one stands for several points it is their mean, and
// of times the worst.
type SeriesValues struct {
	Series
	Values []*float32 `json:"values"`
}

// MaxPoints bounds the values of a Line.
const MaxPoints = pointSlots

// Span returns the history between two times, of 30 days at most, in 1 to MaxPoints values or fewer.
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
		unix, at := from.Add(time.Duration(step)*Step).Unix(), step/stride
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

// Baseline returns the medians of the last 24 h, as of at most a minute ago; none in the first minute. The caller does
// not change them.
func (h *History) Baseline(now time.Time) Metrics {
	const least, enough = 6, 300 // points, evenly spread
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.points) > enough && now.Sub(h.baselineAt).Abs() < time.Minute || now.Sub(h.baselineAt).Abs() < Step {
		return h.baseline
	}
	var sample []point
	for slot, p := range h.points {
		if slot%(len(h.points)/enough+1) == 0 && math.Abs(float64(now.Unix()-p.Unix)) < float64(day) {
			sample = append(sample, p)
		}
	}
	h.baseline, h.baselineAt = Metrics{}, now
	values := make([]float32, len(sample))
	for i := 0; i < len(AllSeries) && len(sample) >= least; i++ {
		for j := range sample {
			values[j] = sample[j].Values[i]
		}
		h.baseline[AllSeries[i].Name] = float64(Median(values))
	}
	return h.baseline
}

// Median sorts values, of which there is one at least, and returns the middle one; of two the lower.
func Median[N cmp.Ordered](values []N) N {
	slices.Sort(values)
	return values[(len(values)-1)/2]
}
