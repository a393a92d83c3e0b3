package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// A lane is lost if its directory is missing or empty, or contains a different log. The broker then
// starts only if StoreConfig.AcceptLostLane names the loss. The lane's shards continue in a new log,
// at the first offset of a generation (record.OffsetsPerGeneration) that no lane has had before. The
// catalog counts the generations, so offsets are never reused even though the last offsets are unknown
// and the shards may have come from other lanes.

// maxOffsetGeneration limits how many starts can recreate lost lanes. Each such start moves their
// shards to a higher range of offsets, and further ranges would reach the offsets that the wire
// protocol reserves.
const maxOffsetGeneration = 15

// LostLaneID returns the value of accept_lost_lane that accepts the loss of a lane. It includes the
// log's ID, so that a setting left in place does not accept a later loss too.
func LostLaneID(laneID, logID uint64) string { return fmt.Sprintf("%d:%016x", laneID, logID) }

// lostLaneAdvice returns the last clause of an error message about a lost lane.
func lostLaneAdvice(lane catalog.Lane) string {
	return "or continue without its records by passing `--accept-lost-lane " + LostLaneID(lane.ID, lane.LogID) + "`"
}

// acceptedLostLanes returns the IDs of the lanes that are lost and named in AcceptLostLane. It does
// not modify any file.
func (s *Store) acceptedLostLanes(root string, state *catalog.State) (lost []uint64, err error) {
	lanes := state.Lanes()
	if s.config.AcceptLostLane == "" {
		return nil, nil
	}
	for name := range strings.SplitSeq(s.config.AcceptLostLane, ",") {
		name = strings.TrimSpace(name)
		reject := func(format string, args ...any) ([]uint64, error) {
			return nil, fmt.Errorf("accept_lost_lane %q: %s", name, fmt.Sprintf(format, args...))
		}
		i := slices.IndexFunc(lanes, func(l catalog.Lane) bool {
			return slices.ContainsFunc(append([]uint64{l.LogID}, l.LostLogIDs...), func(logID uint64) bool {
				return name == LostLaneID(l.ID, logID)
			})
		})
		if i < 0 && namesRemovedLane(name, state) {
			continue
		}
		if i < 0 {
			return reject("no such lane and log on this broker; start without the setting to see which " +
				"lane is lost and which value to use")
		}
		lane := lanes[i]
		if name != LostLaneID(lane.ID, lane.LogID) {
			continue // an earlier start has already recreated the lane
		}
		log, records, err := inspectLane(root, lane.ID)
		switch {
		case errors.Is(err, fs.ErrNotExist):
		case err != nil:
			return nil, err
		case log.LogID == lane.LogID && log.LastSequence > 0:
			return reject("lane %d is not lost; remove the setting", lane.ID)
		case records > 0 || len(log.Corruption) > 0 || log.LogID == lane.LogID:
			return reject("%s is not empty; move its contents elsewhere first", log.Dir)
		}
		if state.MaxOffsetGeneration() >= maxOffsetGeneration {
			return reject("lanes were already lost %d times, which is the limit; start with an empty "+
				"data directory", maxOffsetGeneration)
		}
		lost = append(lost, lane.ID)
	}
	return lost, nil
}

// namesRemovedLane reports whether a value of accept_lost_lane refers to a lane that was removed since.
func namesRemovedLane(name string, state *catalog.State) bool {
	digits, _, _ := strings.Cut(name, ":")
	id, err := strconv.ParseUint(digits, 10, 64)
	return err == nil && id < state.RemovedLanes().NextID &&
		!slices.ContainsFunc(state.Lanes(), func(l catalog.Lane) bool { return l.ID == id })
}

// noopDurabilityHandler ignores a lane's durability notifications.
type noopDurabilityHandler struct{}

func (noopDurabilityHandler) OnDurable(uint64, record.Offset, uint64, error) {}

// recreateLostLane creates a new log for a lost lane. Every shard in it starts at a new range of
// offsets, above all offsets that the lost log can have used. AttachCatalog records the loss before
// any publish is accepted. If the broker crashes before that, the next start repeats this step with
// the same offsets.
func (s *Store) recreateLostLane(root string, lane *catalog.Lane, generation int, state *catalog.State) error {
	skipped := make([]uint64, generation-1-len(lane.LostLogIDs))
	lane.LostLogIDs = slices.Concat(lane.LostLogIDs, skipped, []uint64{lane.LogID})
	lane.LogID = 0
	start := record.Offset(len(lane.LostLogIDs)) * record.OffsetsPerGeneration
	woken := make(chan struct{}, 1)
	notify := func() {
		pace.Wake(woken)
	}
	log, _, err := wal.Open(LanePath(root, lane.ID), s.laneOptions(*lane, notify, nil))
	if err != nil {
		return withPermissionAdvice(err)
	}
	shards := 0
	for stream, index := range state.ShardsIn(lane.ID) {
		for {
			first := start + state.FirstOffset(stream)
			id := model.StorageID(stream, index, state.PlacementOf(stream, index).Generation)
			err = log.SetStart(id, first, wal.Periodic, 0)
			if !errors.Is(err, wal.ErrBusy) {
				break
			}
			log.Commit()
			<-woken
			log.Drain(noopDurabilityHandler{})
		}
		if err != nil {
			break
		}
		shards++
	}
	if err := errors.Join(err, log.Close()); err != nil { // Close reports failed writes
		return fmt.Errorf("recreate lost lane %d: %w", lane.ID, err)
	}
	s.log.Warn("log: recreated a lost lane without its records, as accept_lost_lane allows",
		"lane", lane.ID, "shards", shards, "next_offset", start)
	return nil
}

// reportLostLane adds a fault that names the shards of a lane that have lost their records. The
// operator acknowledges the fault by removing accept_lost_lane from the settings.
func (s *Store) reportLostLane(id uint64, shards []wal.ShardState, state *catalog.State) {
	const maxNames = 3
	var names []string
	for _, shard := range shards {
		stream, index, isState := DecodeLogShardID(shard.Shard)
		if shard.Start >= record.OffsetsPerGeneration && !isState {
			names = append(names, state.ShardName(stream, index))
		}
	}
	if s.config.AcceptLostLane == "" || len(names) == 0 {
		return
	}
	if more := len(names) - maxNames; more > 0 {
		names = append(names[:maxNames], fmt.Sprintf("%d more", more))
	}
	text := fmt.Sprintf("lane %d was lost, with all earlier records of %s; restart without "+
		"accept_lost_lane to clear this warning", id, strings.Join(names, ", "))
	s.lostLaneFaults = append(s.lostLaneFaults, health.Fault{Code: health.DiskLost, Text: text})
}
