package health

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A memoryFile is a fixed-size file that panics on a write past its end.
type memoryFile []byte

func (f memoryFile) WriteAt(b []byte, at int64) (int, error) {
	return copy(f[at:int(at)+len(b)], b), nil
}

func (f memoryFile) open() *History { return OpenHistory(bytes.Clone(f), f) }

func TestHistorySurvivesRestart(t *testing.T) {
	file := make(memoryFile, HistoryFileBytes)
	h, at := file.open(), func(step int) time.Time { return baseTime.Add(time.Duration(step) * HistoryStep) }
	const steps = 30 * 360
	hot := Problem{Code: ShardHot, Since: at(10), Description: strings.Repeat("<", 900), HotKeys: []HotKey{{"guest", 1}}}
	full := Problem{Code: DiskFull, Since: at(steps - 50)}
	for i := range steps {
		s := &Status{Time: at(i), Metrics: Metrics{"in": float64(i), "lag": float64(i % 2)}}
		if i >= 10 && i < 20 {
			s.Problems = []Problem{hot}
		} else if i >= steps-50 {
			s.Problems = []Problem{full}
		}
		h.Record(s)
	}
	file[pointSlotForTime(at(9000).Unix())*pointSlotBytes+9]++
	h = file.open()
	if old := h.StatusAt(at(15)); len(old.Metrics) != 0 || len(old.Problems) != 1 || bytes.Contains(file, []byte("guest")) {
		t.Errorf("30 h ago: %+v", old)
	}
	if s := h.StatusAt(at(steps - 24*360)); s.Metrics["in"] != steps-24*360 || len(s.Problems) != 0 {
		t.Errorf("24 h ago: %+v", s)
	}
	if s := h.StatusAt(at(9000)); len(s.Metrics) != 0 {
		t.Errorf("a corrupt point: %+v", s)
	}
	if lines := h.QueryRange(at(5000), at(5003), 2).Series; *lines[0].Values[1] != 5002.5 || *lines[3].Values[1] != 1 {
		t.Errorf("two points in one: %v, %v", *lines[0].Values[1], *lines[3].Values[1])
	}
	if in := h.Baseline(at(steps))["in"]; in < steps-12.5*360 || in > steps-11.5*360 {
		t.Errorf("baseline is %v", in)
	}

	again := []Problem{{Code: DiskFull, Since: at(steps + 3)}}
	h.RestoreStartTimes(again)
	h.Record(&Status{Time: at(steps + 3), Problems: again})
	if all := h.QueryRange(baseTime, at(steps+9), 1).Problems; again[0].Since != full.Since ||
		len(all) != 2 || !all[0].Until.IsZero() {
		t.Errorf("a problem that outlasts a restart: %+v", all)
	}
}

func TestHistoryLimitsOpenProblems(t *testing.T) {
	var c testEvaluator
	h := make(memoryFile, HistoryFileBytes).open()
	s := c.run(0, func(s *Status) {
		for i := range 1000 {
			s.Subscribers = append(s.Subscribers, Subscriber{DisplayName: fmt.Sprint(i), Lag: hour, MaxLag: minute})
		}
	})
	h.Record(s)
	if past := fmt.Sprint(texts(h.StatusAt(baseTime).Problems)); len(s.Problems) != 1000 || !strings.Contains(past, "980 more") {
		t.Errorf("%d problems, and in the history %s", len(s.Problems), past)
	}
	for i := range problemSlotCount { // open problems and the newest closed problems are kept
		at := baseTime.Add(time.Duration(i) * HistoryStep)
		h.Record(&Status{Time: at, Problems: []Problem{s.Problems[0], {Code: DiskFull, Subject: fmt.Sprint(i), Since: at}}})
	}
	if all := h.QueryRange(baseTime.Add(-HistoryStep), baseTime.AddDate(0, 0, 1), 1).Problems; len(all) != problemSlotCount ||
		all[0].Subject != fmt.Sprint(problemSlotCount-1) || all[len(all)-1].Code != SubscriberLag {
		t.Errorf("%d problems from %+v to %+v", len(all), all[0], all[len(all)-1])
	}
}

func texts(problems []Problem) (list []string) {
	for _, p := range problems {
		list = append(list, p.Description)
	}
	return list
}

func TestSecondsString(t *testing.T) {
	got := fmt.Sprint([]Seconds{0, 0.00034, 0.0096, 0.8, 59.9, 250, -hour, 51 * hour})
	if got != "[0 s 0.34 ms 9.6 ms 0.8 s 59 s 4 min 10 s -1 h 2 d 3 h]" {
		t.Error(got)
	}
}

func TestOneTenantLeavesSlotsToOthers(t *testing.T) {
	var problems []Problem
	for i := range 1000 {
		problems = append(problems, Problem{Code: SubscriberLag, StreamName: StreamName{"loud", "n", fmt.Sprint(i / 100)}})
	}
	kept := applySlotQuotas(append(problems, Problem{Code: SubscriberLag, StreamName: orders}))
	if len(kept) != maxSlotsPerTenant+2 || kept[len(kept)-1].StreamName != orders ||
		kept[maxSlotsPerStream].Description != "988 more of the kind subscriber-lag" {
		t.Errorf("%+v", kept)
	}
}

func TestFrequentProblemDoesNotEvictOtherCodes(t *testing.T) {
	h := make(memoryFile, HistoryFileBytes).open()
	h.Record(&Status{Time: baseTime, Problems: []Problem{{Code: DiskFull, Since: baseTime}}})
	for i := range problemSlotCount + 10 {
		at := baseTime.Add(time.Duration(i+1) * HistoryStep)
		h.Record(&Status{Time: at, Problems: []Problem{{Code: SubscriberLag, StreamName: orders, Subject: fmt.Sprint(i), Since: at}}})
	}
	if got := h.StatusAt(baseTime).Problems; len(got) != 1 {
		t.Errorf("the oldest problem was evicted: %v", got)
	}
}

func TestHistoryAfterClockWasAYearAhead(t *testing.T) {
	file := make(memoryFile, HistoryFileBytes)
	for _, start := range []time.Time{baseTime.AddDate(1, 0, 0), baseTime} {
		h, open := file.open(), []Problem{{Code: DiskFull, Since: start}}
		if h.RestoreStartTimes(open); !open[0].Since.Equal(start) {
			t.Errorf("it began at %v, and is dated %v", start, open[0].Since)
		}
		h.Record(&Status{Time: start, Problems: open})
	}
	if got := file.open().StatusAt(baseTime.Add(time.Hour)).Problems; len(got) != 0 {
		t.Errorf("an hour after the broker stopped: %v", got)
	}
}

func TestHistoryKeepsBurstsBetweenTwoPoints(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "history"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	h, start := OpenHistory(nil, file), time.Unix(1_800_000_000, 0)
	for at := time.Duration(0); at <= 2*HistoryStep; at += EvaluationInterval {
		s := &Status{Time: start.Add(at), Metrics: Metrics{"clients": at.Seconds()}}
		if at == 2*EvaluationInterval {
			s.Metrics["out"] = 1000 / EvaluationInterval.Seconds()
		}
		if err := h.Record(s); err != nil {
			t.Fatal(err)
		}
	}
	for i, wantRecords := range []float64{0, 1000, 0} {
		at := time.Duration(i) * HistoryStep
		got := h.StatusAt(start.Add(at)).Metrics
		if got["out"]*HistoryStep.Seconds() != wantRecords || got["clients"] != at.Seconds() {
			t.Errorf("point %d has %v records/s and %v clients", i, got["out"], got["clients"])
		}
	}
}
