package wal

import "fmt"

// openSpare opens a spare segment file of size h.size for reuse, sets h.recycled, and returns the
// file and its path. It returns a nil File if there is no such file. Spare files of other sizes are
// left over from an earlier configuration and are removed.
func (l *Lane) openSpare(h *segmentHeader) (File, string, error) {
	k := &l.manager
	for len(k.spareFiles) > 0 {
		name := l.dir + "/" + k.spareFiles[len(k.spareFiles)-1]
		k.spareFiles = k.spareFiles[:len(k.spareFiles)-1]
		l.stats.spareSegments.Store(int64(len(k.spareFiles)))
		f, err := l.fs.Open(name, false)
		if err != nil {
			continue
		}
		if size, err := f.Size(); err == nil && size == h.size {
			h.recycled = true
			l.stats.recycledSegments.Add(1)
			return f, name, nil
		}
		f.Close()
		if err := l.fs.Remove(name); err != nil {
			return nil, "", fmt.Errorf("remove %s: %w", name, err)
		}
	}
	return nil, "", nil
}

// queueForRecycling queues a segment for recycling after its last reference is released. It may run on a
// reader's goroutine.
func (l *Lane) queueForRecycling(s *segment) {
	k := &l.manager
	k.mu.Lock()
	closed := k.closed
	if !closed {
		k.recycleQueue = append(k.recycleQueue, s)
	}
	k.mu.Unlock()
	if closed {
		s.file.Close()
		return
	}
	k.wakeUp()
}

// recycleSegments renames the segments in the recycle queue to spare files, or removes them if they
// cannot be reused. The log already records their release. The directory is synced only once for
// all segments, because appends may be waiting for the next segment, which is created afterwards.
func (l *Lane) recycleSegments() {
	k := &l.manager
	k.mu.Lock()
	retired := k.recycleQueue
	k.recycleQueue = nil
	k.mu.Unlock()
	if len(retired) == 0 {
		return
	}
	before := len(k.spareFiles)
	for _, s := range retired {
		s.file.Close()
		from := l.dir + "/" + s.name
		var err error
		if len(k.spareFiles) < l.opts.SpareSegments && s.size == l.opts.SegmentBytes &&
			!k.cannotPreallocate && s.fullyWritten() {
			spare := fmt.Sprintf("%016x%s", s.epoch, spareSuffix)
			err = l.fs.Rename(from, l.dir+"/"+spare)
			if err == nil {
				k.spareFiles = append(k.spareFiles, spare)
			}
		} else {
			err = l.fs.Remove(from)
		}
		if err != nil {
			l.logFailureOnce("retire", fmt.Errorf("retire %s: %w", from, err))
		}
	}
	// The renames must be durable before the files get new headers.
	if err := l.fs.SyncDir(l.dir); err != nil {
		k.spareFiles = k.spareFiles[:before]
		l.logFailureOnce("retire", fmt.Errorf("retire segments of %s: %w", l.dir, err))
	}
	l.stats.spareSegments.Store(int64(len(k.spareFiles)))
}

// fullyWritten reports whether every block of the segment has been written, so that it needs no
// zeroing when it is reused.
func (s *segment) fullyWritten() bool {
	s.zeroFill.mu.Lock()
	defer s.zeroFill.mu.Unlock()
	return s.zeroFill.zeroedTo >= s.size-blockSize || s.sealed
}
