package admin

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/inner/flx"
	"felix/netio/wire"
)

// listSubscriptions lists those of a namespace, or of one stream, in order of stream, shard and number.
func (s *Server) listSubscriptions(w http.ResponseWriter, r *http.Request) {
	q := flx.SubscriptionQuery{Limit: wire.MaxSubscriptionsPage}
	q.TenantID, q.Namespace, q.Stream = r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream")
	var err error
	if q.Stream != "" {
		_, err = s.config.Catalog.Stream(q.TenantID, q.Namespace, q.Stream)
	} else {
		_, err = s.config.Catalog.Namespace(q.TenantID, q.Namespace)
	}
	if err != nil {
		writeFailure(w, err)
		return
	}
	reject := func(format string, args ...any) {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, fmt.Sprintf(format, args...))
	}
	if text := r.FormValue("limit"); text != "" {
		if q.Limit, err = strconv.Atoi(text); err != nil || q.Limit < 1 || q.Limit > wire.MaxSubscriptionsPage {
			reject("limit is %q; give a number from 1 to %d", text, wire.MaxSubscriptionsPage)
			return
		}
	}
	if text := r.FormValue("dropping"); text != "" {
		if q.Dropping, err = strconv.ParseBool(text); err != nil {
			reject("dropping is %q; give true or false", text)
			return
		}
	}
	if text := r.FormValue("cursor"); text != "" {
		if q.HasAfter = parseCursor(text, &q.After); !q.HasAfter {
			reject("cursor is %q; give the next_cursor of a page of this list", text)
			return
		}
		q.After.TenantID, q.After.Namespace = q.TenantID, q.Namespace
	}
	page, more, err := s.config.Subscriptions(r.Context(), q)
	if err != nil {
		writeFailure(w, err)
		return
	}
	response := api.List[api.Subscription]{Items: make([]api.Subscription, len(page))}
	for i := range page {
		response.Items[i] = subscriptionJSON(&page[i])
	}
	if more {
		response.NextCursor = formatCursor(page[len(page)-1].SubscriptionCursor)
	}
	writeJSON(w, http.StatusOK, response)
}

func subscriptionJSON(i *flx.SubscriptionInfo) api.Subscription {
	return api.Subscription{
		Stream: i.Stream, Shard: i.Shard, SubscriberID: i.SubscriberID, SubscriptionID: i.SubscriptionID, Connection: i.Connection, Peer: i.Peer,
		State: i.State, Policy: i.Policy.String(), Depth: i.Depth, Capacity: i.Capacity, Dropped: i.Dropped,
		Position: uint64(i.Position), Tail: uint64(i.Tail), LagRecords: i.LagRecords, LagBytes: i.LagBytes, AgeMillis: uint64(max(i.Age, 0) / time.Millisecond),
		Name: i.Name, Lag: health.SecondsOf(i.Behind),
	}
}

// formatCursor is the place behind a subscription: stream/shard/number, in the tenant and namespace of the request.
func formatCursor(c wire.SubscriptionCursor) string {
	return fmt.Sprintf("%s/%d/%d", c.Stream, c.Shard, c.SubscriberID)
}

func parseCursor(text string, c *wire.SubscriptionCursor) bool {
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
