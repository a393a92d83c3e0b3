package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"

	"golang.org/x/sync/errgroup"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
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

// readPositions returns the group's position in each shard. It counts the members only for a Kafka group.
func (c *groupHandler) readPositions() (positions []groupPosition, kafkaMembers int, ok bool) {
	if !isKafkaGroup(c.group) && !c.requireNativeGroup() {
		return nil, 0, false
	}
	contents, err := inspect.StreamContents(c.r.Context(), c.stream)
	if err != nil {
		c.fail(err)
		return nil, 0, false
	}
	for i := range contents {
		positions = append(positions, newGroupPosition(c.stream, &contents[i]))
	}
	if isKafkaGroup(c.group) {
		kafkaMembers, err = c.addKafkaPositions(positions)
	} else {
		err = c.addNativePositions(positions)
	}
	if err != nil {
		c.failReset(err)
	}
	return positions, kafkaMembers, err == nil
}

func (c *groupHandler) addNativePositions(positions []groupPosition) error {
	selection := queue.Selection{Name: c.group, Limit: 1, Kind: queue.OnlyGroups}
	views, _, err := queue.List(c.r.Context(), c.stream, selection)
	if err != nil {
		return err
	}
	if len(views) == 0 {
		return groups.ErrNotFound
	}
	for _, v := range views {
		if int(v.Shard) < len(positions) { // the stream may have just grown
			p := &positions[v.Shard]
			p.current, p.reached, p.end = new(uint64(v.Position)), v.NextOffset, max(v.Tail, p.start)
		}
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

// failReset is like fail, but explains the errors of package groups, which both kinds of group use here.
func (c *groupHandler) failReset(err error) {
	switch {
	case errors.Is(err, groups.ErrNotFound):
		c.writeNotFound()
	case errors.Is(err, groups.ErrNotEmpty):
		c.fail(fmt.Errorf("%w: group %q has active members, which would overwrite the new offsets; stop all its "+
			"consumers, wait until its state is Empty, and try again", rbac.ErrConflict, c.group))
	case errors.Is(err, groups.ErrMoved):
		c.fail(fmt.Errorf("%w: group %q has moved since the preview; stop its consumers and preview the reset again",
			rbac.ErrConflict, c.group))
	case errors.Is(err, groups.ErrQuotaReached):
		writeError(c.w, http.StatusConflict, api.CodeLimitExceeded, err.Error())
	case errors.Is(err, groups.ErrWriteRate):
		writeError(c.w, http.StatusTooManyRequests, api.CodeQuotaReached, err.Error())
	default:
		c.fail(err)
	}
}

// parseResetTarget converts the query parameters of a preview to a position.
func parseResetTarget(r *http.Request) (*api.GroupRequest, error) {
	target, index := &api.GroupRequest{Start: r.FormValue("start")}, -1
	err := errors.Join(parseTimeParam(r, "time", &target.Time), parseIntParam(r, "shard", 0, math.MaxInt32, &index))
	if index >= 0 {
		target.Shard = new(uint32(index))
	}
	if text := r.FormValue("offset"); text != "" {
		offset, offsetErr := parseOffset(text)
		target.Offset, err = new(uint64(offset)), cmp.Or(err, offsetErr)
	}
	given := 0
	for _, name := range []string{"start", "offset", "time"} {
		if r.FormValue(name) != "" {
			given++
		}
	}
	if given != 1 {
		return nil, errors.New("specify exactly one of start, offset and time")
	}
	return target, err
}

// planReset resolves target to an offset in each selected shard. positions is indexed by shard.
func (c *groupHandler) planReset(target *api.GroupRequest) (
	plan []api.ShardReset, positions []groupPosition, kafkaMembers int, ok bool,
) {
	// The positions are read afterwards, so that they cover these shards and offsets.
	shards, starts, ok := c.resolveStarts(target)
	if ok {
		positions, kafkaMembers, ok = c.readPositions()
	}
	if !ok {
		return nil, nil, 0, false
	}
	for i, s := range shards {
		p, offset := &positions[s.Index()], starts[i].Offset
		switch {
		case starts[i].Kind == record.StartEarliest:
			offset = p.start
		case starts[i].Kind == record.StartLatest:
			offset = p.end
		case !target.Time.IsZero():
			offset = min(max(offset, p.start), p.end)
		case offset < p.start || offset > p.end:
			c.rejectOffset(s.Index(), offset, p)
			return nil, nil, 0, false
		}
		plan = append(plan, api.ShardReset{Shard: s.Index(), CurrentOffset: p.current, NewOffset: uint64(offset)})
	}
	return plan, positions, kafkaMembers, true
}

func (c *groupHandler) rejectOffset(shard uint32, offset record.Offset, p *groupPosition) {
	c.rejectInvalid("offset %d is outside shard %d; give an offset from %d to %d", offset, shard, p.start, p.end)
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

func (c *groupHandler) previewReset() {
	target, err := parseResetTarget(c.r)
	if err != nil {
		writeFailure(c.w, fmt.Errorf("%w: %w", catalog.ErrInvalid, err))
		return
	}
	plan, positions, members, ok := c.planReset(target)
	if !ok {
		return
	}
	ctx := c.r.Context()
	preview := api.ResetPreview{
		Incarnation: uint64(c.stream.Incarnation()), Members: members, Shards: make([]api.ShardResetPreview, len(plan)),
	}
	err = forEachConcurrently(ctx, len(plan), func(i int) (err error) {
		entry, p, s := &preview.Shards[i], &positions[plan[i].Shard], c.stream.Shards()[plan[i].Shard]
		entry.ShardReset = plan[i]
		if p.current == nil {
			return nil
		}
		entry.SkippedRecords, err = p.countRecords(ctx, s, record.Offset(*p.current), record.Offset(entry.NewOffset))
		if err == nil {
			entry.RepeatedRecords, err = p.countRecords(ctx, s, record.Offset(entry.NewOffset), p.reached)
		}
		return err
	})
	if !isKafkaGroup(c.group) {
		counted := []api.Group{{Group: c.group}}
		c.countMembers(counted)
		preview.Members = counted[0].Members
	}
	writeResult(c.w, preview, err)
}

// reset moves the group to one position or to the offsets of a preview, and responds with the group's new state.
func (c *groupHandler) reset() {
	var body api.GroupResetRequest
	if !readBody(c.w, c.r, &body) {
		return
	}
	target := api.GroupRequest{Start: body.Start, Offset: body.Offset, Time: body.Time, Shard: body.Shard}
	var ok bool
	switch {
	case len(body.Shards) == 0:
		ok = c.resetToTarget(&target)
	case target != api.GroupRequest{}:
		c.rejectInvalid("shards cannot be combined with start, offset, time or shard; give only one kind of position")
	default:
		ok = c.applyPreview(&body)
	}
	if ok {
		c.describe()
	}
}

// resetToTarget moves the group regardless of its current position. If it fails, it responds with an error.
func (c *groupHandler) resetToTarget(target *api.GroupRequest) bool {
	if isKafkaGroup(c.group) {
		plan, positions, _, ok := c.planReset(target)
		return ok && c.resetKafkaGroup(&api.GroupResetRequest{Shards: plan, IgnoreCurrentOffsets: true}, positions)
	}
	if !c.requireNativeGroup() || !c.requireGroup() {
		return false
	}
	_, ok := c.seek(target, false)
	return ok
}

// applyPreview moves the group to the offsets in body.Shards. If it fails, it responds with an error.
func (c *groupHandler) applyPreview(body *api.GroupResetRequest) bool {
	positions, _, ok := c.readPositions()
	if !ok || !c.checkReset(body.Shards, positions) {
		return false
	}
	if isKafkaGroup(c.group) {
		return c.resetKafkaGroup(body, positions)
	}
	return c.resetNativeGroup(body, positions)
}

// checkReset reports whether the resets are valid. If not, it responds with an error.
func (c *groupHandler) checkReset(resets []api.ShardReset, positions []groupPosition) bool {
	seen := make(map[uint32]bool)
	for _, r := range resets {
		switch {
		case int64(r.Shard) >= int64(len(positions)) || seen[r.Shard]:
			c.rejectInvalid("shard is %d; give each number from 0 to %d at most once", r.Shard, len(positions)-1)
		case record.Offset(r.NewOffset) > positions[r.Shard].end:
			c.rejectOffset(r.Shard, record.Offset(r.NewOffset), &positions[r.Shard])
		case r.CurrentOffset != nil && *r.CurrentOffset > math.MaxInt64:
			c.rejectInvalid("current_offset of shard %d is %d; give the value of a preview", r.Shard, *r.CurrentOffset)
		default:
			seen[r.Shard] = true
			continue
		}
		return false
	}
	return true
}

func (c *groupHandler) resetNativeGroup(body *api.GroupResetRequest, positions []groupPosition) bool {
	var shards []*shard.Shard
	for _, r := range body.Shards {
		current := positions[r.Shard].current
		isUnmoved := current != nil && (*current == r.NewOffset || r.CurrentOffset != nil && *current == *r.CurrentOffset)
		if !isUnmoved && !body.IgnoreCurrentOffsets {
			c.failReset(groups.ErrMoved)
			return false
		}
		shards = append(shards, c.stream.Shards()[r.Shard])
	}
	_, ok := c.sendToShards(shards, func(i int) queue.Admin {
		start := record.Start{Kind: record.StartOffset, Offset: record.Offset(body.Shards[i].NewOffset)}
		if start.Offset <= positions[body.Shards[i].Shard].start {
			start = record.Start{Kind: record.StartEarliest} // retention may be deleting that record
		}
		return queue.Admin{Op: queue.Seek, Start: start}
	})
	return ok
}

func (c *groupHandler) resetKafkaGroup(body *api.GroupResetRequest, positions []groupPosition) bool {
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
	if err == nil {
		err = c.kafkaGroups.Reset(c.r.Context(), key, c.stream, resets)
	}
	if err != nil {
		c.failReset(err)
	}
	return err == nil
}
