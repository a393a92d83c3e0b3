package admin

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// A namedHandler serves one request about the named subscriptions of a stream. The embedded handler
// addresses the group that stores the subscription's positions.
type namedHandler struct {
	*groupHandler
	name string // empty if the request names no subscription
}

// withNamedHandler returns a handler that looks up the stream in the path, checks the subscription's
// name, and calls serve.
func (s *Server) withNamedHandler(serve func(c *namedHandler) error) http.HandlerFunc {
	return s.withAnyGroupHandler(func(c *groupHandler) error {
		name := c.r.PathValue("name")
		if err := service.CheckNamedSubscription(c.stream, name); err != nil && name != "" {
			return err
		}
		c.group = record.SubscriptionPrefix + name
		return serve(&namedHandler{c, name})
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

func (c *namedHandler) listSubscriptions() error {
	writeList(c.w, c.r, func(p catalog.Page) ([]api.NamedSubscription, string, error) {
		limit := cmp.Or(p.Limit, catalog.DefaultPageSize)
		return c.readSubscriptions(queue.Selection{After: p.After, Limit: limit})
	}, func(s api.NamedSubscription) api.NamedSubscription {
		s.Shards = nil
		return s
	})
	return nil
}

func (c *namedHandler) describeSubscription() error {
	found, _, err := c.readSubscriptions(queue.Selection{Name: c.name, Limit: 1})
	if err != nil || len(found) == 0 {
		return cmp.Or(err, c.newNotFoundError())
	}
	writeJSON(c.w, http.StatusOK, found[0])
	return nil
}

func (c *namedHandler) resetSubscription() error {
	var body api.ResetRequest
	if !readBody(c.w, c.r, &body) {
		return nil
	}
	position := api.GroupRequest{Start: body.Start, Offset: body.Offset, Time: body.Time, Shard: body.Shard}
	isDone, err := c.resetToTarget(&position)
	if body.Create && errors.Is(err, catalog.ErrNotFound) {
		if !c.review(func(context.Context, *impact.Tally) error { return nil }) { // a new subscription skips nothing
			return nil
		}
		isDone, err = true, c.seek(&position)
	}
	if err != nil || !isDone {
		return err
	}
	return c.describeSubscription()
}
