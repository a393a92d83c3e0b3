package clocks

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/wal/record"
)

const (
	// MaxOffset is the largest difference at which two wall clocks count as agreeing.
	MaxOffset = 10 * time.Second
	// MaxSkew is the largest difference between two clocks that each agree with a majority of the cluster.
	MaxSkew = 2 * MaxOffset

	// maxProcesses limits a Table. At the limit, it forgets the process that has been silent for the longest time.
	maxProcesses = 1024
	// wallClockMemory is how long the wall clock of a silent process counts for SlowestWallMicros.
	wallClockMemory = 10 * time.Minute
)

// A Reading holds the times of both clocks of a process at one moment.
type Reading struct {
	ProcessID    uint64 // identifies the monotonic clock; 0 if unknown
	UptimeMicros int64  // the monotonic clock
	WallMicros   int64  // Unix time; 0 if unknown
}

// Append appends the fields of r to dst as unsigned varints. Brokers store and exchange this encoding.
func (r Reading) Append(dst []byte) []byte {
	return record.AppendUvarints(dst, r.ProcessID, uint64(r.UptimeMicros), uint64(r.WallMicros))
}

// Decode reads the encoding of Reading.Append from d.
func Decode(d *record.Decoder) Reading {
	return Reading{ProcessID: d.Uvarint(), UptimeMicros: int64(d.Uvarint()), WallMicros: int64(d.Uvarint())}
}

// A Table relates the clocks of other processes to the monotonic clock of this process.
type Table struct {
	processID uint64
	uptime    func() time.Duration
	// slowestWallBase is the slowest wall clock of the other processes minus the local uptime, in
	// microseconds, or math.MaxInt64.
	slowestWallBase atomic.Int64
	correctionNanos atomic.Int64 // see SetCorrection

	mu           sync.Mutex
	observations []observation // one per process, in the order of arrival
}

// An observation is the latest reading of another process.
type observation struct {
	Reading
	arrivalMicros int64 // local uptime
}

// NewTable returns an empty table. processID must be random, and uptime must be the clock of the event loops.
func NewTable(processID uint64, uptime func() time.Duration) *Table {
	t := &Table{processID: processID, uptime: uptime}
	t.slowestWallBase.Store(math.MaxInt64)
	return t
}

// ProcessID returns the ID of the local monotonic clock.
func (t *Table) ProcessID() uint64 { return t.processID }

// Read returns the current reading of this process, whose wall clock shows the given time.
func (t *Table) Read(wall time.Time) Reading {
	return Reading{t.processID, t.uptime().Microseconds(), wall.UnixMicro()}
}

// Observe records a reading that has just arrived from another process.
func (t *Table) Observe(r Reading) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.observations = slices.DeleteFunc(t.observations, func(o observation) bool { return o.ProcessID == r.ProcessID })
	if len(t.observations) == maxProcesses {
		t.observations = slices.Delete(t.observations, 0, 1)
	}
	t.observations = append(t.observations, observation{r, t.uptime().Microseconds()})
}

// MinAgeMicros returns a lower bound on the time between the reading r and the local uptime now. It uses only
// monotonic clocks. ok is false if the process of r is unknown.
func (t *Table) MinAgeMicros(r Reading, now time.Duration) (age int64, ok bool) {
	switch r.ProcessID {
	case 0:
		return 0, false
	case t.processID:
		return now.Microseconds() - r.UptimeMicros, true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range slices.Backward(t.observations) {
		if o.ProcessID == r.ProcessID {
			remoteNow := o.UptimeMicros + now.Microseconds() - o.arrivalMicros
			return max(remoteNow-r.UptimeMicros, 0), true
		}
	}
	return 0, false
}

// UpdateSlowest selects the clock for SlowestWallMicros, and must be called periodically. It ignores clocks that
// are more than MaxSkew behind the local wall clock, so that one broken clock cannot stop the whole cluster.
func (t *Table) UpdateSlowest(wall time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.uptime().Microseconds()
	slowest := int64(math.MaxInt64)
	for _, o := range t.observations {
		base := o.WallMicros - o.arrivalMicros
		isRecent := now-o.arrivalMicros < wallClockMemory.Microseconds()
		if isRecent && base+now >= wall.Add(-MaxSkew).UnixMicro() {
			slowest = min(slowest, base)
		}
	}
	t.slowestWallBase.Store(slowest)
}

// SlowestWallMicros returns the Unix time of the slowest wall clock in the cluster. wallMicros and now are
// the local wall clock and uptime.
func (t *Table) SlowestWallMicros(wallMicros int64, now time.Duration) int64 {
	return min(wallMicros-now.Microseconds(), t.slowestWallBase.Load()) + now.Microseconds()
}

// SetCorrection sets the time by which the majority's wall clocks are ahead of the local wall clock. It must be 0
// unless the local clock is known to be wrong.
func (t *Table) SetCorrection(d time.Duration) { t.correctionNanos.Store(int64(d)) }

// ClusterTime converts a time on the local wall clock to the time of the cluster's majority. The result jumps
// when the correction changes, so it must not be used to measure rates.
func (t *Table) ClusterTime(wall time.Time) time.Time {
	return wall.Add(time.Duration(t.correctionNanos.Load()))
}
