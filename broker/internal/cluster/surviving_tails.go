package cluster

import (
	"context"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// The number of offsets that ReadBackward reads in its first and in its largest step.
const firstTailStep, maxTailStep = 16, 1024

// SurvivingLogs reads the logs from which shards would continue after a recovery. It implements coordinator.Survivors.
type SurvivingLogs struct {
	finder *copyFinder
	step   *placement.Step
	copies map[uint64]storedCopy // by storage ID
}

// SurvivingLogs locates the given shards for a step that Recover has planned. It fails if a survivor does not respond.
func (n *Node) SurvivingLogs(ctx context.Context, step *placement.Step, shards []*shard.Shard) (*SurvivingLogs, error) {
	found, err := n.copies.findCopies(ctx, storageIDs(shards), 0)
	if err != nil {
		return nil, err
	}
	logs, v := &SurvivingLogs{finder: n.copies, step: step, copies: map[uint64]storedCopy{}}, n.View()
	for _, s := range shards {
		var node NodeID
		switch recovered := logs.recoveredLane(s); {
		case recovered == nil:
			node = replicate.NodeOf(v.LongestLog(v.Lane(s.LaneID()), false).ID)
		case !recovered.BootstrapEmpty:
			node = recovered.PreferredLeader
		}
		logs.copies[s.ID()] = currentCopy(s, found[originalID(s.ID())], node)
	}
	return logs, nil
}

func (l *SurvivingLogs) recoveredLane(s *shard.Shard) *placement.Lane {
	if i := slices.IndexFunc(l.step.Lanes, func(lane placement.Lane) bool { return lane.ID == s.LaneID() }); i >= 0 {
		return &l.step.Lanes[i]
	}
	return nil
}

// IsRecovered reports whether the recovery may roll back the lane of s.
func (l *SurvivingLogs) IsRecovered(s *shard.Shard) bool { return l.recoveredLane(s) != nil }

// HasGaps reports whether the surviving replica of s has yet to fetch older data.
func (l *SurvivingLogs) HasGaps(s *shard.Shard) bool { return len(l.copies[s.ID()].Missing) > 0 }

// ReadBackward passes the committed batches of the records of s, or of its groups' changelog, to visit. It reads steps
// of growing size from the end of the log, each in ascending order. It stops at the start of the log, or when wantsMore
// returns false for the number of bytes read. isWhole reports whether it has read everything that the log has ever had.
func (l *SurvivingLogs) ReadBackward(
	ctx context.Context, s *shard.Shard, ofGroups bool, wantsMore func(bytes int) bool, visit func(*wal.Batch),
) (isWhole bool, err error) {
	c := l.copies[s.ID()]
	log := c.records
	if ofGroups {
		log = c.changelog
	}
	var origin record.Offset
	if !ofGroups && s.Stream().Config.Kind != model.KindCache {
		origin = s.Stream().Origin().BaseOffset
	}
	isWhole = log.Start <= origin && !l.HasGaps(s)
	bytes := 0
	for end, step := log.End, record.Offset(firstTailStep); end > log.Start; {
		if !wantsMore(bytes) {
			return false, nil
		}
		from := end - min(step, end-log.Start)
		for ranges := []wal.MissingRange{{Shard: log.ID, From: from, To: end}}; len(ranges) > 0; {
			if err := ctx.Err(); err != nil {
				return false, err
			}
			chunk, err := l.finder.fetchFromCopy(c, log.ID&^model.LogIDBits, ranges)
			if err != nil {
				return false, err
			}
			if len(chunk) == 0 {
				isWhole = false
				break
			}
			for b := range wal.Batches(chunk) {
				if start, isGap := b.GapStart(); isGap {
					from = min(from, start)
				} else {
					visit(b)
				}
			}
			bytes += len(chunk)
			ranges, _ = RemainingRanges(ranges, chunk)
		}
		end = from
		step = min(2*step, maxTailStep)
	}
	return isWhole, nil
}
