package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/httpdata"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/wal/record"
)

// zeroUnitTrimmer removes trailing zero units from a formatted duration, so that "2h0m0s" becomes
// "2h".
var zeroUnitTrimmer = strings.NewReplacer("h0m0s", "h", "m0s", "m")

// A groupHandler serves one request about the consumer groups of a stream.
type groupHandler struct {
	service     *service.Service
	health      Health
	kafkaGroups *groups.Coordinator
	readLimiter *httpdata.ReadLimiter
	r           *web.Request // its context expires after shardRequestTimeout
	stream      *shard.Stream
	group       string // name of the group; empty if the request names none
	principal   string // of the caller
}

// withNativeGroup returns a handler that looks up the stream in the path and calls serve. It rejects
// Kafka groups, and in-memory streams, which cannot have native consumer groups.
func (s *Server) withNativeGroup[B, R any](serve func(*groupHandler, B) (R, error)) web.Handler[B, R] {
	return s.withAnyGroup(func(c *groupHandler, body B) (response R, _ error) {
		if err := c.checkNativeGroup(); err != nil {
			return response, err
		}
		return serve(c, body)
	})
}

// checkNativeGroup returns an error unless the stream can have native groups, and c.group is empty or a valid name of
// such a group.
func (c *groupHandler) checkNativeGroup() error {
	if isKafkaGroup(c.group) {
		return kafkaGroupError(c.r, c.group)
	}
	if !c.stream.Config.Durable {
		return c.newInMemoryError()
	}
	if err := record.CheckName("group", c.group); err != nil && c.group != "" {
		return web.Invalidf("%v", err)
	}
	return nil
}

func (c *groupHandler) newInMemoryError() error {
	return fmt.Errorf("%w stream %q: it is in memory, and consumer groups require a durable stream",
		catalog.ErrInvalid, c.stream.Config.Name)
}

// withAnyGroup is like withNativeGroup, but accepts every stream and group name.
func (s *Server) withAnyGroup[B, R any](serve func(*groupHandler, B) (R, error)) web.Handler[B, R] {
	return func(r *web.Request, body B) (response R, _ error) {
		stream, err := r.FindStream()
		if err != nil {
			return response, err
		}
		ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
		defer cancel()
		c := &groupHandler{
			service: s.config.Service, kafkaGroups: s.config.KafkaGroups, health: s.config.Health,
			readLimiter: s.data.Reads, r: r.WithContext(ctx),
			stream: stream, group: r.PathValue("group"), principal: r.Caller.Principal,
		}
		response, err = serve(c, body)
		return response, c.convertError(err)
	}
}

// convertError converts the errors that have another meaning for a group than in general.
func (c *groupHandler) convertError(err error) error {
	rejection, isRejection := errors.AsType[*service.Error](err)
	switch {
	case errors.Is(err, groups.ErrNotFound):
		return c.newNotFoundError()
	case errors.Is(err, groups.ErrNotEmpty):
		return fmt.Errorf("%w: group %q has active members, which would overwrite the new offsets; stop all "+
			"its consumers, wait until its state is Empty, and try again", rbac.ErrConflict, c.group)
	case errors.Is(err, groups.ErrMoved):
		return fmt.Errorf("%w: group %q has moved since the preview; stop its consumers and preview the "+
			"reset again", rbac.ErrConflict, c.group)
	case errors.Is(err, groups.ErrQuotaReached), isRejection && rejection.Kind == service.KindLimitExceeded:
		return web.NewError(http.StatusConflict, api.CodeLimitExceeded, err.Error())
	case errors.Is(err, groups.ErrWriteRate):
		return web.NewError(http.StatusTooManyRequests, api.CodeQuotaReached, err.Error())
	case !isRejection, rejection.Kind == service.KindInvalid, rejection.Kind == service.KindQuotaExceeded:
		return err
	case rejection.Kind == service.KindNotFound, rejection.Kind == service.KindGroupDeleted:
		return web.NewError(http.StatusNotFound, api.CodeNotFound, rejection.Message)
	}
	// No shard has changed, so the request may be repeated.
	return web.NewError(http.StatusServiceUnavailable, api.CodeBusy, rejection.Message)
}

func (c *groupHandler) newNotFoundError() error {
	noun := "group"
	name, isSubscription := strings.CutPrefix(c.group, record.SubscriptionPrefix)
	if isSubscription {
		noun = "subscription"
	}
	return fmt.Errorf("%s %w: %q of stream %q", noun, catalog.ErrNotFound, name, c.stream.Config.Name)
}

func (c *groupHandler) admin() service.GroupAdmin { return c.service.Group(c.stream, c.group) }

// checkExists returns an error unless a shard has the native group.
func (c *groupHandler) checkExists() error {
	_, exists, err := c.admin().Describe(c.r.Context())
	if err == nil && !exists {
		return c.newNotFoundError()
	}
	return err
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
	g.OldestUnprocessedTime = earlierTime(g.OldestUnprocessedTime, records.OldestUnprocessedTime)
}

// earlierTime returns the earlier of two times, and ignores a time that is zero.
func earlierTime(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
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

func (c *groupHandler) list(_ rest.None) (api.List[api.Group], error) {
	return web.ListPage(c.r, func(p catalog.Page) ([]api.Group, string, error) {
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

// readGroup returns the current state of the native group.
func (c *groupHandler) readGroup() (api.Group, error) {
	items, _, err := c.readPage(queue.Selection{Name: c.group, Limit: 1})
	if err != nil || len(items) == 0 {
		return api.Group{}, cmp.Or(err, c.newNotFoundError())
	}
	c.countMembers(items)
	return items[0], nil
}

func (c *groupHandler) describe(_ rest.None) (api.Group, error) {
	if isKafkaGroup(c.group) {
		return c.describeKafkaGroup()
	}
	if err := c.checkNativeGroup(); err != nil {
		return api.Group{}, err
	}
	return c.readGroup()
}

// create creates a group. If the group already exists, create changes the settings that the request has, but not the
// group's position.
func (c *groupHandler) create(body api.GroupRequest) (api.Group, error) {
	if isKafkaGroup(body.Group) {
		return api.Group{}, kafkaGroupError(c.r, body.Group)
	}
	err := cmp.Or(record.CheckName("group", body.Group), patchGroupConfig(new(queuestate.Config), &body))
	if err != nil {
		return api.Group{}, web.Invalidf("%v", err)
	}
	c.group = body.Group
	starts, err := c.resolveStarts(&body)
	if err != nil {
		return api.Group{}, err
	}
	var created bool
	if hasGroupSettings(&body) {
		patch := func(config *queuestate.Config) { _ = patchGroupConfig(config, &body) } // validated above
		created, err = c.admin().Configure(c.r.Context(), starts, patch)
	} else {
		created, err = c.admin().Seek(c.r.Context(), starts, true)
	}
	if err != nil {
		return api.Group{}, err
	}
	c.r.SetCreated(created)
	return c.readGroup()
}

// seek moves the native group or the subscription to the position in the request.
func (c *groupHandler) seek(body *api.GroupRequest) error {
	starts, err := c.resolveStarts(body)
	if err == nil {
		_, err = c.admin().Seek(c.r.Context(), starts, false)
	}
	return err
}

// selectShards returns the shard with the given index, or all shards if the index is nil.
func (c *groupHandler) selectShards(index *uint32) ([]*shard.Shard, error) {
	shards := c.stream.Shards()
	switch {
	case index == nil:
		return shards, nil
	case int64(*index) >= int64(len(shards)):
		return nil, web.Invalidf("shard is %d; give a number from 0 to %d", *index, len(shards)-1)
	}
	return shards[*index : *index+1], nil
}

// resolveStarts returns the requested position in each shard that the request selects.
func (c *groupHandler) resolveStarts(body *api.GroupRequest) (service.Starts, error) {
	shards, err := c.selectShards(body.Shard)
	position := service.GroupPosition{Start: record.Start{Kind: record.StartLatest}, Time: body.Time}
	switch {
	case err != nil:
		return nil, err
	case body.Offset != nil && len(shards) > 1:
		return nil, web.Invalidf("offset is %d, but offsets are per shard and the stream has %d shards; "+
			"specify the shard", *body.Offset, len(shards))
	case body.Offset != nil:
		position.Start = record.Start{Kind: record.StartOffset, Offset: record.Offset(*body.Offset)}
	case body.Start == "earliest":
		position.Start.Kind = record.StartEarliest
	case body.Time.IsZero() && body.Start != "latest":
		return nil, web.Invalidf("start is %q; give earliest or latest, or an offset or a time instead", body.Start)
	}
	return position.Resolve(c.r.Context(), shards)
}

// remove deletes the native group or the subscription.
func (c *groupHandler) remove(_ rest.None) (rest.None, error) {
	if isReviewed(c.r) {
		if err := c.checkExists(); err != nil {
			return nil, err
		}
		count := func(ctx context.Context, t *impact.Tally) error { return t.AddGroup(ctx, c.stream, c.group) }
		if err := c.review(count); err != nil {
			return nil, err
		}
	}
	existed, err := c.admin().Delete(c.r.Context())
	if err != nil || !existed {
		return nil, cmp.Or(err, c.newNotFoundError())
	}
	return nil, nil
}
