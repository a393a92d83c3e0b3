package probe

import (
	"time"

	"felix/wal/record"
)

// A Report describes the delays and the work of a broker since its previous report.
type Report struct {
	// CPUDelay is the longest time that a timer or a task for an event loop has waited.
	CPUDelay time.Duration
	// DiskDelay is the longest time that a replica has waited for a sync. It is 0 if no replica has written.
	DiskDelay time.Duration
	// CPUUse is the recent CPU time of the process per second.
	CPUUse time.Duration
	// NetworkBytesPerSec is the recent traffic of the process, in both directions together.
	NetworkBytesPerSec uint64
}

// Append appends the encoding of r to dst.
func (r Report) Append(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(r.CPUDelay.Microseconds()), uint64(r.DiskDelay.Microseconds()),
		uint64(r.CPUUse.Microseconds()), r.NetworkBytesPerSec)
}

// DecodeReport decodes the output of Report.Append. The caller must check f for a failure.
func DecodeReport(f *record.Decoder) Report {
	duration := func() time.Duration { return time.Duration(f.Uvarint()) * time.Microsecond }
	return Report{CPUDelay: duration(), DiskDelay: duration(), CPUUse: duration(), NetworkBytesPerSec: f.Uvarint()}
}

const (
	// cpuSmoothing is short, so that a broker that loses its CPU soon stops counting as busy.
	cpuSmoothing = 250 * time.Millisecond
	// networkSmoothing is longer, because a socket accepts megabytes at once and then sends them for seconds.
	networkSmoothing = time.Second
)

// A WorkMeter turns the counters of a process into the moving averages of a Report. The zero value is ready for use.
type WorkMeter struct {
	at, cpuTime  time.Duration
	networkBytes uint64
	cpuPerSec    float64
	bytesPerSec  float64
}

// Update records the current totals, and returns a report without delays.
func (m *WorkMeter) Update(now, cpuTime time.Duration, networkBytes uint64) Report {
	elapsed := (now - m.at).Seconds()
	smooth := func(average, increase float64, period time.Duration) float64 {
		return average + min(elapsed/period.Seconds(), 1)*(increase/elapsed-average)
	}
	if elapsed > 0 {
		m.cpuPerSec = smooth(m.cpuPerSec, float64(cpuTime-m.cpuTime), cpuSmoothing)
		m.bytesPerSec = smooth(m.bytesPerSec, float64(networkBytes-m.networkBytes), networkSmoothing)
		m.at = now
		m.cpuTime = cpuTime
		m.networkBytes = networkBytes
	}
	return Report{CPUUse: time.Duration(m.cpuPerSec), NetworkBytesPerSec: uint64(m.bytesPerSec)}
}

const (
	// Less work than this saturates no machine that is fit to be a broker.
	minBusyCPUUse      = 250 * time.Millisecond
	minBusyBytesPerSec = 1 << 20

	// busyAllowance is the delay that work can explain. It is Raft's shortest election timeout.
	busyAllowance = time.Second
	// busyDiskAllowance is shorter, because a leader writes no more than its followers. Only its reads add to the delay.
	busyDiskAllowance = 40 * time.Millisecond
)

// allowances returns the longest delay of each stage that is not late. leastBusy has the lowest rates of the other
// brokers.
func (r Report) allowances(leastBusy Report) sample {
	allowed := sample{lateAfter, lateAfter, lateAfter}
	usesCPU := r.CPUUse >= minBusyCPUUse
	// A starved broker gets less CPU time than its peers, whereas an overloaded broker gets at least as much.
	if usesCPU && r.CPUUse >= leastBusy.CPUUse*4/5 {
		allowed[stageCPU] = busyAllowance
	}
	// The leader of a hot lane has at least three times the traffic of its followers.
	hasMoreTraffic := r.NetworkBytesPerSec >= max(minBusyBytesPerSec, leastBusy.NetworkBytesPerSec*3/2)
	if hasMoreTraffic || usesCPU && r.CPUUse >= leastBusy.CPUUse*3/2 {
		allowed[stageNetwork] = busyAllowance
		allowed[stageDisk] = busyDiskAllowance + r.CPUDelay // An event loop measures the disk.
	}
	return allowed
}
