package admin

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"felix/broker/api"
)

// published lists the requests that version 0.6.2 of the published CLI sends, in a valid order.
// Each entry has the command that sends the request and the response fields that the CLI needs. The
// CLI reads lists with limit=1000.
var published = []struct {
	command, method, path, body string
	status                      int
	responseBody                string // JSON fields that the response must contain
}{
	{"tenant create t1", "POST", "/v1/tenants", `{"tenant_id":"t1","display_name":"t1"}`, 201, `{"tenant_id":"t1"}`},
	{"tenant create t1", "POST", "/v1/tenants", `{"tenant_id":"t1","display_name":"t1"}`, 200, `{"tenant_id":"t1"}`},
	{"tenant ls", "GET", "/v1/tenants?limit=1000", "", 200, `{"items":[{"tenant_id":"default"},{"tenant_id":"t1","display_name":"t1"}]}`},
	{"tenant create t2", "POST", "/v1/tenants", `{"tenant_id":"t2","display_name":"t2"}`, 201, `{}`},
	{"tenant rm t2", "DELETE", "/v1/tenants/t2", "", 204, ""},
	{"tenant rm t2", "DELETE", "/v1/tenants/t2", "", 404, `{"code":"not_found"}`},
	{"namespace create n", "POST", "/v1/tenants/t1/namespaces", `{"namespace":"n","display_name":"n"}`, 201, `{"namespace":"n"}`},
	{"namespace ls", "GET", "/v1/tenants/t1/namespaces?limit=1000", "", 200, `{"items":[{"namespace":"n","display_name":"n"}]}`},
	{"namespace create o", "POST", "/v1/tenants/t1/namespaces", `{"namespace":"o","display_name":"o"}`, 201, `{}`},
	{"namespace rm o", "DELETE", "/v1/tenants/t1/namespaces/o", "", 204, ""},
	{"stream create s --shards 2", "POST", "/v1/tenants/t1/namespaces/n/streams", `{"stream":"s","kind":"Stream","shards":2,"replication_factor":1,` +
		`"retention":{"max_age_seconds":null,"max_size_bytes":null},"consistency":"Leader","delivery":"AtLeastOnce","durable":true}`, 201, `{"stream":"s","shards":2}`},
	{"stream create s --shards 2", "POST", "/v1/tenants/t1/namespaces/n/streams", `{"stream":"s","kind":"Stream","shards":2,"replication_factor":1,` +
		`"retention":{"max_age_seconds":null,"max_size_bytes":null},"consistency":"Leader","delivery":"AtLeastOnce","durable":true}`, 200, `{"stream":"s"}`},
	{"stream create s --shards 3", "POST", "/v1/tenants/t1/namespaces/n/streams", `{"stream":"s","kind":"Stream","shards":3,"replication_factor":1,` +
		`"retention":{"max_age_seconds":null,"max_size_bytes":null},"consistency":"Leader","delivery":"AtLeastOnce","durable":true}`, 409, `{"code":"conflict"}`},
	{"stream ls", "GET", "/v1/tenants/t1/namespaces/n/streams?limit=1000", "", 200,
		`{"items":[{"stream":"s","shards":2,"replication_factor":1,"consistency":"Leader","delivery":"AtLeastOnce","durable":true}]}`},
	{"stream info s", "GET", "/v1/tenants/t1/namespaces/n/streams/s", "", 200, `{"stream":"s"}`},
	{"stream info x", "GET", "/v1/tenants/t1/namespaces/n/streams/x", "", 404, `{"code":"not_found"}`},
	{"stream set s --retention-secs 60", "PATCH", "/v1/tenants/t1/namespaces/n/streams/s", `{"retention":{"max_age_seconds":60,"max_size_bytes":null}}`, 200,
		`{"retention":{"max_age_seconds":60}}`},
	{"stream set s --consistency quorum", "PATCH", "/v1/tenants/t1/namespaces/n/streams/s", `{"consistency":"Quorum"}`, 200, `{"consistency":"Quorum","delivery":"AtLeastOnce"}`},
	{"stream set s --delivery at-most-once", "PATCH", "/v1/tenants/t1/namespaces/n/streams/s", `{"delivery":"AtMostOnce"}`, 200, `{"consistency":"Quorum","delivery":"AtMostOnce"}`},
	{"stream info s", "GET", "/v1/tenants/t1/namespaces/n/streams/s", "", 200, `{"consistency":"Quorum","delivery":"AtMostOnce","retention":{"max_age_seconds":60}}`},
	{"stream set s --durable false", "PATCH", "/v1/tenants/t1/namespaces/n/streams/s", `{"durable":false}`, 409, `{"code":"conflict"}`},
	{"cache create c", "POST", "/v1/tenants/t1/namespaces/n/caches", `{"cache":"c","display_name":"c","shards":1,"replication_factor":1,"consistency":"Leader"}`, 201, `{"cache":"c"}`},
	{"cache ls", "GET", "/v1/tenants/t1/namespaces/n/caches?limit=1000", "", 200, `{"items":[{"cache":"c","shards":1,"replication_factor":1,"consistency":"Leader"}]}`},
	{"cache info c", "GET", "/v1/tenants/t1/namespaces/n/caches/c", "", 200, `{"display_name":"c"}`},
	{"cache set c --display-name C", "PATCH", "/v1/tenants/t1/namespaces/n/caches/c", `{"display_name":"C"}`, 200, `{"display_name":"C"}`},
	{"node ls", "GET", "/v1/nodes?limit=1000", "", 200, `{"items":[{"node":{"node_id":"b1","spec":{"client_addr":"127.0.0.1:5000","region":""},"status":{"lifecycle":"active"}},` +
		`"placement":{"eligible":true,"heartbeat_age_ms":0}}]}`},
	{"node info b1", "GET", "/v1/nodes/b1", "", 200, `{"node":{"node_id":"b1"}}`},
	{"node info b2", "GET", "/v1/nodes/b2", "", 404, `{"code":"not_found"}`},
	{"node drain b1", "POST", "/v1/nodes/b1/drain", "", 409, `{"code":"conflict"}`},
	{"node drain b2", "POST", "/v1/nodes/b2/drain", "", 404, `{"code":"not_found"}`},
	{"node deregister b1", "POST", "/v1/nodes/b1/deregister", "", 409, `{"code":"conflict"}`},
	{"shard ls", "GET", "/v1/shard-assignments?limit=1000", "", 200, `{"items":[` +
		`{"tenant_id":"t1","namespace":"n","stream":"c","kind":"cache","shard":0,"leader":"b1","replicas":["b1"],"generation":1,"state":"active"},` +
		`{"stream":"s","kind":"stream","shard":0},{"stream":"s","kind":"stream","shard":1}]}`},
	{"shard ls --leader b2", "GET", "/v1/shard-assignments?leader=b2&limit=1000", "", 200, `{"items":[]}`},
	{"shard move s 1 --to b2", "POST", "/v1/shard-moves", `{"tenant_id":"t1","namespace":"n","stream":"s","shard":1,"kind":"stream","destination":"b2","dry_run":false}`, 409, `{"code":"conflict"}`},
	{"shard move s 1 --to b2 --dry-run", "POST", "/v1/shard-moves", `{"tenant_id":"t1","namespace":"n","stream":"s","shard":1,"kind":"stream","destination":"b2","dry_run":true}`, 409, `{"code":"conflict"}`},
	{"shard move x 1 --to b2", "POST", "/v1/shard-moves", `{"tenant_id":"t1","namespace":"n","stream":"x","shard":1,"kind":"stream","destination":"b2","dry_run":false}`, 404, `{"code":"not_found"}`},
	{"shard move cancel s 1", "DELETE", "/v1/shard-moves/t1/n/s/1?kind=stream", "", 409, `{"code":"not_moving"}`},
	{"placement pause", "POST", "/v1/placement/pause", "", 200, `{"paused":true}`},
	{"placement resume", "POST", "/v1/placement/resume", "", 200, `{"paused":false}`},
	{"placement abandon c 0 --cache", "POST", "/v1/placement/abandon/t1/n/c/0?kind=cache", "", 409, `{"code":"not_stranded"}`},
	{"rbac policy add role:r stream:t1/n/s stream.publish", "POST", "/v1/tenants/t1/rbac/policies", `{"subject":"role:r","object":"stream:t1/n/s","action":"stream.publish"}`, 201, `{}`},
	{"rbac policy add role:r stream:t1/n/s stream.fly", "POST", "/v1/tenants/t1/rbac/policies", `{"subject":"role:r","object":"stream:t1/n/s","action":"stream.fly"}`, 400,
		`{"code":"invalid_request"}`},
	{"rbac policy ls", "GET", "/v1/tenants/t1/rbac/policies?limit=1000", "", 200, ""},
	{"rbac grouping add p:alice role:r", "POST", "/v1/tenants/t1/rbac/groupings", `{"user":"p:alice","role":"role:r"}`, 201, `{}`},
	{"rbac grouping ls", "GET", "/v1/tenants/t1/rbac/groupings?limit=1000", "", 200, `{"items":[{"user":"p:alice","role":"role:r"}]}`},
	{"rbac grouping rm p:alice role:r", "DELETE", "/v1/tenants/t1/rbac/groupings", `{"user":"p:alice","role":"role:r"}`, 204, ""},
	{"rbac policy rm role:r stream:t1/n/s stream.publish", "DELETE", "/v1/tenants/t1/rbac/policies", `{"subject":"role:r","object":"stream:t1/n/s","action":"stream.publish"}`, 204, ""},
	{"rbac policy rm role:r stream:t1/n/s stream.publish", "DELETE", "/v1/tenants/t1/rbac/policies", `{"subject":"role:r","object":"stream:t1/n/s","action":"stream.publish"}`, 404,
		`{"code":"not_found"}`},
	{"cache rm c", "DELETE", "/v1/tenants/t1/namespaces/n/caches/c", "", 204, ""},
	{"stream rm s", "DELETE", "/v1/tenants/t1/namespaces/n/streams/s", "", 204, ""},
	{"namespace rm n", "DELETE", "/v1/tenants/t1/namespaces/n", "", 204, ""},
}

// containsJSON reports whether got has all the fields of want, and arrays of the same length.
func containsJSON(got, want any) bool {
	switch want := want.(type) {
	case map[string]any:
		fields, ok := got.(map[string]any)
		for name, value := range want {
			ok = ok && containsJSON(fields[name], value)
		}
		return ok
	case []any:
		items, ok := got.([]any)
		ok = ok && len(items) == len(want)
		for i := 0; ok && i < len(want); i++ {
			ok = containsJSON(items[i], want[i])
		}
		return ok
	}
	return reflect.DeepEqual(got, want)
}

// Each request is sent without a token, without permissions, and as the cluster administrator.
func TestPublishedCommands(t *testing.T) {
	f := startFixture(t, true)
	unprivileged, root := "Bearer "+f.key("nobody"), "Bearer "+f.key("root", clusterAdmin)
	f.allowAll.Store(false)
	for _, p := range published {
		for token, want := range map[string]int{"": 401, unprivileged: 403} {
			var rejected api.Error
			if status, text := f.do(p.method, p.path, p.body, "Authorization", token); status != want || json.Unmarshal([]byte(text), &rejected) != nil || rejected.Message == "" {
				t.Errorf("%s: %d %s, want %d", p.command, status, text, want)
			}
		}
		status, text := f.do(p.method, p.path, p.body, "Authorization", root, "User-Agent", "", "Accept", "*/*")
		var got, want any
		json.Unmarshal([]byte(text), &got)
		json.Unmarshal([]byte(p.responseBody), &want)
		if status != p.status || want != nil && !containsJSON(got, want) || (status == 204) != (text == "") {
			t.Errorf("%s:\n got %d %s\nwant %d %s", p.command, status, text, p.status, p.responseBody)
		}
	}
	if len(published) != 51 {
		t.Errorf("%d requests", len(published))
	}
}

func TestShardAssignmentsArePaginated(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	var want []string
	// a cursor with "/" as its separator would sort these differently
	for _, name := range []string{"a", "a-b", "a.b", "aa"} {
		f.do("POST", streams, fmt.Sprintf(`{"stream":%q,"shards":2,"durable":false}`, name))
		want = append(want, name+"0", name+"1")
	}
	var got []string
	for cursor, pages := "", 0; pages == 0 || cursor != ""; pages++ {
		_, text := f.do("GET", "/v1/shard-assignments?limit=3&cursor="+strings.ReplaceAll(cursor, "\n", "%0A"), "")
		var page api.List[api.Assignment]
		if err := json.Unmarshal([]byte(text), &page); err != nil || pages > 5 {
			t.Fatal(text, err)
		}
		for _, a := range page.Items {
			got = append(got, fmt.Sprint(a.Stream, a.Shard))
		}
		cursor = page.NextCursor
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
