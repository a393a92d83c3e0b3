package wal

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"
)

// The END file is a second record of where a lane's log ends. Without it, a tail that the disk has
// zeroed would be indistinguishable from a tail that was never written.

const (
	durableEndName    = "END"
	durableEndMagic   = 0x31445846 // "FXD1"
	durableEndSize    = 60
	durableEndSyncLag = time.Second // maximum delay between a write and its sync

	// standaloneEndInterval is how often a busy standalone lane writes the file.
	standaloneEndInterval = 100 * time.Millisecond
)

// Flags in the END file. The values are stored on disk.
const (
	// endStandalone means that a standalone lane wrote the file. The sequence is then that of the
	// last synced entry, because losing a later local group loses no acknowledged data.
	endStandalone uint32 = 1
	// endOffsetsSkipped means that recovery has moved this replica's shards ahead by lostOffsets, so
	// that they no longer match those of the other replicas.
	endOffsetsSkipped uint32 = 2
)

// A durableEnd is the content of the END file.
type durableEnd struct {
	logID    uint64 // Recovered.LogID of the log that the file describes
	sequence uint64 // sequence of the last group known to be synced
	term     Term
	vote     uint64
	limit    EntryID // Uncertainty.Limit, without a sum; zero if the replica is not uncertain
	flags    uint32
}

func (e *durableEnd) encode(b *[durableEndSize]byte) {
	le.PutUint32(b[0:], durableEndMagic)
	le.PutUint64(b[8:], e.logID)
	le.PutUint64(b[16:], e.sequence)
	le.PutUint64(b[24:], uint64(e.term))
	le.PutUint64(b[32:], e.vote)
	le.PutUint64(b[40:], uint64(e.limit.Term))
	le.PutUint64(b[48:], e.limit.Index)
	le.PutUint32(b[56:], e.flags)
	le.PutUint32(b[4:], checksum(b[8:]))
}

// readDurableEnd reads the END file in dir. It returns nil if the file is missing or corrupt, and
// an error only if the file system fails.
func readDurableEnd(fsys FS, dir string) (*durableEnd, error) {
	path := dir + "/" + durableEndName
	f, err := fsys.Open(path, true)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("wal: open %s: %w", path, err)
	}
	defer f.Close()
	var b [durableEndSize]byte
	n, err := f.ReadAt(b[:], 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("wal: read %s: %w", path, err)
	}
	if n < len(b) || le.Uint32(b[0:]) != durableEndMagic || le.Uint32(b[4:]) != checksum(b[8:]) {
		return nil, nil
	}
	return &durableEnd{
		logID:    le.Uint64(b[8:]),
		sequence: le.Uint64(b[16:]),
		term:     Term(le.Uint64(b[24:])),
		vote:     le.Uint64(b[32:]),
		limit:    EntryID{Term: Term(le.Uint64(b[40:])), Index: le.Uint64(b[48:])},
		flags:    le.Uint32(b[56:]),
	}, nil
}

// A durableEndFile is the open END file of a lane. On a replica, the writer goroutine writes it
// after every sync of the log, and syncEndLoop syncs it later. On a standalone lane, syncEndLoop
// does both, so that a publish costs no additional system call.
type durableEndFile struct {
	dirty    chan struct{} // signals that the file needs a write or a sync; capacity 1
	resolved chan struct{} // signals a call of ResolveUncertainty; capacity 1

	syncedEntry atomic.Uint64 // sequence of a standalone lane's newest synced entry

	mu     sync.Mutex // held for a write, never for a sync
	file   File       // nil if a standalone lane found no space for the file
	record durableEnd
	buf    [durableEndSize]byte
	bufs   [1][]byte
}

// update applies change to the record and writes it to the page cache.
func (f *durableEndFile) update(change func(*durableEnd)) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.record)
	return f.write()
}

// updateStandalone writes syncedEntry to the page cache if it has changed. It reports whether the
// lane is standalone, and does nothing on a replica.
func (f *durableEndFile) updateStandalone() (standalone bool, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	standalone = f.record.flags&endStandalone != 0
	sequence := f.syncedEntry.Load()
	if !standalone || sequence == f.record.sequence {
		return standalone, nil
	}
	f.record.sequence = sequence
	return true, f.write()
}

// write writes the record to the page cache. The caller holds f.mu.
func (f *durableEndFile) write() error {
	f.record.encode(&f.buf)
	f.bufs[0] = f.buf[:]
	return f.file.Writev(f.bufs[:], 0)
}

// signal sends to c unless its buffer is full.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// openDurableEnd opens or creates the END file and makes record its durable content. It does not
// truncate an existing file, so it needs no space on a full disk.
func (l *Lane) openDurableEnd(record durableEnd) error {
	path := l.dir + "/" + durableEndName
	f, err := l.fs.Open(path, false)
	created := errors.Is(err, fs.ErrNotExist)
	if created {
		f, err = l.fs.Create(path)
	}
	if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	l.endFile.file = f
	err = l.endFile.update(func(e *durableEnd) { *e = record })
	if err == nil {
		err = f.Datasync()
	}
	if err == nil && created {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		l.endFile.file = nil
		return errors.Join(fmt.Errorf("write %s: %w", path, err), f.Close())
	}
	return nil
}

// recordStandaloneSync notifies syncEndLoop that a standalone lane has synced its log.
func (l *Lane) recordStandaloneSync() {
	if l.endFile.file != nil && l.endFile.syncedEntry.Load() != l.w.lastEntrySequence {
		l.endFile.syncedEntry.Store(l.w.lastEntrySequence)
		signal(l.endFile.dirty)
	}
}

// recordDurableEnd writes a replica's END file after a sync of the log and before the
// acknowledgement, so the file is exact after a crash of the process. It waits for the disk only if
// the flags, term or vote have changed: a replica that forgot its term or vote could elect two
// leaders in one term. If it returns an error, the lane is poisoned.
func (l *Lane) recordDurableEnd() error {
	w := &l.w
	if l.endFile.file == nil {
		record := durableEnd{logID: l.manager.logID, sequence: w.durableSequence, term: w.term, vote: w.vote}
		if err := l.openDurableEnd(record); err != nil {
			return l.poison(err)
		}
		return nil
	}
	mustSync := false
	err := l.endFile.update(func(e *durableEnd) {
		flags := e.flags &^ endStandalone
		if w.bootstrapped {
			flags &^= endOffsetsSkipped
		}
		mustSync = e.flags != flags || e.term != w.term || e.vote != w.vote
		e.flags = flags
		e.sequence, e.term, e.vote = w.durableSequence, w.term, w.vote
	})
	if err == nil && mustSync {
		err = l.endFile.file.Datasync()
	}
	if err != nil {
		return l.poison(fmt.Errorf("write %s/%s: %w", l.dir, durableEndName, err))
	}
	if !mustSync {
		signal(l.endFile.dirty)
	}
	return nil
}

// syncEndLoop syncs the END file at most durableEndSyncLag after it was written, and writes the file
// of a standalone lane in the meantime. It has its own goroutine so that no append waits for it.
func (l *Lane) syncEndLoop() {
	defer l.goroutines.Done()
	timer := stoppedTimer()
	defer timer.Stop()
	for {
		resolved := false
		select {
		case <-l.stop:
			return
		case <-l.endFile.resolved:
			resolved = true
		case <-l.endFile.dirty:
		}
		for left := durableEndSyncLag; left > 0 && !resolved; {
			standalone, err := l.endFile.updateStandalone()
			if err != nil {
				l.failDurableEnd(err)
				return
			}
			wait := left
			if standalone {
				wait = standaloneEndInterval
			}
			left -= wait
			timer.Reset(wait)
			select {
			case <-l.stop:
				return
			case <-l.endFile.resolved:
				resolved = true
			case <-timer.C:
			}
		}
		l.syncDurableEnd(resolved)
	}
}

// syncDurableEnd syncs the END file, after removing the uncertainty from it if resolved is set. A
// failure poisons the lane.
func (l *Lane) syncDurableEnd(resolved bool) {
	if l.Err() != nil {
		return
	}
	_, err := l.endFile.updateStandalone()
	if err == nil && resolved {
		err = l.endFile.update(func(e *durableEnd) { e.limit = EntryID{} })
	}
	if err == nil {
		err = l.endFile.file.Datasync()
	}
	if err != nil {
		l.failDurableEnd(err)
	}
}

// failDurableEnd poisons the lane after a failed write or sync of the END file, and wakes the owner.
func (l *Lane) failDurableEnd(err error) {
	_ = l.poison(fmt.Errorf("update %s/%s: %w", l.dir, durableEndName, err))
	l.opts.Notify()
}

// ResolveUncertainty records that the replica no longer needs Recovered.Uncertain, because its
// synced log holds every committed entry that it may have acknowledged. It does not block. If the
// process ends before the change is written, the replica is uncertain again at the next Open.
func (l *Lane) ResolveUncertainty() { signal(l.endFile.resolved) }
