package history

import (
	"errors"
	"sync/atomic"

	"felix/broker/internal/base/model"
	"felix/wal"
	"felix/wal/record"
)

// MaxAttempts limits how often a reader starts again because a pass has replaced the data that it was about to read.
const MaxAttempts = 16

// ErrChanging is returned after MaxAttempts.
var ErrChanging = errors.New("compaction keeps replacing the records that are being read; retry")

// UnreadableDirectory is the reason in the *wal.CorruptionError for a directory.
const UnreadableDirectory = "the directory of the compacted records is unreadable"

// A Cache holds the decoded directory of one shard. It is safe for concurrent use, and the zero value is empty.
type Cache struct {
	latest atomic.Pointer[cachedDirectory]
}

type cachedDirectory struct {
	*Directory
	lane     *wal.Lane
	revision uint64
}

// Load returns the current bounds and directory of a shard. Without chunks, the directory is empty. It blocks on
// the disk if the directory has changed. The error is a *wal.CorruptionError for the whole history, an I/O error,
// record.ErrUnknownFormat or ErrChanging. The bounds are valid even then.
func (c *Cache) Load(lane *wal.Lane, id uint64) (b Bounds, _ *Directory, _ error) {
	for range MaxAttempts {
		b = ReadBounds(lane, id)
		if !b.Exists || b.IsTiered {
			c.Clear()
			return b, NewDirectory(nil, b.End, 0), nil
		}
		if cached := c.latest.Load(); cached != nil && cached.lane == lane && cached.revision == b.Revision {
			return b, cached.Directory, nil
		}
		firstPosition, _, _ := lane.RangeOffCore(id | model.CleanedLogIDBit)
		value, revision, ok, err := lane.ReadSnapshotSlotOffCore(id, model.SlotHistoryDirectory)
		if ok && revision != record.Offset(b.Revision) || ReadBounds(lane, id) != b {
			continue
		}
		if _, isCorrupt := errors.AsType[*wal.CorruptionError](err); err != nil && !isCorrupt {
			return b, nil, err
		}
		d, err := ParseDirectory(value)
		if errors.Is(err, record.ErrUnknownFormat) {
			return b, nil, err
		}
		// Recovery skips a corrupt slot in the active segment, which leaves the previous directory.
		isUsable := err == nil && d.End >= b.End && d.FirstPosition(b.Start) >= firstPosition
		if b.Start == b.End && !isUsable { // a trim has discarded the unreadable history
			d = NewDirectory(nil, b.End, 0)
		} else if !isUsable {
			return b, nil, &wal.CorruptionError{Shard: id, From: b.Start, To: b.End, Reason: UnreadableDirectory}
		}
		c.latest.Store(&cachedDirectory{d, lane, b.Revision})
		return b, d, nil
	}
	return b, nil, ErrChanging
}

// Peek returns the directory of the last Load, or nil. It does not block. The result may be out of date, so it is
// suitable only for statistics. A shard's leader loads the directory about once a second and after each commit.
func (c *Cache) Peek() *Directory {
	if cached := c.latest.Load(); cached != nil {
		return cached.Directory
	}
	return nil
}

// Clear frees the directory.
func (c *Cache) Clear() { c.latest.Store(nil) }
