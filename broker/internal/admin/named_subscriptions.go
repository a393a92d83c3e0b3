package admin

import (
	"cmp"
	"context"
	"errors"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rest"
	"felix/wal/record"
)

// A namedHandler serves one request about the named subscriptions of a stream. The embedded handler
// addresses the group that stores the subscription's positions.
type namedHandler struct {
	*groupHandler
	name string // empty if the request names no subscription
}

// withSubscription returns a handler that looks up the stream in the path, checks the subscription's
// name, and calls serve.
func (s *Server) withSubscription[B, R any](serve func(*namedHandler, B) (R, error)) web.Handler[B, R] {
	return s.withAnyGroup(func(c *groupHandler, body B) (response R, _ error) {
		name := c.r.PathValue("name")
		if err := service.CheckNamedSubscription(c.stream, name); err != nil && name != "" {
			return response, err
		}
		c.group = record.SubscriptionPrefix + name
		return serve(&namedHandler{c, name}, body)
	})
}

// readSubscriptions returns the selected subscriptions, sorted by name, and the cursor of the next page.
func (c *namedHandler) readSubscriptions(selection queue.Selection) ([]api.NamedSubscription, string, error) {
	page, next, err := service.ListNamedSubscriptions(c.r.Context(), c.stream, selection)
	if err != nil {
		return nil, "", err
	}
	var all []api.NamedSubscription
	for _, s := range page {
		item := api.NamedSubscription{Name: s.Name, Lag: s.Lag, LostRecords: s.LostRecords}
		for _, v := range s.Shards {
			// Reading a record of each shard can take long in total.
			if err := c.r.Context().Err(); err != nil {
				return nil, "", err
			}
			item.Shards = append(item.Shards, api.NamedSubscriptionShard{
				Shard: v.Shard, Position: uint64(v.Position), Tail: uint64(v.Tail), Lag: v.Lag(),
			})
			appended := inspect.FirstAppendTime(c.r.Context(), c.stream.Shards()[v.Shard], v.Position, v.Tail)
			item.OldestUnprocessedTime = earlierTime(item.OldestUnprocessedTime, appended)
		}
		all = append(all, item)
	}
	return all, next, nil
}

func (c *namedHandler) listSubscriptions(_ rest.None) (api.List[api.NamedSubscription], error) {
	return web.ListPage(c.r, func(p catalog.Page) ([]api.NamedSubscription, string, error) {
		limit := cmp.Or(p.Limit, catalog.DefaultPageSize)
		return c.readSubscriptions(queue.Selection{After: p.After, Limit: limit})
	}, func(s api.NamedSubscription) api.NamedSubscription {
		s.Shards = nil
		return s
	})
}

func (c *namedHandler) describeSubscription(_ rest.None) (api.NamedSubscription, error) {
	found, _, err := c.readSubscriptions(queue.Selection{Name: c.name, Limit: 1})
	if err != nil || len(found) == 0 {
		return api.NamedSubscription{}, cmp.Or(err, c.newNotFoundError())
	}
	return found[0], nil
}

func (c *namedHandler) resetSubscription(body api.ResetRequest) (api.NamedSubscription, error) {
	position := api.GroupRequest{Start: body.Start, Offset: body.Offset, Time: body.Time, Shard: body.Shard}
	err := c.resetToTarget(&position)
	if body.Create && errors.Is(err, catalog.ErrNotFound) {
		err = c.review(func(context.Context, *impact.Tally) error { return nil }) // a new subscription skips nothing
		if err == nil {
			err = c.seek(&position)
		}
	}
	if err != nil {
		return api.NamedSubscription{}, err
	}
	return c.describeSubscription(nil)
}
