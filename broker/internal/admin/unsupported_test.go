package admin

import (
	"encoding/json"
	"testing"

	"felix/broker/api"
)

func TestRequestsOfNewerClientsChangeNothing(t *testing.T) {
	f := newFixture(t)
	for _, tt := range []struct {
		method, path, body string
		status             int
		reason             string
	}{
		{"POST", "/v1/later", "{}", 404, api.ReasonUnsupported},
		{"PATCH", "/v1/tenants", "{}", 405, api.ReasonUnsupported},
		{"POST", "/v1/tenants", `{"tenant_id":"new","later":1}`, 400, api.ReasonUnsupported},
		{"POST", "/v1/tenants?dry_run=true", `{"tenant_id":"new"}`, 400, api.ReasonUnsupported},
		{"POST", "/v1/tenants", `{"tenant_id":1}`, 400, ""},
		{"POST", "/v1/tenants?tenant=default", `{"tenant_id":"new"}`, 201, ""},
		{"DELETE", "/v1/tenants/new?if_empty=true", "", 400, api.ReasonUnsupported},
		{"GET", "/v1/tenants/new?later=1", "", 200, ""},
	} {
		status, body := f.do(tt.method, tt.path, tt.body)
		var got api.Error
		if err := json.Unmarshal([]byte(body), &got); err != nil || status != tt.status || got.Reason != tt.reason {
			t.Errorf("%s %s: got %d %s, want %d and the reason %q", tt.method, tt.path, status, body, tt.status, tt.reason)
		}
	}
}
