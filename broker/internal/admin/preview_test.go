package admin

import (
	"encoding/json"
	"testing"

	"felix/broker/api"
)

func TestChangeRejectsAnEmptyNumber(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	const caches = "/v1/tenants/t1/namespaces/n1/caches"
	f.do("POST", caches, `{"cache":"c"}`)
	f.wantError("PUT", caches+"/c/values/k?ttl_ms=", "v", 400, "invalid_request", "ttl_ms")
	f.wantError("GET", caches+"/c/values/k", "", 404, "not_found", "")
}

func TestConfirmedRequestsLoseOnlyWhatTheirPreviewHasShown(t *testing.T) {
	const stream = streams + "/s"
	for _, test := range []struct {
		method, path, body string
		records            uint64
		status             int
	}{
		{"POST", stream + "/trim", `{"all":true}`, 3, 200},
		{"PATCH", stream, `{"retention":{"max_age_seconds":1}}`, 3, 200},
		{"PATCH", stream, `{"retention":{"max_size_bytes":1}}`, 3, 200},
		{"POST", stream + "/groups/g/reset", `{"start":"latest"}`, 0, 200},
		{"DELETE", stream + "/groups/g", "", 0, 204},
		{"DELETE", stream, "", 3, 204},
		{"DELETE", "/v1/tenants/t1/namespaces/n1", "", 3, 204},
		{"DELETE", "/v1/tenants/t1", "", 3, 204},
	} {
		t.Run(test.method+" "+test.path, func(t *testing.T) {
			f := startFixture(t, true)
			f.createNamespace()
			f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
			f.do("POST", stream+"/groups", `{"group":"g"}`)
			f.publish("s", "a", "", string(make([]byte, 70_000)))
			preview := func() (impact api.Impact) {
				t.Helper()
				status, text := f.do(test.method, test.path+"?dry_run=true", test.body)
				if err := json.Unmarshal([]byte(text), &impact); err != nil || status != 202 {
					t.Fatalf("the dry run returned %d %s", status, text)
				}
				return impact
			}
			first := preview()
			if first.Records != test.records || first.Unfinished != 3 {
				t.Errorf("the preview is %+v", first)
			}
			f.publish("s", "d")
			confirm := test.path + "?confirm="
			f.wantError(test.method, confirm+first.Confirm, test.body, 409, "conflict", "more than its preview")
			f.wantError(test.method, confirm+"0123456789abcdef", test.body, 409, "conflict", "does not match")
			f.wantError(test.method, confirm, test.body, 400, "invalid_request", "malformed")
			f.wantError(test.method, test.path+"?dry_run", test.body, 400, "invalid_request", "true or false")
			for _, query := range []string{"?dry_run=true;", "?dry_run=true%", "?confirm=abc%zz"} {
				f.wantError(test.method, test.path+query, test.body, 400, "invalid_request", "query is malformed")
			}
			f.wantError(test.method, test.path+"?dry_run=false&dry_run=true", test.body, 400, "invalid_request", "once")
			second := preview()
			if second.Unfinished != 4 {
				t.Errorf("after the rejected requests, the preview is %+v", second)
			}
			if status, text := f.do(test.method, confirm+second.Confirm, test.body); status != test.status {
				t.Errorf("the confirmed request returned %d %s", status, text)
			}
		})
	}
}
