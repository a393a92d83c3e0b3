package broker

import (
	"bytes"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	"felix/broker/inner/flx"
	"felix/core"
	"felix/wal"
)

// lockedBuffer takes the lines of a logger from any goroutine.
type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func (b *lockedBuffer) logger() *slog.Logger { return slog.New(slog.NewTextHandler(b, nil)) }

func TestWatchdog(t *testing.T) {
	moving := func() snapshot {
		return snapshot{
			loops:  []core.LoopStats{{ID: 0, Passes: 1, Tasks: 1}, {ID: 1, Passes: 1, Tasks: 1}},
			queues: []flx.QueueStats{{Core: 0, Waiting: 3, Freed: 1}, {Core: 1}},
			lanes:  []LaneStats{{ID: 4}, {ID: 5, Stats: wal.Stats{PendingBytes: 10, Batches: 1}}},
		}
	}
	later := moving() // all that has work has moved
	later.queues[0].Freed, later.lanes[1].Batches = 2, 2
	for _, tt := range []struct {
		name, text, end string
		serious         bool
		stuck           func(s *snapshot)
		stalls          func(w *watchdog) uint64
	}{
		{"core", "core 1 is stalled", "core 1 has recovered", true,
			func(s *snapshot) { s.loops[1].Inbox, s.loops[1].Busy = 5, true }, func(w *watchdog) uint64 { return w.loopStalls.Load() }},
		{"queue", "3 publishes wait on core 0 and none of the 7 in work", "queue 0 has recovered", false,
			func(s *snapshot) { s.queues[0].Freed, s.queues[0].InUse = 2, 7 }, func(w *watchdog) uint64 { return w.queueStalls.Load() }},
		{"lane", "lane 5 has records to write and its disk does not answer", "lane 5 has recovered", true,
			func(s *snapshot) { s.lanes[1].Batches = 2 }, func(w *watchdog) uint64 { return w.laneStalls.Load() }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			log := &lockedBuffer{}
			w := &watchdog{logger: log.logger(), stalled: map[string]stall{}}
			listed := func(want int) {
				t.Helper()
				list := w.stalls()
				if len(list) != want ||
					want > 0 && (!strings.HasPrefix(list[0].text, tt.text) || tt.serious != (w.reasons() != nil)) {
					t.Errorf("listed %v, want %d", list, want)
				}
			}
			w.compare(moving(), later)
			listed(0)
			stuck, before := later, later
			stuck.loops, stuck.queues, stuck.lanes = slices.Clone(later.loops), slices.Clone(later.queues), slices.Clone(later.lanes)
			// What is not under test moves on.
			stuck.queues[0].Freed, stuck.lanes[1].Batches = 3, 3
			tt.stuck(&stuck)
			if tt.name == "core" {
				before = stuck
				before.queues, before.lanes = later.queues, later.lanes
			}
			w.compare(before, stuck)
			listed(1)
			w.compare(before, stuck)
			listed(1)
			w.compare(moving(), later)
			listed(0)
			if n := tt.stalls(w); n != 1 {
				t.Errorf("%d stalls counted", n)
			}
			if text := log.String(); strings.Count(text, tt.text) != 1 || strings.Count(text, tt.end) != 1 {
				t.Errorf("log: %s", text)
			}
		})
	}
}

// The log and OnStall may wait for the disk that hangs, and the lane's copy may leave before that ends.
func TestWatchdogOutlastsADiskThatHangs(t *testing.T) {
	w, told := &watchdog{logger: slog.New(slog.DiscardHandler), stalled: map[string]stall{}}, false
	w.onStall = func() {
		if told = w.mu.TryLock(); told {
			w.mu.Unlock()
		}
	}
	hung := snapshot{lanes: []LaneStats{{ID: 5, Stats: wal.Stats{PendingBytes: 10}}}}
	if w.compare(hung, hung); !told || w.reasons() == nil {
		t.Error("the stall is not told, or with the lock that /live takes")
	}
	if w.compare(hung, snapshot{}); w.reasons() != nil {
		t.Errorf("without the lane: %s", w.reasons())
	}
}

// TestWatchdogSnapshots has the real parts in the order that compare relies on.
func TestWatchdogSnapshots(t *testing.T) {
	b := mustStart(t, Config{Cores: 2})
	first, second := b.snapshot(), b.snapshot()
	if len(first.loops) != 2 || len(first.queues) != 2 || len(first.lanes) != len(b.store.lanes) {
		t.Fatalf("%+v", first)
	}
	for i := range first.loops {
		if first.loops[i].ID != second.loops[i].ID || first.queues[i].Core != second.queues[i].Core {
			t.Errorf("%+v, then %+v", first, second)
		}
	}
	w := &watchdog{logger: b.log, stalled: map[string]stall{}}
	first.loops, second.loops = nil, nil // which are busy starting, as far as two snapshots at once can say
	w.compare(first, second)
	if list := w.stalls(); len(list) != 0 {
		t.Errorf("an idle broker: %v", list)
	}
}

// faultTexts is what the parts of a broker know to be wrong now.
func faultTexts(b *Broker) (texts []string) {
	for _, f := range b.faults() {
		texts = append(texts, f.Text)
	}
	return texts
}
