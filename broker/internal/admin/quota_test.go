package admin

import "testing"

func TestQuota(t *testing.T) {
	f := newFixture(t)
	const path = "/v1/tenants/t1/quota"
	for _, method := range []string{"GET", "PUT", "DELETE"} {
		f.wantError(method, path, `{}`, 404, "not_found", "t1")
	}
	f.createNamespace()
	quota := func(fields string) string {
		return `{"tenant_id":"t1",` + fields + `,"sources":{"streams":"set"},"set":{` + fields + `},` +
			`"used":{"connections":0,"subscriptions":0,"streams":3,"shards":0,"stored_bytes":0,` +
			`"namespaces":0,"auto_created_streams":0,"groups":0,"keys":0,"records_in_flight":0}}`
	}
	const none = `"bytes_per_sec":0,"msgs_per_sec":0,"delivered_bytes_per_sec":0,"connections":0,"subscriptions":0,"streams":0,"shards":0,"stored_bytes":0`
	const some = `"bytes_per_sec":1000,"msgs_per_sec":10,"delivered_bytes_per_sec":5,"connections":4,"subscriptions":3,"streams":2,"shards":9,"stored_bytes":1`
	f.want("GET", path, "", 200, quota(none))
	f.want("PUT", path, "{"+some+"}", 200, quota(some))
	f.want("GET", path, "", 200, quota(some))
	f.wantError("PUT", path, `{"bytes_per_sec":-2}`, 400, "invalid_request", "-1 for unlimited")
	f.wantError("PUT", path, `{"bytes":1}`, 400, "invalid_request", `"bytes"`)
	f.wantError("POST", path, `{}`, 405, "method_not_allowed", "GET, PUT, DELETE")
	f.do("POST", streams, `{"stream":"a","durable":false}`)
	f.do("POST", streams, `{"stream":"b","durable":false}`)
	f.wantError("POST", streams, `{"stream":"c","durable":false}`, 409, "limit_exceeded", "2 streams")
	f.want("DELETE", path, "", 204, "")
	f.want("GET", path, "", 200, quota(none))
}
