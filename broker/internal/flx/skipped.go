package flx

import (
	"slices"

	"felix/fanout"
	"felix/wal/record"
)

// A skipReporter decides how a subscription reports hidden offsets and those that compaction has removed.
// It belongs to the subscription's writer.
//
// The published clients attach the count of wire.FlagEventSkipped to the first record of a frame, so they would lose
// the count of a frame without records. Such a frame is withheld from them, and the next frame includes its count.
type skipReporter struct {
	supportsCounts      bool // the client has offered wire.FlagEventSkipped
	supportsEmptyFrames bool // implies supportsCounts

	withheldFrom, withheldTo record.Offset // the offsets of the latest withheld frames
}

// countFor returns the number of skipped offsets that the client must receive with f.
func (r *skipReporter) countFor(f *fanout.Frame) uint64 {
	switch {
	case !r.supportsCounts:
		return 0
	case f.Start() == r.withheldTo:
		return uint64(f.BaseOffset - r.withheldFrom)
	}
	return f.RemovedBefore()
}

// sendable returns the frames before the first frame that must be withheld.
func (r *skipReporter) sendable(frames []*fanout.Frame) []*fanout.Frame {
	if r.supportsEmptyFrames {
		return frames
	}
	if i := slices.IndexFunc(frames, func(f *fanout.Frame) bool { return f.RecordCount == 0 }); i >= 0 {
		return frames[:i]
	}
	return frames
}

// withhold keeps the count of a frame without records for the next frame.
func (r *skipReporter) withhold(f *fanout.Frame) {
	r.withheldFrom = f.BaseOffset - record.Offset(r.countFor(f))
	r.withheldTo = f.BaseOffset
}

// resumeOffset returns the offset at which the client of an ended subscription should subscribe again. It precedes
// withheld offsets, unless they have been trimmed, so that the next subscription reports them.
func (sub *subscription) resumeOffset() record.Offset {
	next := sub.Stats().Next
	if r := &sub.skips; r.withheldTo == next && r.withheldFrom < next {
		return min(max(r.withheldFrom, sub.shard.Log().Contents().Start), next)
	}
	return next
}
