package wal

import (
	"errors"
	"io/fs"
)

const (
	scrubFileName = "SCRUB"
	scrubMagic    = "FXC1"
	// scrubFileBytes is one sector. The size is fixed, so the file can be overwritten on a full disk.
	scrubFileBytes   = 512
	scrubHeaderBytes = 48
	// maxStoredSuspects limits the segments that are checked again after a restart. The others wait for
	// their turn in a pass.
	maxStoredSuspects = (scrubFileBytes - scrubHeaderBytes) / 8
)

// A scrubState is the content of the SCRUB file.
type scrubState struct {
	startedMicros   int64    // start of the latest pass
	completedMicros int64    // end of the last complete pass, or 0
	lastEpoch       uint64   // segment that was active when the current pass began; 0 between passes
	checkedOrder    uint64   // logOrder of the last segment that the current pass has checked
	suspects        []uint64 // logOrder of the segments that are corrupt or suspect
}

func (s *scrubState) encode(logID uint64) []byte {
	b := make([]byte, scrubFileBytes)
	copy(b, scrubMagic)
	fields := []uint64{logID, uint64(s.startedMicros), uint64(s.completedMicros), s.lastEpoch, s.checkedOrder}
	for i, field := range append(fields, s.suspects...) {
		le.PutUint64(b[8+8*i:], field)
	}
	le.PutUint32(b[4:], checksum(b[8:]))
	return b
}

// readState reads the SCRUB file. ok is false if the file is missing, unreadable or from another log,
// which only makes the next pass start earlier.
func (c *scrubber) readState() (s scrubState, ok bool) {
	f, err := c.lane.fs.Open(c.lane.dir+"/"+scrubFileName, true)
	if err != nil {
		return s, false
	}
	defer f.Close()
	b := make([]byte, scrubFileBytes)
	if _, err := f.ReadAt(b, 0); err != nil {
		return s, false
	}
	if string(b[:4]) != scrubMagic || le.Uint32(b[4:]) != checksum(b[8:]) || le.Uint64(b[8:]) != c.lane.manager.logID {
		return s, false
	}
	s.startedMicros = int64(le.Uint64(b[16:]))
	s.completedMicros = int64(le.Uint64(b[24:]))
	s.lastEpoch = le.Uint64(b[32:])
	s.checkedOrder = le.Uint64(b[40:])
	for rest := b[scrubHeaderBytes:]; len(rest) > 0 && le.Uint64(rest) != 0; rest = rest[8:] {
		s.suspects = append(s.suspects, le.Uint64(rest))
	}
	return s, true
}

// writeState overwrites the SCRUB file. It does not sync, because a lost write only repeats some work.
func (c *scrubber) writeState(s *scrubState) error {
	path := c.lane.dir + "/" + scrubFileName
	f, err := c.lane.fs.Open(path, false)
	if errors.Is(err, fs.ErrNotExist) {
		f, err = c.lane.fs.Create(path)
	}
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Writev([][]byte{s.encode(c.lane.manager.logID)}, 0)
}
