package sim

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/replicate"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A DiskGroup is the position of a commit group in a segment, parsed as wal/doc.go describes it.
type DiskGroup struct {
	File             string
	Pos, HeaderBytes int64
	BodyBytes        int64
	sequence         uint64
}

// GroupsOf returns the groups of a lane on a machine's disk, oldest first.
func GroupsOf(m *Machine, lane uint64) (groups []DiskGroup) {
	le := binary.LittleEndian
	for _, name := range m.Disk.FileNames() {
		if !strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") || !strings.HasSuffix(name, ".seg") {
			continue
		}
		data := m.Disk.ReadFile(name)
		for pos := 8192; pos < len(data); pos += 4096 {
			h := data[pos:]
			if string(h[:4]) != "FXG1" || !bytes.Equal(h[16:32], data[24:40]) { // epoch and salt
				continue
			}
			groups = append(groups, DiskGroup{
				File: name, Pos: int64(pos), sequence: le.Uint64(h[32:]), BodyBytes: int64(le.Uint32(h[56:])),
				HeaderBytes: 112 + 32*int64(le.Uint16(h[60:])) + 16*int64(le.Uint16(h[62:])),
			})
		}
	}
	slices.SortFunc(groups, func(a, b DiskGroup) int { return cmp.Compare(a.sequence, b.sequence) })
	return groups
}

// A TailFault corrupts the last groups of a lane on a stopped machine.
type TailFault func(m *Machine, lane uint64)

// FlipLastByte flips a bit at the end of the last group: in its body, or in its header if it has none.
func FlipLastByte(m *Machine, lane uint64) {
	groups := GroupsOf(m, lane)
	g := groups[len(groups)-1]
	m.Disk.FlipBit(g.File, g.Pos+g.HeaderBytes+g.BodyBytes-1, 3)
}

func FlipLastHeader(m *Machine, lane uint64) {
	groups := GroupsOf(m, lane)
	g := groups[len(groups)-1]
	m.Disk.FlipBit(g.File, g.Pos+33, 3)
}

// ZeroLast zeroes the last n groups, but never the first group of the log.
func ZeroLast(n int) TailFault {
	return func(m *Machine, lane uint64) {
		groups := GroupsOf(m, lane)
		for _, g := range groups[max(1, len(groups)-n):] {
			data := m.Disk.ReadFile(g.File)
			clear(data[g.Pos:])
			m.Disk.WriteFile(g.File, data)
		}
	}
}

// writeBack makes the current content of a file durable, as the kernel's writeback does.
func writeBack(m *Machine, name string) {
	m.Disk.WriteFile(name, m.Disk.ReadFile(name))
}

// isRecovering reports whether the process is still opening its logs.
func (p *Process) isRecovering() bool {
	select {
	case <-p.Started:
		return false
	default:
		return true
	}
}

// KillTogether kills machines at one instant, so that none of them reacts to the end of another.
func (w *World) KillTogether(machines ...*Machine) {
	disks := make([]*faultfs.Disk, len(machines))
	for i, m := range machines {
		disks[i] = m.Disk.CrashProcess()
	}
	for i, m := range machines {
		w.Logf("%s is killed", m.Name)
		w.Stop(m, true)
		m.Disk = disks[i]
	}
}

// CorruptTail is a fault of the simulation. It crashes a machine and usually a second one, often
// while a third lags, and corrupts the tail of one lane on the first.
func (w *World) CorruptTail(_ *History, victim *Machine) {
	lane := victim.Process.Shard([]string{"long", "short", "cache"}[w.Rand.IntN(3)], 0).LaneID()
	if w.Rand.IntN(4) == 0 {
		lane = replicate.CatalogLane
	}
	var holders []*Machine
	for _, i := range w.Rand.Perm(len(w.Machines)) {
		if m := w.Machines[i]; w.Layout().Lane(lane).ReplicaOn(m.ID) != nil {
			holders = append(holders, m)
		}
	}
	victim, witness, lagging := holders[0], holders[1], holders[2]
	if w.Rand.IntN(4) > 0 {
		w.Kill(lagging)
		w.WaitUpTo(4 * time.Second)
	}
	crashed := []*Machine{victim, witness}[:min(2, 1+w.Rand.IntN(4))]
	faults := []TailFault{FlipLastByte, FlipLastHeader}
	bitFlips := len(faults)
	if w.Rand.IntN(2) == 0 {
		// After a power cut, the zeroing of the last second is not detectable.
		faults = append(faults, ZeroLast(1+w.Rand.IntN(8)), ZeroLast(1+w.Rand.IntN(8)))
		w.KillTogether(crashed...)
	} else {
		for _, m := range crashed {
			w.PowerCut(m)
		}
	}
	fault := w.Rand.IntN(len(faults))
	w.Logf("the tail of lane %d on %s gets fault %d", lane, victim.Name, fault)
	faults[fault](victim, lane)
	w.Restart(victim)()
	if w.Rand.IntN(2) == 0 {
		w.WaitUpTo(time.Second)
		if zeroed := fault >= bitFlips; zeroed && victim.Process.isRecovering() {
			// Until recovery has run, only the END file shows that the zeroed groups existed. If the
			// power cut reverted it, the disk would equal one that never received them. That is the
			// limit "Three faults together" in docs/reference/guarantees/exceptions.md.
			writeBack(victim, cluster.LaneDir("lanes", lane)+"/END")
		}
		w.PowerCut(victim)()
	}
	w.Restart(lagging)()
	w.WaitUpTo(6 * time.Second)
	w.Restart(witness)()
	Sleep(4 * time.Second)
}

// LaneRoles returns the leader of a lane and the two other machines of a cluster of three.
func (w *World) LaneRoles(lane uint64) (leader, second, third *Machine) {
	v := w.Running()[0].Node.View()
	i := slices.IndexFunc(w.Machines, func(m *Machine) bool {
		return m.ID == replicate.NodeOf(v.Leader(v.Lane(lane)).ID)
	})
	return w.Machines[i], w.Machines[(i+1)%3], w.Machines[(i+2)%3]
}

// PublishAcknowledged publishes n records to the stream "long" and adds them to the history.
func (w *World) PublishAcknowledged(b *History, via *Machine, n int) {
	for i := range n {
		payload := fmt.Sprint("record ", i, " at ", time.Since(w.StartedAt))
		a := SingleRecord(payload)
		w.ExpectPublish(via, "long", a, model.Appended)
		b.ExpectRecord(Position{"long", 0, a.BaseOffset}, payload)
	}
}

func DeleteLaneFiles(m *Machine, lane uint64) {
	for _, name := range m.Disk.FileNames() {
		if strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") {
			m.Disk.Remove(name)
		}
	}
}

// WithScrubber makes all lanes scrub themselves several times during each fault.
func WithScrubber(w *World) { w.scrubInterval = 5 * time.Second }

// FlipText changes the last byte of every occurrence of text in the segments of a lane, and returns the
// number of occurrences.
func (m *Machine) FlipText(lane uint64, text []byte) (count int) {
	for _, name := range m.Disk.FileNames() {
		isSegment := path.Ext(name) == ".seg" || path.Ext(name) == ".compacted"
		if !isSegment || path.Dir(name) != cluster.LaneDir("lanes", lane) {
			continue
		}
		content := m.Disk.ReadFile(name)
		for _, rest, ok := bytes.Cut(content, text); ok; _, rest, ok = bytes.Cut(rest, text) {
			m.Disk.FlipBit(name, int64(len(content)-len(rest)-1), 7)
			count++
		}
	}
	return count
}

func (m *Machine) storesText(text []byte) bool {
	return slices.ContainsFunc(m.Disk.FileNames(), func(name string) bool {
		return bytes.Contains(m.Disk.ReadFile(name), text)
	})
}

// AwaitIntact waits until three machines store text, and no machine stores the result of FlipText. It looks
// only at the disks, because a read through a broker would start the repair.
func AwaitIntact(w *World, text []byte) {
	w.T.Helper()
	flipped := slices.Clone(text)
	flipped[len(flipped)-1] ^= 1 << 7
	w.Eventually("every replica is intact", func() bool {
		Sleep(time.Second)
		intact := 0
		for _, m := range w.Machines {
			if m.storesText(flipped) {
				return false
			}
			if m.storesText(text) {
				intact++
			}
		}
		return intact >= 3
	})
}

// CorruptOldRecord changes the same old record on two of its three replicas.
func (w *World) CorruptOldRecord(b *History, m *Machine) {
	at := Position{"long", w.Rand.IntN(Shards), record.Offset(w.Rand.IntN(4))}
	var payload string
	b.Locked(func() { payload = b.Records[at] })
	if payload == "" || w.scrubInterval == 0 {
		return
	}
	text := record.Append(nil, []byte(payload))
	if !slices.ContainsFunc(w.Machines, func(m *Machine) bool { return m.storesText(text) }) {
		return // the record is compressed; VerifyShard would notice its loss
	}
	AwaitIntact(w, text)
	lane := m.Process.Shard(at.Stream, at.Shard).LaneID()
	victims := 0
	for _, i := range w.Rand.Perm(len(w.Machines)) {
		if victims < 2 && w.Machines[i].FlipText(lane, text) > 0 {
			w.Logf("%v is silently corrupted on %s", at, w.Machines[i].Name)
			victims++
		}
	}
	AwaitIntact(w, text)
}
