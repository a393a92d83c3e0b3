package sim

import (
	"fmt"
	"sync/atomic"
	"time"

	"felix/core"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/peer"
)

// This file simulates nodes and links that are slow but alive.

// WithoutProbes makes all machines except the first ignore slow peers. No node can then be
// degraded, so a scenario may change the distances between the machines without losing its leaders.
func WithoutProbes(w *World) { w.lacksProbes = true }

// workCounters returns the value of cluster.Config.Work. Simulated work takes no CPU time.
func (p *Process) workCounters() func() (time.Duration, uint64) {
	if p.World.lacksProbes && p.Machine != p.World.Machines[0] {
		return nil
	}
	return func() (time.Duration, uint64) { return 0, p.Machine.networkBytes.Load() }
}

// cpuPeriod is the period of a CPU quota, as in Linux.
const cpuPeriod = 100 * time.Millisecond

// awaitCPU blocks while the process has used up its CPU quota. Each waiter resumes at a time of its own, because
// synctest fires simultaneous timers in random order.
func (p *Process) awaitCPU(waiter any) {
	quota := time.Duration(p.Machine.cpuQuota.Load())
	if phase := time.Since(p.World.StartedAt) % cpuPeriod; quota > 0 && phase >= quota && p.Ctx.Err() == nil {
		Sleep(cpuPeriod - phase + p.World.Jitter(fmt.Sprint(waiter), quota/10))
	}
}

// A cpuThrottle applies the CPU quota to an event loop.
type cpuThrottle struct{ *Process }

func (c cpuThrottle) Poll(l *core.Loop) int {
	c.awaitCPU(l.ID())
	return 0
}

// retransmissionDelay returns the time that TCP needs to get a frame through to a machine that loses packets.
func (w *World) retransmissionDelay(to *Machine, way string) (delay time.Duration) {
	percent := time.Duration(to.lossPercent.Load())
	for percent > 0 && delay < time.Second && w.Jitter(fmt.Sprint("loss", way, delay), 100) < percent {
		delay = 2*delay + 55*time.Millisecond
	}
	return delay
}

func (w *World) Starve(m *Machine) func() {
	w.Logf("%s gets 3 %% of a CPU", m.Name)
	m.cpuQuota.Store(int64(cpuPeriod * 3 / 100))
	return func() { m.cpuQuota.Store(0) }
}

func (w *World) LosePackets(m *Machine) func() {
	w.Logf("%s loses 25 %% of its incoming packets", m.Name)
	m.lossPercent.Store(25)
	return func() { m.lossPercent.Store(0) }
}

const (
	Megabit = 125_000 // in bytes
	// turnBytes is the amount of data after which a connection lets the other connections of a port send.
	turnBytes = 16 << 10
)

// A networkPort is the full-duplex link of a machine.
type networkPort struct {
	BytesPerSec    atomic.Int64 // in each direction; 0 means no limit
	DropsLarge     atomic.Bool  // outgoing connections stall at their first large frame, as with a wrong MTU
	sent, Received portDirection
}

type portDirection struct {
	Bytes  atomic.Int64
	freeAt time.Time // guarded by World.Mu
}

// reserve queues data, and returns the time until it has passed.
func (d *portDirection) reserve(bytes int, bytesPerSec int64) time.Duration {
	d.Bytes.Add(int64(bytes))
	if bytesPerSec == 0 {
		return 0
	}
	wait := max(time.Until(d.freeAt), 0) + pace.Cost(int64(bytes), bytesPerSec)
	d.freeAt = time.Now().Add(wait)
	return wait
}

// A transfer moves the frames of one connection through two ports, and reports slow progress as peer.Mesh does.
type transfer struct {
	from, to *Process
	channel  int
	isBroken *atomic.Bool

	turnAt        time.Time // of the latest turn
	turnLeftBytes int
	periodStart   time.Time
	waited        time.Duration
}

// carry blocks until a frame has arrived or is lost.
func (t *transfer) carry(frameBytes int, readyAt time.Time) {
	w, out, in := t.from.World, &t.from.Machine.Port, &t.to.Machine.Port
	for frameBytes > turnBytes && out.DropsLarge.Load() && t.from.Ctx.Err() == nil {
		Sleep(time.Second)
	}
	for done := 0; done < frameBytes && !t.isBroken.Load(); done += turnBytes {
		bytes := min(frameBytes-done, turnBytes)
		w.mu.Lock()
		if t.from.Ctx.Err() != nil || t.to.Ctx.Err() != nil ||
			w.Partitioned[[2]*Machine{t.from.Machine, t.to.Machine}] {
			w.mu.Unlock()
			return
		}
		wait := max(out.sent.reserve(bytes, out.BytesPerSec.Load()), in.Received.reserve(bytes, in.BytesPerSec.Load()))
		w.mu.Unlock()
		t.from.Machine.networkBytes.Add(uint64(bytes))
		t.to.Machine.networkBytes.Add(uint64(bytes))
		if bytes <= t.turnLeftBytes && !readyAt.After(t.turnAt) { // The frames that have waited for a turn share it.
			t.turnLeftBytes -= bytes
			continue
		}
		t.turnAt, t.turnLeftBytes = time.Now().Add(wait), turnBytes-bytes
		if wait > 0 && done > 0 {
			t.waitWithinFrame(wait)
		} else if wait > 0 {
			Sleep(wait)
		}
	}
}

func (t *transfer) waitWithinFrame(wait time.Duration) {
	if time.Since(t.periodStart) > 2*peer.TransferWindow {
		t.periodStart, t.waited = time.Now(), 0
	}
	Sleep(wait)
	t.waited += wait
	if period := time.Since(t.periodStart); period >= peer.TransferWindow {
		if t.waited >= period/2 {
			t.to.Node.OnSlowTransfer(t.from.Node.Self, t.channel)
		}
		t.periodStart, t.waited = time.Now(), 0
	}
}

// LimitLink is a random fault. The simulated clients send few large frames, so the fault also reports the slow
// transfers of other traffic. The machine's Raft messages then change between its connections.
func (w *World) LimitLink(m *Machine) func() {
	m.Port.BytesPerSec.Store(Megabit / 4 << w.Rand.IntN(8))
	w.Logf("the link of %s carries %d bytes/s", m.Name, m.Port.BytesPerSec.Load())
	if p := w.RandomProcess(w.Rand); p != nil && p.Machine != m {
		p.Node.OnSlowTransfer(m.ID, replicate.ChannelConsensus)
	}
	return func() { m.Port.BytesPerSec.Store(0) }
}

func WithLargeDisks(w *World) { w.extraDiskBytes = 1 << 30 }
