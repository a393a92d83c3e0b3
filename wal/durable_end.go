package wal

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/pace"
)

// The END file is a second record of where a lane's log ends. Without it, a tail that the disk has
// zeroed would be indistinguishable from a tail that was never written.

const (
	endFileName         = "END"
	endFileMagic        = 0x31445846 // "FXD1"
	endFileSize         = 60
	endFileMaxSyncDelay = time.Second // maximum delay between a write and its sync

	// standaloneEndFileWriteInterval is how often a busy standalone lane writes the file.
	standaloneEndFileWriteInterval = 100 * time.Millisecond
)

// Flags in the END file. The values are stored on disk.
const (
	// endFlagStandalone means that a standalone lane wrote the END file. The file then stores the
	// sequence of the last synced group with appended data. Later groups hold only the lane's own
	// metadata, so losing them loses nothing that was acknowledged.
	endFlagStandalone uint32 = 1
	// endFlagOffsetsSkipped means that recovery has advanced the end offset of every shard by
	// LostOffsets. The replica's offsets then no longer match the other replicas.
	endFlagOffsetsSkipped uint32 = 2
)

// An endFileRecord is the content of the END file.
type endFileRecord struct {
	logID          uint64 // Recovered.LogID of the log that the file describes
	syncedSequence uint64 // sequence of the last group known to be synced
	term           Term
	vote           uint64
	lostTailLimit  EntryID // UncertainTail.MaxLastEntry without its checksum, or zero
	flags          uint32
}

func (e *endFileRecord) encode(b *[endFileSize]byte) {
	le.PutUint32(b[0:], endFileMagic)
	le.PutUint64(b[8:], e.logID)
	le.PutUint64(b[16:], e.syncedSequence)
	le.PutUint64(b[24:], uint64(e.term))
	le.PutUint64(b[32:], e.vote)
	le.PutUint64(b[40:], uint64(e.lostTailLimit.Term))
	le.PutUint64(b[48:], e.lostTailLimit.Index)
	le.PutUint32(b[56:], e.flags)
	le.PutUint32(b[4:], checksum(b[8:]))
}

// readEndFile reads the END file in dir. It returns nil if the file is missing or corrupt, and
// an error only if the file system fails or the file has unknown flags.
func readEndFile(fsys FS, dir string) (*endFileRecord, error) {
	path := dir + "/" + endFileName
	f, err := fsys.Open(path, true)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("wal: open %s: %w", path, err)
	}
	defer f.Close()
	var b [endFileSize]byte
	n, err := f.ReadAt(b[:], 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("wal: read %s: %w", path, err)
	}
	if n < len(b) || le.Uint32(b[0:]) != endFileMagic || le.Uint32(b[4:]) != checksum(b[8:]) {
		return nil, nil
	}
	if flags := le.Uint32(b[56:]); flags&^(endFlagStandalone|endFlagOffsetsSkipped) != 0 {
		return nil, fmt.Errorf("wal: read %s: %w", path, unknownFormatf("the file has flags %#x", flags))
	}
	return &endFileRecord{
		logID:          le.Uint64(b[8:]),
		syncedSequence: le.Uint64(b[16:]),
		term:           Term(le.Uint64(b[24:])),
		vote:           le.Uint64(b[32:]),
		lostTailLimit:  EntryID{Term: Term(le.Uint64(b[40:])), Index: le.Uint64(b[48:])},
		flags:          le.Uint32(b[56:]),
	}, nil
}

// An endFile is the open END file of a lane. On a replica, the holder of writer.mu writes it
// after every sync of the log, and the END goroutine syncs it later. On a standalone lane, the END
// goroutine does both, so that a publish costs no additional system call.
type endFile struct {
	lane *Lane

	dirtySignal         chan struct{} // signals that the file needs a write or a sync; capacity 1
	uncertaintyResolved chan struct{} // signals a call of ClearUncertainTail; capacity 1

	syncedEntrySequence atomic.Uint64 // sequence of a standalone lane's newest synced entry

	mu     sync.Mutex // held for a write, never for a sync of this file
	file   File       // nil if a standalone lane found no space for the file
	record endFileRecord
	buf    [endFileSize]byte
	bufs   [1][]byte
}

// update applies change to the record and writes it to the page cache.
func (f *endFile) update(change func(*endFileRecord)) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.record)
	return f.write()
}

// writeIfStandalone writes the sequence of the last synced entry to the END file, without a sync,
// if that sequence has changed. It reports whether the lane is standalone, and does nothing on a
// replica.
func (f *endFile) writeIfStandalone() (standalone bool, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	standalone = f.record.flags&endFlagStandalone != 0
	sequence := f.syncedEntrySequence.Load()
	if !standalone || sequence == f.record.syncedSequence {
		return standalone, nil
	}
	f.record.syncedSequence = sequence
	return true, f.write()
}

// write writes the record to the page cache. The caller holds f.mu.
func (f *endFile) write() error {
	f.record.encode(&f.buf)
	return f.writeBuffer()
}

// writeBuffer writes f.buf to the page cache. The caller holds f.mu.
func (f *endFile) writeBuffer() error {
	f.bufs[0] = f.buf[:]
	return f.file.Writev(f.bufs[:], 0)
}

// open opens or creates the END file, and writes and syncs the given record. It does not
// truncate an existing file, so it needs no space on a full disk.
func (f *endFile) open(record endFileRecord) error {
	l := f.lane
	path := l.dir + "/" + endFileName
	file, err := l.fs.Open(path, false)
	created := errors.Is(err, fs.ErrNotExist)
	if created {
		file, err = l.fs.Create(path)
	}
	if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	f.file = file
	err = f.update(func(e *endFileRecord) { *e = record })
	if err == nil {
		err = file.Datasync()
	}
	if err == nil && created {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		f.file = nil
		return errors.Join(fmt.Errorf("write %s: %w", path, err), file.Close())
	}
	return nil
}

// scheduleWrite notifies the END goroutine that a standalone lane has synced its log, whose newest
// entry has the given sequence. The caller holds writer.mu.
func (f *endFile) scheduleWrite(sequence uint64) {
	if f.file != nil && f.syncedEntrySequence.Load() != sequence {
		f.syncedEntrySequence.Store(sequence)
		pace.Wake(f.dirtySignal)
	}
}

// writeReplicaEndFile updates a replica's END file. It is called after each sync of the log and
// before the data is acknowledged, so the file is up to date if the process crashes. The file
// itself is synced immediately only if the flags, term or vote have changed, because a replica that
// forgot its vote could elect two leaders in one term. An error poisons the lane.
func (w *writer) writeReplicaEndFile() error {
	l := w.lane
	if l.endFile.file == nil {
		record := endFileRecord{logID: l.manager.logID, syncedSequence: w.durableSequence, term: w.term, vote: w.vote}
		if err := l.endFile.open(record); err != nil {
			return l.poison(err)
		}
		return nil
	}
	mustSync := false
	err := l.endFile.update(func(e *endFileRecord) {
		mustSync = w.advanceEndRecord(e, w.durableSequence)
	})
	if err == nil && mustSync {
		err = l.endFile.file.Datasync()
	}
	if err != nil {
		return l.poison(fmt.Errorf("write %s/%s: %w", l.dir, endFileName, err))
	}
	if !mustSync {
		pace.Wake(l.endFile.dirtySignal)
	}
	return nil
}

// advanceEndRecord makes e describe a replica whose log is synced up to sequence. It reports whether
// the change must be synced before the log's data is acknowledged.
func (w *writer) advanceEndRecord(e *endFileRecord, sequence uint64) (mustSync bool) {
	flags := e.flags &^ endFlagStandalone
	if w.bootstrappedRaftGroup {
		flags &^= endFlagOffsetsSkipped
	}
	mustSync = e.flags != flags || e.term != w.term || e.vote != w.vote
	e.flags = flags
	e.syncedSequence, e.term, e.vote = sequence, w.term, w.vote
	return mustSync
}

// tryLockEndFile locks endFile.mu and returns the content that a replica's END file must get after the
// sync of the given sequence. It returns nil, without the lock, if the update could block.
func (w *writer) tryLockEndFile(sequence uint64) []byte {
	f := &w.lane.endFile
	if f.file == nil || !f.mu.TryLock() {
		return nil
	}
	next := f.record
	if mustSync := w.advanceEndRecord(&next, sequence); mustSync {
		f.mu.Unlock()
		return nil
	}
	next.encode(&f.buf)
	return f.buf[:]
}

// run syncs the END file at most endFileMaxSyncDelay after it was written, and writes the file
// of a standalone lane in the meantime. It has its own goroutine so that no append waits for it.
func (f *endFile) run() {
	timer := stoppedTimer()
	defer timer.Stop()
	for {
		resolved := false
		select {
		case <-f.lane.stop:
			return
		case <-f.uncertaintyResolved:
			resolved = true
		case <-f.dirtySignal:
		}
		for left := endFileMaxSyncDelay; left > 0 && !resolved; {
			standalone, err := f.writeIfStandalone()
			if err != nil {
				f.onError(err)
				return
			}
			wait := left
			if standalone {
				wait = standaloneEndFileWriteInterval
			}
			left -= wait
			timer.Reset(wait)
			select {
			case <-f.lane.stop:
				return
			case <-f.uncertaintyResolved:
				resolved = true
			case <-timer.C:
			}
		}
		f.sync(resolved)
	}
}

// sync syncs the END file. If clearUncertainTail is true, it first erases the file's note
// that the log may have lost acknowledged entries. A failure poisons the lane.
func (f *endFile) sync(clearUncertainTail bool) {
	if f.lane.Err() != nil {
		return
	}
	_, err := f.writeIfStandalone()
	if err == nil && clearUncertainTail {
		err = f.update(func(e *endFileRecord) { e.lostTailLimit = EntryID{} })
	}
	if err == nil {
		err = f.file.Datasync()
	}
	if err != nil {
		f.onError(err)
	}
}

// onError stops the lane after a failed write or sync of the END file, and notifies the
// lane's event loop.
func (f *endFile) onError(err error) {
	_ = f.lane.poison(fmt.Errorf("update %s/%s: %w", f.lane.dir, endFileName, err))
	f.lane.opts.Notify()
}

// ClearUncertainTail records that the replica's synced log again holds every committed entry that
// the replica may have acknowledged, so that the next Open does not report an UncertainTail. It
// does not block. If the process exits before the change reaches the disk, the next Open reports
// the UncertainTail again.
func (l *Lane) ClearUncertainTail() { pace.Wake(l.endFile.uncertaintyResolved) }
