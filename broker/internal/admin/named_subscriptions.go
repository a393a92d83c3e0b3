package admin

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// A namedHandler serves one request about the named subscriptions of a stream. The embedded handler
// addresses the group that stores the subscription's positions.
type namedHandler struct {
	groupHandler
	name string // empty if the request names no subscription
}

// withNamedHandler returns a handler that looks up the stream in the path, checks the subscription's
// name, and calls serve.
func (s *Server) withNamedHandler(serve func(c *namedHandler)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		stream, err := s.findStream(r)
		if err != nil {
			writeFailure(w, err)
			return
		}
		name := r.PathValue("name")
		if name == "" {
			err = service.CheckStoresPositions(stream)
		} else {
			err = service.CheckNamedSubscription(stream, name)
		}
		if err != nil {
			writeInvalid(w, "%v", err)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
		defer cancel()
		serve(&namedHandler{name: name, groupHandler: groupHandler{
			catalog: s.config.Catalog,
			service: s.config.Service, w: w, r: r.WithContext(ctx), stream: stream,
			group: record.SubscriptionPrefix + name,
		}})
	}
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
			if appended.IsZero() {
				continue
			}
			if item.OldestUnprocessedTime.IsZero() || appended.Before(item.OldestUnprocessedTime) {
				item.OldestUnprocessedTime = appended
			}
		}
		all = append(all, item)
	}
	return all, next, nil
}

func (c *namedHandler) listSubscriptions() {
	writeList(c.w, c.r, func(p catalog.Page) ([]api.NamedSubscription, string, error) {
		limit := cmp.Or(p.Limit, catalog.DefaultPageSize)
		return c.readSubscriptions(queue.Selection{After: p.After, Limit: limit})
	}, func(s api.NamedSubscription) api.NamedSubscription {
		s.Shards = nil
		return s
	})
}

// requireSubscription returns the requested subscription. If it does not exist, it responds with an error.
func (c *namedHandler) requireSubscription() (s api.NamedSubscription, ok bool) {
	found, _, err := c.readSubscriptions(queue.Selection{Name: c.name, Limit: 1})
	switch {
	case err != nil:
		c.fail(err)
	case len(found) == 0:
		c.writeSubscriptionNotFound()
	default:
		return found[0], true
	}
	return s, false
}

func (c *namedHandler) describeSubscription() {
	if s, ok := c.requireSubscription(); ok {
		writeJSON(c.w, http.StatusOK, s)
	}
}

func (c *namedHandler) writeSubscriptionNotFound() {
	writeFailure(c.w, fmt.Errorf("subscription %w: %q of stream %q", catalog.ErrNotFound, c.name, c.stream.Config.Name))
}

func (c *namedHandler) resetSubscription() {
	var body api.ResetRequest
	if !readBody(c.w, c.r, &body) {
		return
	}
	if !body.Create {
		if _, ok := c.requireSubscription(); !ok {
			return
		}
	}
	position := api.GroupRequest{Start: body.Start, Offset: body.Offset, Time: body.Time, Shard: body.Shard}
	if _, ok := c.seek(&position, false); ok {
		c.describeSubscription()
	}
}

func (c *namedHandler) deleteSubscription() {
	responses, ok := c.sendToShards(c.stream.Shards(), func(int) queue.Admin {
		return service.DeletePosition(c.name)
	})
	switch {
	case !ok:
	case slices.ContainsFunc(responses, func(r *queue.Admin) bool { return r.Applied }):
		c.w.WriteHeader(http.StatusNoContent)
	default:
		c.writeSubscriptionNotFound()
	}
}
