package wal

import (
	"errors"
	"syscall"
)

// WithVersion returns a segment's content with another format version in both headers.
func WithVersion(content []byte, version uint16) []byte {
	out := append([]byte(nil), content...)
	for _, at := range []int{0, blockSize} {
		le.PutUint16(out[at+8:], version)
		le.PutUint32(out[at+4:], checksum(out[at+8:at+segmentHeaderSize]))
	}
	return out
}

// A DataRange is a byte range of a segment file that holds data.
type DataRange struct {
	Name        string
	From, To    int64
	Description string
	Last        bool // part of the last group, whose durability no later group records
}

// DataRanges lists every byte range of the segments in dir that holds data.
func DataRanges(fsys FS, dir string) []DataRange {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		panic(err)
	}
	defer done()
	var out []DataRange
	for _, s := range r.allSegments() {
		if !s.compacted && (r.lastSegment == nil || s.epoch > r.lastSegment.epoch) {
			continue
		}
		out = append(out, DataRange{s.name, 0, segmentHeaderSize, "segment header", false},
			DataRange{s.name, blockSize, blockSize + segmentHeaderSize, "segment header copy", false})
		sc, err := s.newScanner()
		if err != nil {
			panic(err)
		}
		for pos := int64(segmentDataStart); ; {
			g, err := sc.next(pos)
			if err != nil || g == nil {
				break
			}
			head := int64(g.encodedLen())
			last := !s.compacted && g.sequence == r.lastSequence
			out = append(out, DataRange{s.name, g.pos, g.pos + groupHeaderSize, "group header", last})
			if head > groupHeaderSize {
				out = append(out, DataRange{s.name, g.pos + groupHeaderSize, g.pos + head, "directory", last})
			}
			for i := range g.directory {
				from := g.pos + g.batchPosition(i)
				out = append(out, DataRange{s.name, from, from + int64(g.directory[i].size), g.directory[i].kind.String(), last})
			}
			pos = g.pos + g.diskLen()
		}
		if s.sealed && s.footerPos > 0 {
			out = append(out, DataRange{s.name, s.size - blockSize, s.size - blockSize + sealSize, "seal", false})
		}
	}
	return out
}

// RaceEnabled reports whether the race detector is on, in which case long tests are shortened.
const RaceEnabled = raceEnabled

// WakeSegmentManager wakes the segment manager goroutine.
func (l *Lane) WakeSegmentManager() { l.manager.wakeUp() }

// SlotFileName returns the name of the segment that holds a snapshot slot.
func (l *Lane) SlotFileName(shard uint64, slot uint8) string {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return l.idx.shards[shard].slot(slot).seg.name
}

// The kinds of the batches that SetStart and Delete append.
const KindSetStart, KindDelete = kindSetStart, kindDelete

// A RingFault is a way in which the kernel can leave a submitted write unfinished.
type RingFault int

const (
	RingWorks RingFault = iota
	RingRejectsAll
	RingRejectsSync
	RingCancelsAll
	RingCancelsSync
	RingWritesShort
	RingFaultCount // the number of the faults above, from which the lane recovers
	RingFailsSync
)

// A simulatedRing is a writeQueue that works on any File, so that faultfs sees the owner's writes.
type simulatedRing struct {
	nextFault   func() RingFault
	notify      func()
	completions chan simulatedCompletion
}

type simulatedCompletion struct {
	tag    uint64
	result int32
}

// UseSimulatedRing is like OpenOwnerRing. It calls nextFault for each write, and Notify after it.
func (l *Lane) UseSimulatedRing(nextFault func() RingFault) {
	ring := &simulatedRing{nextFault, l.opts.Notify, make(chan simulatedCompletion, 2)}
	l.ownerWriter = &ownerWriter{lane: l, ring: ring}
}

// LockIndex acquires the index lock as a reader would, and returns the function that releases it.
func (l *Lane) LockIndex() (unlock func()) {
	l.idx.mu.RLock()
	return l.idx.mu.RUnlock
}

func (r *simulatedRing) startWrite(f File, bufs [][]byte, off int64, sync bool) int {
	fault := r.nextFault()
	if fault == RingRejectsAll {
		return 0
	}
	sync = sync && fault != RingRejectsSync
	go func() {
		defer r.notify()
		written, synced := resultCanceled, resultCanceled
		if fault == RingWritesShort {
			bufs = bufs[:1]
		}
		if fault != RingCancelsAll {
			written = simulatedResult(f.Writev(bufs, off), bufs)
		}
		if sync && written > 0 && fault == RingWorks {
			synced = simulatedResult(f.Datasync(), nil)
		}
		if fault == RingFailsSync {
			synced = -int32(syscall.EIO)
		}
		r.completions <- simulatedCompletion{tagWrite, written}
		if sync {
			r.completions <- simulatedCompletion{tagSync, synced}
		}
	}()
	if sync {
		return 2
	}
	return 1
}

func simulatedResult(err error, written [][]byte) (result int32) {
	if err != nil {
		errno := syscall.EIO
		errors.As(err, &errno)
		return -int32(errno)
	}
	for _, b := range written {
		result += int32(len(b))
	}
	return result
}

func (r *simulatedRing) takeCompletion() (uint64, int32, bool) {
	select {
	case c := <-r.completions:
		return c.tag, c.result, true
	default:
		return 0, 0, false
	}
}

func (r *simulatedRing) awaitCompletion() { r.completions <- <-r.completions }
func (r *simulatedRing) close() error     { return nil }
