package wal

import (
	"bytes"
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
		if !s.defragmented && (r.lastSegment == nil || s.epoch > r.lastSegment.epoch) {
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
			last := !s.defragmented && g.sequence == r.lastSequence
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
	RingCancelsEndFile
	RingFaultCount // the number of the faults above, from which the lane recovers
	RingFailsSync
	RingFailsEndFile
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
	ring := &simulatedRing{nextFault, l.opts.Notify, make(chan simulatedCompletion, tagCount)}
	l.ownerWriter = &ownerWriter{lane: l, ring: ring}
}

// LockIndex acquires the index lock as a reader would, and returns the function that releases it.
func (l *Lane) LockIndex() (unlock func()) {
	l.idx.mu.RLock()
	return l.idx.mu.RUnlock
}

func (r *simulatedRing) startWrite(request writeRequest) (operations int) {
	fault := r.nextFault()
	switch {
	case fault == RingRejectsAll:
		return 0
	case fault == RingRejectsSync || !request.sync:
		operations = 1
	case request.endRecord == nil:
		operations = 2
	default:
		operations = 3
	}
	go func() {
		results := simulateRequest(request, fault)
		for tag, result := range results[:operations] {
			r.completions <- simulatedCompletion{uint64(tag), result}
		}
		r.notify()
	}()
	return operations
}

func simulateRequest(request writeRequest, fault RingFault) [tagCount]int32 {
	results := [tagCount]int32{resultCanceled, resultCanceled, resultCanceled}
	if fault == RingCancelsAll {
		return results
	}
	if fault == RingWritesShort {
		request.bufs = request.bufs[:1]
	}
	results[tagWrite] = simulatedResult(request.file.Writev(request.bufs, request.pos), request.bufs)
	switch {
	case !request.sync, results[tagWrite] < 0, fault == RingWritesShort, fault == RingRejectsSync,
		fault == RingCancelsSync:
		return results
	case fault == RingFailsSync: // as in Linux, the chain continues
		results[tagSync] = -int32(syscall.EIO)
	default:
		results[tagSync] = simulatedResult(request.file.Datasync(), nil)
	}
	if fault == RingFailsEndFile {
		results[tagEndFile] = -int32(syscall.EIO)
	} else if request.endRecord != nil && fault != RingCancelsEndFile {
		bufs := [][]byte{request.endRecord}
		results[tagEndFile] = simulatedResult(request.endFile.Writev(bufs, 0), bufs)
	}
	return results
}

// EndFileLag returns the number of synced groups that the END file does not cover. It is negative if the
// file names a group that is not synced. No write of the owner may be in flight.
func (l *Lane) EndFileLag() (groups int, err error) {
	l.writer.mu.Lock()
	defer l.writer.mu.Unlock()
	stored, err := readEndFile(l.fs, l.dir)
	if stored == nil {
		return 0, errors.Join(errors.New("the END file is unreadable"), err)
	}
	return int(l.writer.durableSequence) - int(stored.syncedSequence), nil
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

// EditLastRecords passes the header and the body of a segment's last group with one batch of records to edit, and
// corrects their checksums. It changes content in place, and returns the matching index file.
func EditLastRecords(content []byte, edit func(head, batch []byte)) (indexFile []byte) {
	h, _, _ := readSegmentHeader(bytes.NewReader(content))
	sc := newScanner(bytes.NewReader(content), &h, h.size)
	var head, batch []byte
	var refs []batchRef
	for g, _ := sc.next(segmentDataStart); g != nil; g, _ = sc.next(g.pos + g.diskLen()) {
		if len(g.directory) == 1 && g.directory[0].kind == KindRecords {
			e, pos := g.directory[0], g.pos+int64(g.encodedLen())
			head, batch = content[g.pos:pos], content[pos:][:e.size]
			refs = append(refs, batchRef{shard: e.shard, from: e.baseOffset, count: e.recordCount,
				batchLocation: batchLocation{uint32(pos), e.size, e.crc}})
		}
	}
	edit(head, batch)
	refs[len(refs)-1].crc = checksum(batch)
	le.PutUint32(head[groupHeaderSize+24:], checksum(batch))
	copy(head[groupHeaderSize+28:], batch[:2]) // the kind and the flags
	_, crc := groupChecksums(head, groupHeaderLen(1, 0))
	le.PutUint32(head[4:], crc)
	return encodeIndexFile(&h, refs)
}

// SetChecksum corrects the checksum of a segment header or of an END file.
func SetChecksum(b []byte) { le.PutUint32(b[4:], checksum(b[8:])) }

// SubmitBackfill is the part of BackfillOffCore that follows the check for a full disk.
func (l *Lane) SubmitBackfill(b Batch) error {
	b.backfilled = true
	return l.writer.submitJob(&writeJob{kind: jobBackfill, batches: []Batch{b}, reply: make(chan error, 1)})
}
