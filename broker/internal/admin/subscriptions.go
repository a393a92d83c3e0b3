package admin

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/service"
	"felix/broker/rest"
	"felix/netio/wire"
)

// listSubscriptions lists the subscriptions of a namespace or a stream, sorted by stream, shard and
// subscriber ID.
func (s *Server) listSubscriptions(r *web.Request, _ rest.None) (api.List[api.Subscription], error) {
	q := service.SubscriptionQuery{Limit: wire.MaxSubscriptionsPageSize}
	q.TenantID, q.Namespace, q.Stream = r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream")
	var err error
	if q.Stream != "" {
		_, err = s.config.Catalog.Streams.Get(q.TenantID, q.Namespace, q.Stream)
	} else {
		_, err = s.config.Catalog.Namespace(q.TenantID, q.Namespace)
	}
	if err == nil {
		q.Dropping, err = r.ParseBool("dropping")
	}
	if err != nil {
		return api.List[api.Subscription]{}, err
	}
	if err := r.ParseInt("limit", 1, wire.MaxSubscriptionsPageSize, &q.Limit); err != nil {
		return api.List[api.Subscription]{}, err
	}
	if text := r.FormValue("cursor"); text != "" {
		q.HasAfter = parseSubscriptionCursor(text, &q.After)
		if !q.HasAfter {
			return api.List[api.Subscription]{}, web.Invalidf(
				"cursor is %q; give the next_cursor of the previous page", text)
		}
		q.After.TenantID, q.After.Namespace = q.TenantID, q.Namespace
	}
	page, more, err := s.config.ListSubscriptions(r.Context(), q)
	if err != nil {
		return api.List[api.Subscription]{}, err
	}
	response := api.List[api.Subscription]{Items: make([]api.Subscription, len(page))}
	for i := range page {
		response.Items[i] = subscriptionJSON(&page[i])
	}
	if more {
		response.NextCursor = formatSubscriptionCursor(page[len(page)-1].SubscriptionCursor)
	}
	return response, nil
}

func subscriptionJSON(i *service.SubscriptionInfo) api.Subscription {
	return api.Subscription{
		Stream: i.Stream, Shard: i.Shard, SubscriberID: i.SubscriberID, SubscriptionID: i.SubscriptionID,
		Connection: i.ConnectionID, Peer: i.RemoteAddr, State: i.State, Policy: i.OverflowPolicy.String(),
		QueueDepth: i.QueueDepth, QueueCapacity: i.QueueCapacity, DroppedRecords: i.DroppedRecords,
		Position: uint64(i.NextOffset), Tail: uint64(i.TailOffset), LagRecords: i.LagRecords, LagBytes: i.LagBytes,
		AgeMillis: uint64(max(i.Age, 0) / time.Millisecond),
		Name:      i.ClientName, Lag: health.SecondsOf(i.LagDuration),
	}
}

// formatSubscriptionCursor encodes a list position as STREAM/SHARD/SUBSCRIBER_ID. The tenant and namespace are
// left out, because the request path contains them.
func formatSubscriptionCursor(c service.SubscriptionCursor) string {
	return fmt.Sprintf("%s/%d/%d", c.Stream, c.Shard, c.SubscriberID)
}

// parseSubscriptionCursor decodes the result of formatSubscriptionCursor into c and reports whether text was valid.
func parseSubscriptionCursor(text string, c *service.SubscriptionCursor) bool {
	parts := strings.Split(text, "/")
	if len(parts) != 3 {
		return false
	}
	shard, err := strconv.ParseUint(parts[1], 10, 32)
	if err != nil {
		return false
	}
	c.Stream, c.Shard = parts[0], uint32(shard)
	c.SubscriberID, err = strconv.ParseUint(parts[2], 10, 64)
	return err == nil
}
