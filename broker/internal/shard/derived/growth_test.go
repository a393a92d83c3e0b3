package derived

import (
	"slices"
	"testing"
	"time"

	"felix/core/golden"
)

func check[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

func TestGrowthMarksFormat(t *testing.T) {
	g := &growthState{hasRecentSeek: true, marks: []GrowthMark{
		{shards: 2, Phase: PhaseFinal, Grown: 5, Final: 300}, {shards: 3, Phase: PhaseLate, Grown: 400}, {shards: 4, Grown: 500},
	}}
	value := golden.Hex(t, "testdata/growth_marks.hex", g.encode())
	d := new(GrowthMarks)
	check(t, "truncated value is rejected", d.decode(value[:len(value)-1], 1) != nil, true)
	check(t, "error", d.decode(value, 1), nil)
	check(t, "restored", d.state.hasRecentSeek && slices.Equal(d.state.marks, g.marks), true)
}

func TestRolledBackGrowthMarkRepeatsItsPhase(t *testing.T) {
	g := &growthState{isTimed: true, marks: []GrowthMark{{Phase: PhaseFinal, Grown: 5, Final: 9}, {Grown: 9}}}
	d := &GrowthMarks{state: g}
	d.RollBack(8)
	d.Resume()
	check(t, "marks", len(g.marks), 1)
	g.advance(time.Hour, time.Second, 20)
	g.advance(time.Hour+8*time.Second, time.Second, 30)
	check(t, "phase", g.marks[0].Phase, PhaseLate)
	g.advance(time.Hour+9*time.Second, time.Second, 40)
	check(t, "final offset", g.marks[0].Final, 40)
}
