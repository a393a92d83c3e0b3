package tiering

import (
	"cmp"
	"math"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/logread"
	"felix/wal"
	"felix/wal/record"
)

// A stream's local limits hasten its uploads down to these values.
const (
	minObjectBytes = 1 << 20
	minUploadAfter = time.Minute
)

// A plan is a snapshot of a tiered shard. Its methods may block on the disk, but do not access the store.
type plan struct {
	shard.TierWriter
	config   *Config
	log      logread.Log
	settings model.Tiering
	bounds   history.Bounds
	// directory is nil if directoryErr is set.
	directory    *tier.Directory
	directoryErr error

	// The records in [from, to) can be uploaded, and have about pendingBytes.
	from, to     record.Offset
	pendingBytes int64
	// An upload is due at this size or age.
	objectBytes int64
	uploadAfter time.Duration
}

func newPlan(w shard.TierWriter, config *Config) plan {
	s := &config.Settings
	p := plan{TierWriter: w, config: config, log: w.Shard.Log(), settings: w.Shard.Stream().Tiering()}
	p.objectBytes = min(s.TierObjectBytes, max(cmp.Or(p.settings.LocalMaxBytes, math.MaxInt64), minObjectBytes))
	p.uploadAfter = min(s.TierUploadAfter, max(cmp.Or(p.settings.LocalMaxAge, math.MaxInt64), minUploadAfter))
	p.bounds, p.directory, p.directoryErr = p.log.TierDirectory()
	p.from = max(p.bounds.End, p.log.FirstOffset())
	if p.directoryErr == nil {
		p.from = max(p.from, p.directory.End())
	}
	if p.settings.IsEnabled {
		p.to = p.log.StableEnd()
		p.pendingBytes = p.bytesBetween(p.from, p.to)
	}
	return p
}

// bytesBetween estimates the local size of a range of offsets.
func (p *plan) bytesBetween(from, to record.Offset) int64 {
	return p.log.WAL().EstimateBytesOffCore(p.log.ID, from, to)
}

// localCopies returns the offsets of the uploaded records that are also in the live log.
func (p *plan) localCopies() span {
	if !p.bounds.IsTiered {
		return span{}
	}
	return span{p.bounds.LiveStart, p.bounds.End}
}

// isUploadDue reports whether the pending records are old enough or large enough, or have reached earlyBytes.
func (p *plan) isUploadDue(earlyBytes int64) bool {
	switch entries := p.directory.Entries; {
	case p.from >= p.to:
		return false
	case p.pendingBytes >= min(p.objectBytes, earlyBytes):
		return true
	case len(entries) > 0: // No pending record is older than the last uploaded record.
		return p.NowMicros-entries[len(entries)-1].LastAppendMicros >= p.uploadAfter.Microseconds()
	}
	return p.startFor(wal.Retention{MaxAge: p.uploadAfter}) > p.from
}

// startFor returns where the live log would start under the given limits. After an error of the disk it returns the
// current start, and the next plan tries again.
func (p *plan) startFor(limits wal.Retention) record.Offset {
	start, _ := p.log.WAL().RetentionStartOffCore(p.log.ID, limits, time.UnixMicro(p.NowMicros))
	return max(start, p.bounds.LiveStart)
}

// dueDrop returns the check for the local copies from the given offset on that should be dropped now. That includes
// corrupt copies, so that their records are read from the store. The records from keepFrom on stay.
func (p *plan) dueDrop(lane *laneSurvey, from, keepFrom record.Offset) check {
	keepFrom = min(keepFrom, p.KeptFrom, p.bounds.End)
	end := p.startFor(wal.Retention{MaxAge: p.settings.LocalMaxAge, MaxBytes: p.settings.LocalMaxBytes})
	hasCorruptCopy := false
	for _, corrupt := range lane.corruptions {
		if corrupt.Shard == p.log.ID && corrupt.Slot == 0 && corrupt.To > from && p.mayHaveUploaded(corrupt.From) {
			end = max(end, corrupt.To)
			hasCorruptCopy = corrupt.To <= keepFrom
		}
	}
	c := check{span: span{from, min(end, keepFrom)}, limit: min(end, keepFrom), maySplit: hasCorruptCopy}
	kept := (p.bounds.End - min(from, p.bounds.End)) * record.Offset(100-lane.dropPercent) / 100
	if byPressure := min(p.bounds.End-kept, keepFrom); byPressure > max(c.to, from) {
		c.to = byPressure
		c.limit = keepFrom // pressure takes the rest of the last block too
	}
	return c
}

// mayHaveUploaded reports whether the directory covers an offset, and does not show that its record is lost.
func (p *plan) mayHaveUploaded(offset record.Offset) bool {
	entries := tier.EntriesFrom(p.directory.Entries, offset)
	return len(entries) > 0 && entries[0].StoredBytes > 0
}

// isBeyondRepair reports whether no replica has a record that is corrupt in the live log, and otherwise requests its
// repair. The state of the lane alone is not sufficient, because it may stem from other records.
func (p *plan) isBeyondRepair(offset record.Offset) bool {
	corrupt := wal.MissingRange{Shard: p.log.ID, From: offset, To: offset + 1}
	return !p.log.RequestRepair() && p.config.IsUnrecoverable(p.Shard.LaneID(), corrupt)
}

// hasCorruptDirectory reports whether the directory is intact only in memory.
func (p *plan) hasCorruptDirectory(lane *laneSurvey) bool {
	return slices.ContainsFunc(lane.corruptions, func(corrupt wal.ScrubFinding) bool {
		return corrupt.Shard == p.log.ID && corrupt.Slot == model.SlotTierDirectory
	})
}

// A laneSurvey holds the facts about a lane that the plans of its shards share.
type laneSurvey struct {
	pressure    int
	dropPercent int // the share of the local copies to drop now
	// earlyBytes is the pending size from which a shard uploads because of the pressure.
	earlyBytes int64
	// corruptions lists the corruption that no other replica can repair.
	corruptions []wal.ScrubFinding
}

// earlyUploadBytes returns the mean pending size of a lane's shards, if their uploads would free a noticeable part of
// the lane. A disk that other streams have filled therefore causes no flood of small objects.
func earlyUploadBytes(plans []plan, laneBytes, objectBytes int64) int64 {
	var total int64
	for i := range plans {
		total += plans[i].pendingBytes
	}
	if total < max(laneBytes/16, objectBytes/8) {
		return math.MaxInt64
	}
	return total / int64(len(plans))
}
