package admin

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"

	"golang.org/x/sync/errgroup"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rest"
	"felix/wal"
	"felix/wal/record"
)

// This file previews and applies resets of native and Kafka consumer groups.

// maxConcurrentShardQueries limits the shards that one request queries at a time.
const maxConcurrentShardQueries = 8

// forEachConcurrently calls visit for each index below count, on up to maxConcurrentShardQueries goroutines. It starts
// no further call after an error or the end of ctx, waits for the running calls, and returns that error.
func forEachConcurrently(ctx context.Context, count int, visit func(i int) error) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(maxConcurrentShardQueries)
	for i := range count {
		calls.Go(func() (err error) {
			if ctx.Err() == nil {
				err = visit(i)
			}
			return cmp.Or(context.Cause(ctx), err)
		})
	}
	return calls.Wait()
}

// A groupPosition is the state of a native or Kafka group in one shard.
type groupPosition struct {
	current *uint64       // all earlier records are processed; nil if the group has no position in the shard
	reached record.Offset // no later record was delivered
	// start and end are the lowest and the highest offset to which the group can move.
	start, end record.Offset
	isDense    bool // every offset from start to end has a record
}

func newGroupPosition(stream *shard.Stream, contents *wal.ShardContents) groupPosition {
	return groupPosition{
		start: max(contents.Start, stream.FirstOffset()), end: max(contents.End, stream.FirstOffset()),
		isDense: contents.RecordCount == uint64(contents.End-contents.Start),
	}
}

// checkAnyGroup is like checkNativeGroup, but accepts Kafka groups.
func (c *groupHandler) checkAnyGroup() error {
	if isKafkaGroup(c.group) {
		return nil
	}
	return c.checkNativeGroup()
}

// readPositions returns the group's position in each shard. It counts the members only for a Kafka group.
func (c *groupHandler) readPositions() (positions []groupPosition, kafkaMembers int, err error) {
	contents, err := inspect.StreamContents(c.r.Context(), c.stream)
	if err != nil {
		return nil, 0, err
	}
	for i := range contents {
		positions = append(positions, newGroupPosition(c.stream, &contents[i]))
	}
	if isKafkaGroup(c.group) {
		kafkaMembers, err = c.addKafkaPositions(positions)
		return positions, kafkaMembers, err
	}
	return positions, 0, c.addNativePositions(positions)
}

func (c *groupHandler) addNativePositions(positions []groupPosition) error {
	infos, exists, err := c.admin().Describe(c.r.Context())
	if err != nil || !exists {
		return cmp.Or(err, c.newNotFoundError())
	}
	for i := range positions { // infos is longer if the stream has just grown
		p, info := &positions[i], &infos[i]
		p.current, p.reached, p.end = new(uint64(info.Position)), info.NextOffset, max(info.Tail, p.start)
	}
	return nil
}

func (c *groupHandler) addKafkaPositions(positions []groupPosition) (members int, err error) {
	key, err := kafkaGroupKey(c.r)
	if err != nil {
		return 0, err
	}
	overview, err := c.kafkaGroups.Inspect(c.r.Context(), key)
	if err != nil {
		return 0, err
	}
	for _, topic := range overview.Topics {
		if topic.StreamID != c.stream.ID {
			continue
		}
		for index, offset := range topic.Offsets {
			if int(index) < len(positions) {
				positions[index].current, positions[index].reached = &offset, record.Offset(offset)
			}
		}
		return len(overview.Members), nil
	}
	return 0, groups.ErrNotFound
}

// parseResetTarget converts the query parameters of a preview to a position.
func parseResetTarget(r *web.Request) (*api.GroupRequest, error) {
	target, index := &api.GroupRequest{Start: r.FormValue("start")}, -1
	err := errors.Join(r.ParseTime("time", &target.Time), r.ParseInt("shard", 0, math.MaxInt32, &index))
	if index >= 0 {
		target.Shard = new(uint32(index))
	}
	if text := r.FormValue("offset"); text != "" {
		offset, offsetErr := web.ParseOffset(text)
		target.Offset, err = new(uint64(offset)), cmp.Or(err, offsetErr)
	}
	if err == nil && countPositions(target) != 1 {
		return nil, errAmbiguousPosition
	}
	return target, err
}

var errAmbiguousPosition = web.Invalidf("specify exactly one of start, offset and time")

// countPositions returns how many of the fields Start, Offset and Time are set.
func countPositions(target *api.GroupRequest) (count int) {
	for _, isSet := range []bool{target.Start != "", target.Offset != nil, !target.Time.IsZero()} {
		if isSet {
			count++
		}
	}
	return count
}

// planReset resolves target to an offset in each selected shard. positions is indexed by shard.
func (c *groupHandler) planReset(target *api.GroupRequest) (
	plan []api.ShardReset, positions []groupPosition, kafkaMembers int, err error,
) {
	// The positions are read afterwards, so that they cover these shards and offsets.
	starts, err := c.resolveStarts(target)
	if err == nil {
		positions, kafkaMembers, err = c.readPositions()
	}
	if err != nil {
		return nil, nil, 0, err
	}
	for _, index := range slices.Sorted(maps.Keys(starts)) {
		p, offset := &positions[index], starts[index].Offset
		switch {
		case starts[index].Kind == record.StartEarliest:
			offset = p.start
		case starts[index].Kind == record.StartLatest:
			offset = p.end
		case !target.Time.IsZero():
			offset = min(max(offset, p.start), p.end)
		case offset < p.start || offset > p.end:
			return nil, nil, 0, p.offsetError(index, offset)
		}
		plan = append(plan, api.ShardReset{Shard: index, CurrentOffset: p.current, NewOffset: uint64(offset)})
	}
	return plan, positions, kafkaMembers, nil
}

func (p *groupPosition) offsetError(shard uint32, offset record.Offset) error {
	return web.Invalidf("offset %d is outside shard %d; give an offset from %d to %d", offset, shard, p.start, p.end)
}

// countRecords returns the number of retained records in [from, to).
func (p *groupPosition) countRecords(ctx context.Context, s *shard.Shard, from, to record.Offset) (uint64, error) {
	from, to = max(from, p.start), min(to, p.end)
	switch {
	case from >= to:
		return 0, nil
	case p.isDense:
		return uint64(to - from), nil
	}
	return inspect.CountRecords(ctx, s, from, to)
}

// countReset returns the number of records that the group skips and repeats in each shard of plan.
func (c *groupHandler) countReset(plan []api.ShardReset, positions []groupPosition) ([]api.ShardResetPreview, error) {
	ctx, shards := c.r.Context(), make([]api.ShardResetPreview, len(plan))
	return shards, forEachConcurrently(ctx, len(plan), func(i int) (err error) {
		entry, p, s := &shards[i], &positions[plan[i].Shard], c.stream.Shards()[plan[i].Shard]
		entry.ShardReset = plan[i]
		// Without a committed offset, a Kafka consumer may start at the oldest record.
		from, to := p.start, record.Offset(entry.NewOffset)
		if p.current != nil {
			from = record.Offset(*p.current)
		}
		if from < min(to, p.reached) { // only a native group, which may have settled some of these records
			entry.SkippedRecords, err = impact.CountSkipped(ctx, s, c.group, to)
		} else {
			entry.SkippedRecords, err = p.countRecords(ctx, s, from, to)
		}
		if err == nil {
			entry.RepeatedRecords, err = p.countRecords(ctx, s, to, p.reached)
		}
		return err
	})
}

func (c *groupHandler) previewReset(_ rest.None) (api.ResetPreview, error) {
	target, err := parseResetTarget(c.r)
	if err != nil {
		return api.ResetPreview{}, err
	}
	if err := c.checkAnyGroup(); err != nil {
		return api.ResetPreview{}, err
	}
	plan, positions, members, err := c.planReset(target)
	if err != nil {
		return api.ResetPreview{}, err
	}
	preview := api.ResetPreview{Incarnation: uint64(c.stream.Incarnation()), Members: members}
	preview.Shards, err = c.countReset(plan, positions)
	if !isKafkaGroup(c.group) {
		counted := []api.Group{{Group: c.group}}
		c.countMembers(counted)
		preview.Members = counted[0].Members
	}
	return preview, err
}

// reset moves the group to one position or to the offsets of a preview, and responds with the group's new state.
func (c *groupHandler) reset(body api.GroupResetRequest) (api.Group, error) {
	target := api.GroupRequest{Start: body.Start, Offset: body.Offset, Time: body.Time, Shard: body.Shard}
	switch {
	case countPositions(&target) > 1:
		return api.Group{}, errAmbiguousPosition
	case len(body.Shards) > 0 && target != api.GroupRequest{}:
		return api.Group{}, web.Invalidf(
			"shards cannot be combined with start, offset, time or shard; give only one kind of position")
	}
	err := c.checkAnyGroup()
	switch {
	case err != nil:
	case len(body.Shards) == 0:
		err = c.resetToTarget(&target)
	default:
		err = c.applyPreview(&body)
	}
	if err != nil {
		return api.Group{}, err
	}
	return c.describe(nil)
}

// resetToTarget moves an existing group or subscription regardless of its current position.
func (c *groupHandler) resetToTarget(target *api.GroupRequest) error {
	if !isKafkaGroup(c.group) && !isReviewed(c.r) {
		if err := c.checkExists(); err != nil {
			return err
		}
		return c.seek(target)
	}
	plan, positions, _, err := c.planReset(target)
	if err != nil {
		return err
	}
	return c.applyPlan(&api.GroupResetRequest{Shards: plan, IgnoreCurrentOffsets: true}, positions)
}

// applyPreview moves the group to the offsets in body.Shards.
func (c *groupHandler) applyPreview(body *api.GroupResetRequest) error {
	positions, _, err := c.readPositions()
	if err == nil {
		err = checkResets(body.Shards, positions)
	}
	if err != nil {
		return err
	}
	return c.applyPlan(body, positions)
}

// applyPlan is the part of applyPreview that follows the validation.
func (c *groupHandler) applyPlan(body *api.GroupResetRequest, positions []groupPosition) error {
	count := func(_ context.Context, t *impact.Tally) error {
		shards, err := c.countReset(body.Shards, positions)
		t.AddReset(shards)
		return err
	}
	if err := c.review(count); err != nil {
		return err
	}
	if isKafkaGroup(c.group) {
		return c.resetKafkaGroup(body, positions)
	}
	return c.resetNativeGroup(body, positions)
}

func checkResets(resets []api.ShardReset, positions []groupPosition) error {
	seen := make(map[uint32]bool)
	for _, r := range resets {
		switch {
		case int64(r.Shard) >= int64(len(positions)) || seen[r.Shard]:
			return web.Invalidf("shard is %d; give each number from 0 to %d at most once", r.Shard, len(positions)-1)
		case record.Offset(r.NewOffset) > positions[r.Shard].end:
			return positions[r.Shard].offsetError(r.Shard, record.Offset(r.NewOffset))
		case r.CurrentOffset != nil && *r.CurrentOffset > math.MaxInt64:
			return web.Invalidf("current_offset of shard %d is %d; give the value of a preview", r.Shard,
				*r.CurrentOffset)
		}
		seen[r.Shard] = true
	}
	return nil
}

func (c *groupHandler) resetNativeGroup(body *api.GroupResetRequest, positions []groupPosition) error {
	starts := make(service.Starts)
	for _, r := range body.Shards {
		current := *positions[r.Shard].current
		isUnmoved := current == r.NewOffset || r.CurrentOffset != nil && current == *r.CurrentOffset
		if !isUnmoved && !body.IgnoreCurrentOffsets {
			return groups.ErrMoved
		}
		start := record.Start{Kind: record.StartOffset, Offset: record.Offset(r.NewOffset)}
		if start.Offset <= positions[r.Shard].start {
			start = record.Start{Kind: record.StartEarliest} // retention may be deleting that record
		}
		starts[r.Shard] = start
	}
	_, err := c.admin().Seek(c.r.Context(), starts, false)
	return err
}

func (c *groupHandler) resetKafkaGroup(body *api.GroupResetRequest, positions []groupPosition) error {
	resets := make([]groups.OffsetReset, len(body.Shards))
	for i, r := range body.Shards {
		// A consumer would replace a deleted offset according to auto.offset.reset, and could skip all records.
		offset := max(r.NewOffset, uint64(positions[r.Shard].start))
		resets[i] = groups.OffsetReset{Partition: int32(r.Shard), Offset: int64(offset)}
		switch {
		case body.IgnoreCurrentOffsets:
		case r.CurrentOffset == nil:
			resets[i].Expected = new(int64(groups.NoOffset))
		default:
			resets[i].Expected = new(int64(*r.CurrentOffset))
		}
	}
	key, err := kafkaGroupKey(c.r)
	if err != nil {
		return err
	}
	return c.kafkaGroups.Reset(c.r.Context(), key, c.stream, resets)
}
