package broker

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync/atomic"

	"felix/broker/health"
	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/wal"
	"felix/wal/record"
)

// A lane is lost when its directory is missing, empty, or has another log. A broker does not start then, unless
// Log.AcceptLostLane names the loss. The shards of the lane go on in a new log with their next life of offsets
// (record.GenerationOffsets). The catalog counts the lives, so nobody has to know how far the shards had come.

// maxLosses is how many lives fit below the offsets that the protocol keeps for itself (wire.LiveOffsetUnreached).
const maxLosses = 15

// lossName names a lane with the log that it had, so that whoever accepts a loss does not accept the next one, too.
func lossName(lane, log uint64) string { return fmt.Sprintf("%d:%016x", lane, log) }

// acceptAdvice ends a sentence about a lost lane.
func acceptAdvice(lane catalog.Lane) string {
	return "or go on without its records, with `--accept-lost-lane " + lossName(lane.ID, lane.Log) + "`"
}

// acceptedLosses returns the lanes that are lost and named by Log.AcceptLostLane. It changes nothing.
func (s *store) acceptedLosses(root string, lanes []catalog.Lane) (lost []uint64, err error) {
	if s.config.AcceptLostLane == "" {
		return nil, nil
	}
	for name := range strings.SplitSeq(s.config.AcceptLostLane, ",") {
		name = strings.TrimSpace(name)
		refuse := func(format string, args ...any) ([]uint64, error) {
			return nil, fmt.Errorf("accept_lost_lane is %q, "+format, append([]any{name}, args...)...)
		}
		i := slices.IndexFunc(lanes, func(l catalog.Lane) bool {
			return slices.ContainsFunc(append([]uint64{l.Log}, l.Lost...), func(log uint64) bool {
				return name == lossName(l.ID, log)
			})
		})
		if i < 0 {
			return refuse("which names no lane and log of this broker; leave it out, and the start says which lane is lost " +
				"and what to give")
		}
		lane := lanes[i]
		if name != lossName(lane.ID, lane.Log) {
			continue // an earlier start has done it
		}
		log, records, err := inspectLane(root, lane.ID)
		switch {
		case errors.Is(err, fs.ErrNotExist):
		case err != nil:
			return nil, err
		case log.LogID == lane.Log && log.Sequence > 0:
			return refuse("and lane %d is not lost; leave it out", lane.ID)
		case records > 0 || len(log.Corruption) > 0 || log.LogID == lane.Log:
			return refuse("and %s is not empty; move what is there elsewhere first", log.Dir)
		}
		if len(lane.Lost) == maxLosses {
			return refuse("and lane %d was lost %d times before, which is the most; begin anew in an empty data directory",
				lane.ID, maxLosses)
		}
		lost = append(lost, lane.ID)
	}
	return lost, nil
}

// inspectLane reads a lane that is not open, and counts its records.
func inspectLane(root string, id uint64) (log *wal.Inspection, records uint64, err error) {
	if log, err = wal.Inspect(nil, laneDir(root, id)); err != nil {
		return nil, 0, withoutRights(err)
	}
	for _, shard := range log.Shards {
		records += shard.Records
	}
	return log, records, nil
}

// unheard takes completions that nobody waits for.
type unheard struct{}

func (unheard) OnDurable(uint64, record.Offset, uint64, error) {}

// beginAnew makes a new log for a lost lane, in which every shard is at the beginning of its next life. The catalog has
// the loss before anything is published (settle). Until then a start can do this again, with the same offsets.
func (s *store) beginAnew(root string, lane *catalog.Lane, state *catalog.State) error {
	lane.Lost, lane.Log = append(slices.Clone(lane.Lost), lane.Log), 0
	start := record.Offset(len(lane.Lost)) * record.GenerationOffsets
	woken := make(chan struct{}, 1)
	notify := func() {
		select {
		case woken <- struct{}{}:
		default:
		}
	}
	log, _, err := wal.Open(laneDir(root, lane.ID), s.laneOptions(*lane, notify, nil, new(atomic.Int64)))
	if err != nil {
		return withoutRights(err)
	}
	shards := 0
	for stream, index := range state.ShardsIn(lane.ID) {
		for {
			first := start + state.FirstOffset(stream)
			err = log.SetStart(stream*shard.MaxShards+uint64(index), first, wal.Periodic, 0)
			if !errors.Is(err, wal.ErrBusy) {
				break
			}
			log.Commit()
			<-woken
			log.Drain(unheard{})
		}
		if err != nil {
			break
		}
		shards++
	}
	if err := errors.Join(err, log.Close()); err != nil { // Close knows of a write that failed
		return fmt.Errorf("lane %d cannot begin anew: %w", lane.ID, err)
	}
	s.log.Warn("log: a lane is lost with its records and begins anew, as accept_lost_lane says", "lane", lane.ID,
		"shards", shards, "next_offset", start)
	return nil
}

// reportLoss lists for /ready the shards of a lane that have lost their records. Whoever takes accept_lost_lane out of
// the settings has taken note.
func (s *store) reportLoss(id uint64, shards []wal.ShardState, state *catalog.State) {
	const named = 3
	var names []string
	for _, shard := range shards {
		if stream, index, side := LogShard(shard.Shard); shard.Start >= record.GenerationOffsets && !side {
			names = append(names, state.ShardName(stream, index))
		}
	}
	if s.config.AcceptLostLane == "" || len(names) == 0 {
		return
	}
	if more := len(names) - named; more > 0 {
		names = append(names[:named], fmt.Sprintf("%d more", more))
	}
	text := fmt.Sprintf("lane %d was lost, with all records until then of %s; start without "+
		"accept_lost_lane to end this warning", id, strings.Join(names, ", "))
	s.faults = append(s.faults, health.Fault{Code: health.DiskLost, Text: text})
}
