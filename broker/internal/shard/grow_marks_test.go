package shard

import (
	"slices"
	"testing"
	"time"

	"felix/core/golden"
)

func TestGrowthMarksFormat(t *testing.T) {
	g := &growthState{hasRecentSeek: true, marks: []growthMark{
		{shards: 2, phase: phaseFinal, grown: 5, final: 300}, {shards: 3, phase: phaseLate, grown: 400}, {shards: 4, grown: 500},
	}}
	value := golden.Hex(t, "testdata/growth_marks.hex", g.encode())
	s := new(Shard)
	check(t, "truncated value is rejected", s.applyGrowthMarks(value[:len(value)-1], 1) != nil, true)
	check(t, "error", s.applyGrowthMarks(value, 1), nil)
	check(t, "restored", s.growth.hasRecentSeek && slices.Equal(s.growth.marks, g.marks), true)
}

func TestRolledBackGrowthMarkRepeatsItsPhase(t *testing.T) {
	g := &growthState{isTimed: true, marks: []growthMark{{phase: phaseFinal, grown: 5, final: 9}, {grown: 9}}}
	g.rollBack(8)
	check(t, "marks", len(g.marks), 1)
	g.advance(time.Hour, time.Second, 20)
	g.advance(time.Hour+8*time.Second, time.Second, 30)
	check(t, "phase", g.marks[0].phase, phaseLate)
	g.advance(time.Hour+9*time.Second, time.Second, 40)
	check(t, "final offset", g.marks[0].final, 40)
}
