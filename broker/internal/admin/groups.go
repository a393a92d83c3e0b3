package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// zeroUnitTrimmer removes trailing zero units from a formatted duration, so that "2h0m0s" becomes
// "2h".
var zeroUnitTrimmer = strings.NewReplacer("h0m0s", "h", "m0s", "m")

// A groupHandler serves one request about the consumer groups of a stream. A method that reports
// failure has already written the error response.
type groupHandler struct {
	catalog        *catalog.Catalog
	service        *service.Service
	health         Health
	kafkaGroups    *groups.Coordinator
	readLimiter    *readLimiter
	w              http.ResponseWriter
	r              *http.Request // its context expires after shardRequestTimeout
	stream         *shard.Stream
	group          string // name of the group; empty if the request names none
	appliedSummary string // describes the changes applied so far, for error messages
}

// withGroupHandler returns a handler that looks up the stream in the path and calls serve. It rejects
// Kafka groups, and in-memory streams, which cannot have native consumer groups.
func (s *Server) withGroupHandler(serve func(c *groupHandler)) http.HandlerFunc {
	return s.withAnyGroupHandler(func(c *groupHandler) {
		if c.requireNativeGroup() {
			serve(c)
		}
	})
}

// requireNativeGroup reports whether the stream can have native groups, and c.group is empty or a valid name of
// such a group. If not, it responds with an error.
func (c *groupHandler) requireNativeGroup() bool {
	if isKafkaGroup(c.group) {
		rejectKafkaGroup(c.w, c.r, c.group)
		return false
	}
	if !c.stream.Config.Durable {
		writeFailure(c.w, c.newInMemoryError())
		return false
	}
	if err := record.CheckName("group", c.group); err != nil && c.group != "" {
		c.rejectInvalid("%v", err)
		return false
	}
	return true
}

func (c *groupHandler) newInMemoryError() error {
	return fmt.Errorf("%w stream %q: it is in memory, and consumer groups require a durable stream",
		catalog.ErrInvalid, c.stream.Config.Name)
}

// withAnyGroupHandler is like withGroupHandler, but accepts every stream and group name.
func (s *Server) withAnyGroupHandler(serve func(c *groupHandler)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		stream, err := s.findStream(r)
		if err != nil {
			writeFailure(w, err)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
		defer cancel()
		serve(&groupHandler{
			catalog: s.config.Catalog, kafkaGroups: s.config.KafkaGroups,
			service: s.config.Service, health: s.config.Health, readLimiter: s.scanLimiter, w: w, r: r.WithContext(ctx),
			stream: stream, group: r.PathValue("group"),
		})
	}
}

func (c *groupHandler) rejectInvalid(format string, args ...any) {
	writeInvalid(c.w, format, args...)
}

// sendToShards sends request(i) to shards[i], for all shards concurrently, and waits for the
// responses. It fails if any shard fails.
func (c *groupHandler) sendToShards(shards []*shard.Shard, request func(i int) queue.Admin) (
	responses []*queue.Admin, ok bool,
) {
	for i := range shards {
		r := request(i)
		r.Group = c.group
		responses = append(responses, &r)
	}
	if len(responses) == 0 {
		return nil, true
	}
	changes := !responses[0].Op.IsQuery()
	if err := c.service.DoGroups(c.r.Context(), shards, responses); err != nil {
		if changes {
			c.appendToSummary("the change may have been applied to some shards")
		}
		c.fail(err)
		return nil, false
	}
	if changes {
		c.summarizeOutcomes(responses)
	}
	for i, r := range responses {
		var failure *service.Error
		if !errors.As(service.GroupError(shards[i], r.Group, &r.Status), &failure) {
			continue
		}
		c.failInShard(failure)
		return nil, false
	}
	return responses, true
}

// failInShard sends the error response for a request that a shard has rejected.
func (c *groupHandler) failInShard(failure *service.Error) {
	message := failure.Message
	if c.appliedSummary != "" {
		writePartialFailure(c.w, c.appliedSummary, message)
		return
	}
	switch failure.Kind {
	case service.KindNotFound, service.KindGroupDeleted:
		writeError(c.w, http.StatusNotFound, api.CodeNotFound, message)
	case service.KindInvalid:
		writeError(c.w, http.StatusBadRequest, api.CodeInvalidRequest, message)
	case service.KindLimitExceeded:
		writeError(c.w, http.StatusConflict, api.CodeLimitExceeded, message)
	default:
		writeError(c.w, http.StatusServiceUnavailable, api.CodeBusy, message)
	}
}

// summarizeOutcomes counts the per-shard requests that took effect or have an unknown outcome, and
// appends the counts to c.appliedSummary.
func (c *groupHandler) summarizeOutcomes(requests []*queue.Admin) {
	applied, unknown := 0, 0
	for _, r := range requests {
		switch r.Outcome {
		case model.Succeeded:
			if r.Applied || r.Op != queue.Seek && r.Op != queue.Delete {
				applied++
			}
		case model.OutcomeUnknown, model.LeaderLost:
			unknown++
		}
	}
	change := groupOpResultPhrases[requests[0].Op]
	if applied > 0 {
		c.appendToSummary(fmt.Sprintf("%d of %d %s", applied, len(requests), change))
	}
	if unknown > 0 {
		c.appendToSummary(fmt.Sprintf("possibly %d of %d %s", unknown, len(requests), change))
	}
}

// groupOpResultPhrases describes the effect of each consumer group operation. The error message for
// a partial failure uses it after a count, as in "2 of 4 shards have the new position".
var groupOpResultPhrases = map[queue.AdminOp]string{
	queue.Seek:              "shards have the new position",
	queue.Delete:            "shards have deleted the group",
	queue.Redrive:           "dead letters were redriven",
	queue.DiscardDeadLetter: "dead letters were discarded",
}

func (c *groupHandler) appendToSummary(text string) {
	if c.appliedSummary != "" {
		c.appliedSummary += "; "
	}
	c.appliedSummary += text
}

// fail sends an error response for err. If some changes have already been applied, the response
// also describes them.
func (c *groupHandler) fail(err error) {
	if c.appliedSummary == "" {
		writeFailure(c.w, err)
		return
	}
	writePartialFailure(c.w, c.appliedSummary, err.Error())
}

// writePartialFailure sends the error response for a request that was applied only in part. The
// argument progress describes the applied changes, and cause describes the failure.
func writePartialFailure(w http.ResponseWriter, progress, cause string) {
	writeError(w, http.StatusServiceUnavailable, api.CodeIncomplete, progress+"; then: "+cause)
}

// findGroup returns a slice that contains the requested group, or is empty if the group does not
// exist.
func (c *groupHandler) findGroup() (items []api.Group, ok bool) {
	items, _, err := c.readPage(queue.Selection{Name: c.group, Limit: 1})
	if err != nil {
		c.fail(err)
		return nil, false
	}
	return items, true
}

// readPage returns the selected groups, sorted by name, and the cursor of the next page.
func (c *groupHandler) readPage(selection queue.Selection) (items []api.Group, next string, err error) {
	selection.Kind = queue.OnlyGroups
	views, next, err := queue.List(c.r.Context(), c.stream, selection)
	if err != nil {
		return nil, "", err
	}
	for _, v := range views {
		// addGroupShard reads a record for each view, which can take long in total.
		if err := c.r.Context().Err(); err != nil {
			return nil, "", err
		}
		if n := len(items); n == 0 || items[n-1].Group != v.Name {
			items = append(items, api.Group{Group: v.Name})
		}
		g := &items[len(items)-1]
		addGroupSettings(g, &v.Config)
		addGroupShard(c.r.Context(), g, c.stream.Shards()[v.Shard], &v.Info)
	}
	return items, next, nil
}

// addGroupShard appends the group's state in one shard to g.Shards and adds it to the totals of g.
func addGroupShard(ctx context.Context, g *api.Group, shard *shard.Shard, i *queue.Info) {
	records := api.GroupCounts{
		Lag: i.Lag(), InFlight: i.InFlight, AwaitingRedelivery: i.AwaitingRedelivery,
		DeadLetters: i.DeadLetters, DeadLetterBytes: i.DeadLetterBytes, LostRecords: i.LostRecords,
		Delayed: i.Delayed, KeyBlocked: i.KeyBlocked, BacklogFull: i.BacklogFull,
		OldestUnprocessedTime: inspect.FirstAppendTime(ctx, shard, i.Position, i.Tail),
	}
	g.Shards = append(g.Shards, api.GroupShard{
		Shard: shard.Index(), Position: uint64(i.Position), Tail: uint64(i.Tail), GroupCounts: records,
	})
	g.Lag += records.Lag
	g.InFlight += records.InFlight
	g.AwaitingRedelivery += records.AwaitingRedelivery
	g.Delayed += records.Delayed
	g.KeyBlocked += records.KeyBlocked
	g.BacklogFull = g.BacklogFull || records.BacklogFull
	g.DeadLetters += records.DeadLetters
	g.DeadLetterBytes += records.DeadLetterBytes
	g.LostRecords += records.LostRecords
	if at := records.OldestUnprocessedTime; !at.IsZero() &&
		(g.OldestUnprocessedTime.IsZero() || at.Before(g.OldestUnprocessedTime)) {
		g.OldestUnprocessedTime = at
	}
}

func (c *groupHandler) streamName() health.StreamName {
	config := &c.stream.Config
	return health.StreamName{Tenant: config.Tenant, Namespace: config.Namespace, Stream: config.Name}
}

// countMembers sets the number of members in each of the native groups.
func (c *groupHandler) countMembers(items []api.Group) {
	stream := c.streamName()
	counts := c.health.GroupMembers(c.r.Context(), stream)
	for i := range items {
		items[i].Members = counts[health.GroupName{StreamName: stream, Group: health.Sanitize(items[i].Group)}]
	}
}

func (c *groupHandler) list() {
	writeList(c.w, c.r, func(p catalog.Page) ([]api.Group, string, error) {
		selection := queue.Selection{After: p.After, Limit: cmp.Or(p.Limit, catalog.DefaultPageSize)}
		if !c.stream.Config.Durable {
			items, next, err := c.addKafkaGroups(nil, "", selection)
			if err == nil && len(items) == 0 && p.After == "" {
				err = c.newInMemoryError()
			}
			return items, next, err
		}
		items, next, err := c.readPage(selection)
		if err != nil {
			return nil, "", err
		}
		c.countMembers(items)
		return c.addKafkaGroups(items, next, selection)
	}, func(g api.Group) api.Group {
		g.Shards = nil
		return g
	})
}

// writeGroup responds with the current state of the group.
func (c *groupHandler) writeGroup(status int) {
	items, ok := c.findGroup()
	switch {
	case !ok:
	case len(items) == 0:
		c.writeNotFound()
	default:
		c.countMembers(items)
		writeJSON(c.w, status, items[0])
	}
}

func (c *groupHandler) describe() {
	if isKafkaGroup(c.group) {
		c.describeKafkaGroup()
	} else if c.requireNativeGroup() {
		c.writeGroup(http.StatusOK)
	}
}

func (c *groupHandler) writeNotFound() {
	writeFailure(c.w, fmt.Errorf("group %w: %q of stream %q", catalog.ErrNotFound, c.group, c.stream.Config.Name))
}

// requireGroup reports whether the group exists in any shard. If not, it responds with an error.
func (c *groupHandler) requireGroup() bool {
	items, ok := c.findGroup()
	if ok && len(items) == 0 {
		c.writeNotFound()
		return false
	}
	return ok
}

// create creates a group. If the group already exists, create changes its settings but not its
// position.
func (c *groupHandler) create() {
	body := api.GroupRequest{Start: "earliest"}
	if !readBody(c.w, c.r, &body) {
		return
	}
	if isKafkaGroup(body.Group) {
		rejectKafkaGroup(c.w, c.r, body.Group)
		return
	}
	if err := record.CheckName("group", body.Group); err != nil {
		c.rejectInvalid("%v", err)
		return
	}
	c.group = body.Group
	var moved, ok bool
	if hasGroupSettings(&body) {
		moved, ok = c.configure(&body)
	} else {
		moved, ok = c.seek(&body, true)
	}
	if !ok {
		return
	}
	status := http.StatusOK
	if moved {
		status = http.StatusCreated
	}
	c.writeGroup(status)
}

// seek moves the group to the position in the request. With onlyIfNew, it skips the shards in which
// the group already exists. The first result reports whether any shard was changed.
func (c *groupHandler) seek(body *api.GroupRequest, onlyIfNew bool) (moved, ok bool) {
	shards, starts, ok := c.resolveStarts(body)
	if !ok {
		return false, false
	}
	responses, ok := c.sendToShards(shards, func(i int) queue.Admin {
		return queue.Admin{Op: queue.Seek, Start: starts[i], OnlyIfNewGroup: onlyIfNew}
	})
	return slices.ContainsFunc(responses, func(r *queue.Admin) bool { return r.Applied }), ok
}

// resolveStarts returns the shards that the request selects, and the requested position in each.
func (c *groupHandler) resolveStarts(body *api.GroupRequest) (shards []*shard.Shard, starts []record.Start, ok bool) {
	shards = c.stream.Shards()
	if body.Shard != nil {
		if int(*body.Shard) >= len(shards) {
			c.rejectInvalid("shard is %d; give a number from 0 to %d", *body.Shard, len(shards)-1)
			return nil, nil, false
		}
		shards = shards[*body.Shard : *body.Shard+1]
	}
	start := record.Start{Kind: record.StartLatest}
	switch {
	case body.Offset != nil && len(shards) > 1:
		c.rejectInvalid("offset is %d, but offsets are per shard and the stream has %d shards; specify the shard",
			*body.Offset, len(shards))
		return nil, nil, false
	case body.Offset != nil:
		start = record.Start{Kind: record.StartOffset, Offset: record.Offset(*body.Offset)}
	case body.Time.IsZero() && body.Start == "earliest":
		start.Kind = record.StartEarliest
	case body.Time.IsZero() && body.Start != "latest":
		c.rejectInvalid("start is %q; give earliest or latest, or an offset or a time instead", body.Start)
		return nil, nil, false
	}
	// Resolve all times first, so that a failed lookup moves no shard.
	starts = slices.Repeat([]record.Start{start}, len(shards))
	if body.Time.IsZero() {
		return shards, starts, true
	}
	err := forEachConcurrently(c.r.Context(), len(shards), func(i int) error {
		first, _, err := inspect.OffsetForTime(c.r.Context(), shards[i], body.Time.UnixMicro())
		if err != nil {
			return fmt.Errorf("look up offset by time in shard %d: %w", shards[i].Index(), err)
		}
		// Without such a record, first is the end at the time of the lookup. "latest" would skip newer records.
		starts[i] = record.Start{Kind: record.StartOffset, Offset: max(first, c.stream.FirstOffset())}
		return nil
	})
	if err != nil {
		c.fail(err)
		return nil, nil, false
	}
	return shards, starts, true
}

func (c *groupHandler) remove() {
	responses, ok := c.sendToShards(c.stream.Shards(), func(int) queue.Admin {
		return queue.Admin{Op: queue.Delete}
	})
	switch {
	case !ok:
	case slices.ContainsFunc(responses, func(r *queue.Admin) bool { return r.Applied }):
		c.w.WriteHeader(http.StatusNoContent)
	default:
		c.writeNotFound()
	}
}

// deadLetterBatchSize is the number of dead letters that are redriven or discarded concurrently.
const deadLetterBatchSize = 512

// fetchDeadLetters returns the group's dead letters, in one response per shard.
func (c *groupHandler) fetchDeadLetters() (responses []*queue.Admin, ok bool) {
	return c.sendToShards(c.stream.Shards(), func(int) queue.Admin {
		return queue.Admin{Op: queue.ListDeadLetters}
	})
}

// redriveOrDiscardHandler returns a handler that redrives or discards, depending on op, one dead letter
// or all dead letters.
func redriveOrDiscardHandler(op queue.AdminOp) func(c *groupHandler) {
	return func(c *groupHandler) {
		var body api.DeadLetterRequest
		if !readBody(c.w, c.r, &body) {
			return
		}
		if body.All == (body.Offset != nil) {
			c.rejectInvalid("specify either the offset and shard of one dead letter, or all: true")
			return
		}
		index := int(*cmp.Or(body.Shard, new(uint32)))
		if index >= len(c.stream.Shards()) {
			c.rejectInvalid("shard is %d; give a number from 0 to %d", index, len(c.stream.Shards())-1)
			return
		}
		var shards []*shard.Shard
		var offsets []record.Offset
		if body.Offset != nil {
			shards, offsets = c.stream.Shards()[index:index+1], []record.Offset{record.Offset(*body.Offset)}
		} else {
			responses, ok := c.fetchDeadLetters()
			if !ok {
				return
			}
			for i, r := range responses {
				if body.Shard != nil && i != index {
					continue
				}
				for _, letter := range r.DeadLetters {
					shards = append(shards, c.stream.Shards()[i])
					offsets = append(offsets, letter.Offset)
				}
			}
		}
		if (len(offsets) == 0 || body.Offset != nil) && !c.requireGroup() {
			return
		}
		for first := 0; first < len(offsets); first += deadLetterBatchSize {
			batch := shards[first:min(first+deadLetterBatchSize, len(shards))]
			responses, ok := c.sendToShards(batch, func(i int) queue.Admin {
				return queue.Admin{Op: op, Offset: offsets[first+i]}
			})
			if !ok {
				return
			}
			if body.Offset != nil && !responses[0].Applied {
				c.rejectInvalid("shard %d has no dead letter at offset %d; list them first", index, *body.Offset)
				return
			}
			c.appliedSummary = "" // one total replaces the counts of the batches
			c.appendToSummary(fmt.Sprintf("%d of %d %s", first+len(batch), len(offsets), groupOpResultPhrases[op]))
		}
		writeJSON(c.w, http.StatusOK, api.DeadLetterResult{AffectedCount: len(offsets)})
	}
}
