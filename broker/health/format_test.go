package health

import (
	"bytes"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"

	"felix/core/golden"
)

// fillFields sets every encoded field in v to a non-zero value, so that a new field changes the
// golden files.
func fillFields(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[time.Time]() {
			v.Set(reflect.ValueOf(baseTime))
			return
		}
		for i := range v.NumField() {
			if field := v.Type().Field(i); field.IsExported() && field.Tag.Get("json") != "-" {
				fillFields(v.Field(i))
			}
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillFields(v.Index(0))
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillFields(v.Elem())
	case reflect.Map:
		v.Set(reflect.ValueOf(Metrics{"in": 1}))
	case reflect.String:
		v.SetString("x")
	case reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	}
}

func TestReportFormat(t *testing.T) {
	var report Report
	fillFields(reflect.ValueOf(&report).Elem())
	golden.JSON(t, "testdata/report.json", report)
}

// A slotLog records each write to a history file by its offset.
type slotLog map[int64][]byte

func (l slotLog) WriteAt(b []byte, offset int64) (int, error) {
	l[offset] = bytes.Clone(b)
	return len(b), nil
}

// TestHistoryFormat pins the offsets and bytes of a point and a problem, and the order of AllSeries.
func TestHistoryFormat(t *testing.T) {
	var problem Problem
	fillFields(reflect.ValueOf(&problem).Elem())
	problem.Until = baseTime.Add(time.Minute)
	problem.HotKeys = nil // never stored
	metrics := Metrics{}
	var names []string
	for i, series := range AllSeries {
		metrics[series.Name] = float64(i + 1)
		names = append(names, series.Name)
	}
	golden.JSON(t, "testdata/history_series.json", names)

	writes := slotLog{}
	status := &Status{Time: baseTime, Metrics: metrics, Problems: []Problem{problem}}
	if err := OpenHistory(nil, writes).Record(status); err != nil {
		t.Fatal(err)
	}
	var dump []byte
	for _, offset := range slices.Sorted(maps.Keys(writes)) {
		dump = fmt.Appendf(dump, "%d %+q\n", offset, writes[offset])
	}

	file := make(memoryFile, HistoryFileBytes)
	for line := range bytes.Lines(golden.Check(t, "testdata/history_slots.txt", dump)) {
		var offset int
		var slot string
		if _, err := fmt.Sscanf(string(line), "%d %q", &offset, &slot); err != nil {
			t.Fatal(err)
		}
		copy(file[offset:], slot)
	}
	got := file.open().StatusAt(baseTime)
	if !reflect.DeepEqual(got.Metrics, metrics) {
		t.Errorf("metrics = %v, want %v", got.Metrics, metrics)
	}
	stored := file.open().QueryRange(baseTime, baseTime, 1).Problems
	if !reflect.DeepEqual(stored, []Problem{problem}) {
		t.Errorf("problems = %#v, want %#v", stored, problem)
	}
}
