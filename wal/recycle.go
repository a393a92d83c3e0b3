package wal

import "fmt"

// openSpare opens a spare file of size h.size, sets h.recycled, and returns the file and its path.
// It returns a nil File if there is no such spare. Spares of other sizes are left over from an
// earlier configuration and are removed.
func (l *Lane) openSpare(h *segmentHeader) (File, string, error) {
	k := &l.manager
	for len(k.spares) > 0 {
		name := l.dir + "/" + k.spares[len(k.spares)-1]
		k.spares = k.spares[:len(k.spares)-1]
		l.stats.spares.Store(int64(len(k.spares)))
		f, err := l.fs.Open(name, false)
		if err != nil {
			continue
		}
		if size, err := f.Size(); err == nil && size == h.size {
			h.recycled = true
			l.stats.recycled.Add(1)
			return f, name, nil
		}
		f.Close()
		if err := l.fs.Remove(name); err != nil {
			return nil, "", fmt.Errorf("remove %s: %w", name, err)
		}
	}
	return nil, "", nil
}

// retire queues a segment for recycling after its last reference is released. It may run on a
// reader's goroutine.
func (l *Lane) retire(s *segment) {
	k := &l.manager
	k.mu.Lock()
	closed := k.closed
	if !closed {
		k.retired = append(k.retired, s)
	}
	k.mu.Unlock()
	if closed {
		s.file.Close()
		return
	}
	k.wakeUp()
}

// recycle turns retired segments into spares, or removes them. Their release batches are already
// durable. It syncs the directory only once for all of them, because appends may be waiting for the
// next segment, which is created afterwards.
func (l *Lane) recycle() {
	k := &l.manager
	k.mu.Lock()
	retired := k.retired
	k.retired = nil
	k.mu.Unlock()
	if len(retired) == 0 {
		return
	}
	before := len(k.spares)
	for _, s := range retired {
		s.file.Close()
		from := l.dir + "/" + s.name
		var err error
		if len(k.spares) < l.opts.SpareSegments && s.size == l.opts.SegmentBytes && !k.noAllocate && s.fullyWritten() {
			spare := fmt.Sprintf("%016x%s", s.epoch, spareSuffix)
			err = l.fs.Rename(from, l.dir+"/"+spare)
			if err == nil {
				k.spares = append(k.spares, spare)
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
		k.spares = k.spares[:before]
		l.logFailureOnce("retire", fmt.Errorf("retire segments of %s: %w", l.dir, err))
	}
	l.stats.spares.Store(int64(len(k.spares)))
}

// fullyWritten reports whether every block of the segment has been written, so that it needs no
// zeroing when it is reused.
func (s *segment) fullyWritten() bool {
	s.zero.mu.Lock()
	defer s.zero.mu.Unlock()
	return s.zero.zeroedTo >= s.size-blockSize || s.sealed
}
