package httpapi

import (
	"testing"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/await"
)

func TestCleanupPolicyChangesInBothDirections(t *testing.T) {
	s := newTestBroker(t)
	s.create("users", 1, true)
	const patch, publish = "PATCH " + streams + "users", "POST " + streams + "users/records"
	s.want(201, publish, `{"payload":"no key"}`)
	s.want(201, publish, `{"key":"ann","payload":"1"}`)
	s.want(201, publish, `{"key":"ann","null_payload":true}`)
	for _, invalid := range []string{
		`"policy":"shred"`, `"policy":""`, `"min_dirty_ratio":-1`, `"min_dirty_ratio":1.1`,
		`"min_lag_ms":2,"max_lag_ms":1`, `"delete_retention_ms":18446744073709551615`,
	} {
		s.want(400, patch, `{"compaction":{`+invalid+`}}`)
	}

	s.want(200, patch, `{"compaction":{"max_lag_ms":1}}`)
	got := decode[api.Stream](t, s.want(200, patch, `{"compaction":{"policy":"compact"}}`)).Compaction
	if *got.MaxLagMillis != 1 || *got.MinDirtyRatio != 0.5 {
		t.Errorf("the maximum lag is %d ms and the ratio is %v", *got.MaxLagMillis, *got.MinDirtyRatio)
	}
	s.want(400, patch, `{"retention":{"max_age_seconds":60}}`)
	s.want(400, publish, `{"payload":"x"}`)
	s.want(400, publish, `{"null_payload":true}`)
	c := s.Client()
	await.Poller{Timeout: time.Minute, Interval: 20 * time.Millisecond}.Until(t,
		"compaction without another publish", func() bool {
			page, err := c.ReadPage(t.Context(), "users", 0, 0, client.ReadOptions{})
			check(t, err)
			return len(page.Records) == 2 && page.Records[0].Key == nil && page.Records[1].IsNull
		})

	s.want(200, patch, `{"compaction":{"policy":"delete"}}`)
	s.want(201, publish, `{"payload":"x"}`)
}
