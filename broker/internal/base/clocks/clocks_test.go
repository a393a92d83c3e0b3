package clocks

import (
	"testing"
	"time"
)

func TestAgeUsesOnlyKnownMonotonicClocks(t *testing.T) {
	table := NewTable(1, func() time.Duration { return time.Second })
	for id := range uint64(maxProcesses + 1) {
		table.Observe(Reading{ProcessID: 2 + id, UptimeMicros: 50e6})
	}
	for _, test := range []struct {
		name    string
		reading Reading
		age     int64
		ok      bool
	}{
		{"no process", Reading{}, 0, false},
		{"this process", Reading{1, 1e6, 9e15}, 2e6, true},
		{"forgotten process", Reading{2, 40e6, 0}, 0, false},
		{"before the heartbeat", Reading{3, 40e6, 9e15}, 12e6, true},
		{"after the heartbeat", Reading{3, 51e6, 0}, 1e6, true},
		{"after a late heartbeat", Reading{3, 60e6, 0}, 0, true},
	} {
		if age, ok := table.MinAgeMicros(test.reading, 3*time.Second); age != test.age || ok != test.ok {
			t.Errorf("%s: got %d, %v, want %d, %v", test.name, age, ok, test.age, test.ok)
		}
	}
}

func TestSlowestWallClockIgnoresBrokenAndSilentPeers(t *testing.T) {
	for _, test := range []struct{ offset, silence, want time.Duration }{
		{time.Second, 0, 0},
		{-time.Second, time.Minute, -time.Second},
		{-time.Second, wallClockMemory, 0},
		{-time.Hour, 0, 0},
	} {
		wall, uptime := time.Unix(1e9, 0), time.Hour
		table := NewTable(1, func() time.Duration { return uptime })
		table.Observe(Reading{ProcessID: 2, WallMicros: wall.Add(test.offset).UnixMicro()})
		uptime += test.silence
		wall = wall.Add(test.silence)
		table.UpdateSlowest(wall)
		if got := time.UnixMicro(table.SlowestWallMicros(wall.UnixMicro(), uptime)).Sub(wall); got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}
