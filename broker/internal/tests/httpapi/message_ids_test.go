package httpapi

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/client"
)

func TestPublishWithID(t *testing.T) {
	s := newTestBroker(t)
	s.create("orders", 4, true)
	changed := decode[api.Stream](t, s.want(200, "PATCH "+streams+"orders", `{"dedup_window_seconds":600}`))
	if changed.DedupWindowSeconds != 600 {
		t.Errorf("the window is %d s", changed.DedupWindowSeconds)
	}
	s.want(400, "PATCH "+streams+"orders", `{"dedup_window_seconds":86401}`)

	const publish = "POST " + streams + "orders/records"
	c := s.Client()
	for id := range 4 {
		body := fmt.Sprintf(`{"payload":"x","id":"%d"}`, id)
		first := decode[api.PublishResponse](t, s.want(201, publish, body))
		second := decode[api.PublishResponse](t, s.want(200, publish, body))
		ack, err := c.Publish(t.Context(), "orders", nil, client.ID(fmt.Sprint(id)))
		check(t, err)
		if first.Duplicate || !second.Duplicate || second.RecordPosition != first.RecordPosition ||
			!ack.Duplicate || ack.Shard != first.Shard || uint64(ack.Offset) != first.Offset {
			t.Errorf("got %+v, then %+v, then %+v", first, second, ack)
		}
	}
	s.want(400, publish, `{"payload":"x","id":""}`)
	s.want(400, publish, `{"payload":"x","id":"`+strings.Repeat("x", 257)+`"}`)
}
