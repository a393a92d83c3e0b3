package admin

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/api"
)

const streams = "/v1/tenants/t1/namespaces/n1/streams"

// createNamespace creates tenant t1 and namespace n1.
func (f *fixture) createNamespace() {
	f.t.Helper()
	f.want("POST", "/v1/tenants", `{"tenant_id":"t1","display_name":"Tenant <1>"}`, 201, `{"tenant_id":"t1","display_name":"Tenant <1>"}`)
	f.want("POST", "/v1/tenants/t1/namespaces", `{"namespace":"n1","display_name":"N"}`, 201, `{"namespace":"n1","display_name":"N"}`)
}

// withEmptyContents adds the contents of an empty stream to its JSON. For a list item, which has no
// per-shard contents, pass 0 shards.
func withEmptyContents(stream string, shards int) string {
	const none = `{"records":0,"bytes":0,"first_offset":0,"next_offset":0}`
	stream = strings.TrimSuffix(stream, "}") + `,"contents":` + none
	if shards > 0 {
		stream += `,"shard_contents":[` + none + strings.Repeat(","+none, shards-1) + "]"
	}
	return stream + "}"
}

func TestTenants(t *testing.T) {
	f := newFixture(t)
	f.want("GET", "/v1/tenants", "", 200, `{"items":[]}`)
	f.createNamespace()
	f.want("POST", "/v1/tenants", `{"tenant_id":"t1","display_name":"Tenant <1>"}`, 200, `{"tenant_id":"t1","display_name":"Tenant <1>"}`)
	f.want("GET", "/v1/tenants/t1", "", 200, `{"tenant_id":"t1","display_name":"Tenant <1>"}`)
	f.wantError("POST", "/v1/tenants", `{"tenant_id":"t1","display_name":"other"}`, 409, "conflict", "t1")
	f.wantError("POST", "/v1/tenants", `{"tenant_id":"../x"}`, 400, "invalid_request", "../x")
	f.wantError("POST", "/v1/tenants", `{}`, 400, "invalid_request", "empty")
	f.wantError("GET", "/v1/tenants/none", "", 404, "not_found", "none")
	f.want("DELETE", "/v1/tenants/t1", "", 204, "")
	f.wantError("DELETE", "/v1/tenants/t1", "", 404, "not_found", "t1")
	f.wantError("GET", "/v1/tenants/t1/namespaces", "", 404, "not_found", "t1")
}

func TestNamespaces(t *testing.T) {
	f := newFixture(t)
	f.wantError("POST", "/v1/tenants/t1/namespaces", `{"namespace":"n1"}`, 404, "not_found", "t1")
	f.createNamespace()
	f.want("GET", "/v1/tenants/t1/namespaces", "", 200, `{"items":[{"namespace":"n1","display_name":"N"}]}`)
	f.want("GET", "/v1/tenants/t1/namespaces/n1", "", 200, `{"namespace":"n1","display_name":"N"}`)
	f.want("DELETE", "/v1/tenants/t1/namespaces/n1", "", 204, "")
	f.wantError("GET", "/v1/tenants/t1/namespaces/n1", "", 404, "not_found", "n1")
	f.wantError("GET", streams, "", 404, "not_found", "n1")
}

func TestStreams(t *testing.T) {
	f := newFixture(t)
	f.wantError("POST", streams, `{"stream":"s","durable":false}`, 404, "not_found", "t1")
	f.createNamespace()
	const plain = `{"stream":"s","kind":"Stream","shards":1,"replication_factor":1,"consistency":"Leader","delivery":"AtLeastOnce","durable":false,"on_slow":"drop_new"}`
	f.want("POST", streams, `{"stream":"s","durable":false}`, 201, plain)
	f.want("POST", streams, `{"stream":"s","durable":false}`, 200, plain)
	f.want("GET", streams+"/s", "", 200, withEmptyContents(plain, 1))
	f.wantError("POST", streams, `{"stream":"s","shards":2,"durable":false}`, 409, "conflict", "shards", "1", "2")

	const full = `{"stream":"q","kind":"Queue","shards":8,"replication_factor":1,"retention":{"max_age_seconds":60,"max_size_bytes":1048576},"consistency":"Leader","delivery":"AtMostOnce","durable":false,"region":"eu","routing":"jump_hash","on_slow":"block"}`
	f.want("POST", streams, full, 201, full)
	f.want("GET", streams, "", 200, `{"items":[`+withEmptyContents(full, 0)+`,`+withEmptyContents(plain, 0)+`]}`)

	f.want("PATCH", streams+"/s", `{"on_slow":"drop_old","shards":1,"retention":{"max_age_seconds":5}}`, 200,
		`{"stream":"s","kind":"Stream","shards":1,"replication_factor":1,"retention":{"max_age_seconds":5},"consistency":"Leader","delivery":"AtLeastOnce","durable":false,"on_slow":"drop_old"}`)
	f.wantError("PATCH", streams+"/s", `{"shards":0}`, 400, "invalid_request", "cannot shrink from 1 to 0")
	f.wantError("PATCH", streams+"/s", `{"stream":"other"}`, 409, "conflict", "stream")
	f.wantError("PATCH", streams+"/s", `{"routing":"jump_hash"}`, 409, "conflict", "routing", "modulo")
	f.wantError("PATCH", streams+"/s", `{"on_slow":"catch_up"}`, 400, "invalid_request", "drop_new, drop_old or block")
	f.wantError("PATCH", streams+"/s", `{"retention":{"max_age_seconds":0}}`, 400, "invalid_request", "leave it out")
	f.wantError("PATCH", streams+"/none", `{"on_slow":"block"}`, 404, "not_found", "none")

	f.want("DELETE", streams+"/s", "", 204, "")
	f.wantError("GET", streams+"/s", "", 404, "not_found", "s")
	f.wantError("DELETE", streams+"/s", "", 404, "not_found", "s")
	f.want("POST", streams, `{"stream":"s","durable":false}`, 201, plain)
}

func TestDurableStreams(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	const plain = `{"stream":"s","kind":"Stream","shards":1,"replication_factor":1,"consistency":"Leader","delivery":"AtLeastOnce","durable":true,"on_slow":"catch_up","fsync_mode":"on_commit"}`
	f.want("POST", streams, `{"stream":"s"}`, 201, plain)
	f.want("POST", streams, `{"stream":"s","durable":true}`, 200, plain)
	f.want("POST", streams, plain, 200, plain)
	f.want("GET", streams+"/s", "", 200, withEmptyContents(plain, 1))
	f.wantError("POST", streams, `{"stream":"s","durable":false}`, 409, "conflict", "durable", "true")
	f.wantError("POST", streams, `{"stream":"s","durable":true,"fsync_mode":"none"}`, 409, "conflict", "fsync mode", "on_commit", "none")

	const full = `{"stream":"q","kind":"Stream","shards":2,"replication_factor":1,"retention":{"max_age_seconds":60,"max_size_bytes":1048576},"consistency":"Leader","delivery":"AtLeastOnce","durable":true,"on_slow":"drop_new","fsync_mode":"periodic"}`
	f.want("POST", streams, full, 201, full)
	f.want("GET", streams, "", 200, `{"items":[`+withEmptyContents(full, 0)+`,`+withEmptyContents(plain, 0)+`]}`)

	f.want("PATCH", streams+"/s", `{"fsync_mode":"none","on_slow":"block","durable":true,"retention":{"max_size_bytes":4096}}`, 200,
		`{"stream":"s","kind":"Stream","shards":1,"replication_factor":1,"retention":{"max_size_bytes":4096},"consistency":"Leader","delivery":"AtLeastOnce","durable":true,"on_slow":"block","fsync_mode":"none"}`)
	f.want("PATCH", streams+"/s", `{"on_slow":"catch_up","fsync_mode":"on_commit"}`, 200, strings.Replace(plain, `"consistency"`, `"retention":{"max_size_bytes":4096},"consistency"`, 1))
	f.want("PATCH", streams+"/s", `{"retention":{"settled":["a","b"]}}`, 200, strings.Replace(plain, `"consistency"`, `"retention":{"settled":["a","b"]},"consistency"`, 1))
	f.wantError("PATCH", streams+"/s", `{"retention":{"settled":["a/b"]}}`, 400, "invalid_request", "group name")
	f.wantError("PATCH", streams+"/s", `{"fsync_mode":"often"}`, 400, "invalid_request", "on_commit, periodic or none")
	f.wantError("PATCH", streams+"/s", `{"on_slow":"x"}`, 400, "invalid_request", "catch_up, drop_new, drop_old or block")
	f.wantError("PATCH", streams+"/s", `{"durable":false}`, 409, "conflict", "durable")

	f.do("POST", streams, `{"stream":"m","durable":false}`)
	f.wantError("PATCH", streams+"/m", `{"fsync_mode":"none"}`, 400, "invalid_request", "in memory")
	f.want("DELETE", streams+"/s", "", 204, "")
}

func TestCaches(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	const caches = "/v1/tenants/t1/namespaces/n1/caches"
	const created = `{"cache":"c","display_name":"C","shards":2,"replication_factor":1,"consistency":"Leader","durable":true,"fsync_mode":"on_commit"}`
	f.want("GET", caches, "", 200, `{"items":[]}`)
	f.want("POST", caches, `{"cache":"c","display_name":"C","shards":2,"replication_factor":1,"consistency":"Leader"}`, 201, created)
	f.want("POST", caches, created, 200, created)
	f.wantError("POST", caches, `{"cache":"c","shards":3}`, 409, "conflict", `cache "t1/n1/c"`, "shards", "2", "3")
	f.wantError("POST", caches, `{"cache":"d","shards":0}`, 400, "invalid_request", "shards is 0")
	f.wantError("POST", caches, `{"cache":"d","on_slow":"block"}`, 400, "invalid_request", "on_slow")
	withContents := func(cache string) string {
		return strings.TrimSuffix(cache, "}") + `,"contents":{"values":0,"counters":0,"bytes":0}}`
	}
	f.want("GET", caches, "", 200, `{"items":[`+withContents(created)+`]}`)
	f.want("PATCH", caches+"/c", `{"display_name":"D"}`, 200, strings.Replace(created, `"C"`, `"D"`, 1))
	f.want("GET", caches+"/c", "", 200, withContents(strings.Replace(created, `"C"`, `"D"`, 1)))
	f.wantError("PATCH", caches+"/c", `{"shards":5}`, 400, "invalid_request", "shard count of a cache")
	f.wantError("PATCH", caches+"/x", `{"display_name":"D"}`, 404, "not_found", "cache not found")
	f.wantError("GET", streams+"/c", "", 404, "not_found", "stream not found")
	f.want("GET", streams, "", 200, `{"items":[]}`)
	f.want("POST", caches, `{"cache":"m","durable":false}`, 201,
		`{"cache":"m","display_name":"","shards":1,"replication_factor":1,"consistency":"Leader","durable":false}`)
	f.want("DELETE", caches+"/c", `{"cache":"c"}`, 204, "")
	f.wantError("DELETE", caches+"/c", `{"cache":"c"}`, 404, "not_found", "cache not found")
}

func TestInvalidStreamsAreRejected(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	for body, words := range map[string][]string{
		`{}`:               {"empty"},
		`{"stream":""}`:    {"empty"},
		`{"stream":"."}`:   {"use another name"},
		`{"stream":"ünï"}`: {"letters, digits"},
		`{"stream":"a b"}`: {"letters, digits"},
		`{"stream":"` + strings.Repeat("x", 250) + `"}`:                         {"249"},
		`{"stream":"s","retention":{"max_age_seconds":1,"unlimited_age":true}}`: {"only one of the two"},
		`{"stream":"s","shards":0}`:                                             {"shards is 0; give a number from 1 to 10000"},
		`{"stream":"s","shards":10001}`:                                         {"shards is 10001"},
		`{"stream":"s","shards":-1}`:                                            {"shards is a JSON number"},
		`{"stream":"s","shards":1.5}`:                                           {"shards is a JSON number"},
		`{"stream":"s","durable":true}`:                                         {"durable is true, but this broker has no write-ahead log"},
		`{"stream":"s","durable":false,"fsync_mode":"none"}`:                    {`fsync_mode is "none", but the data is in memory`},
		`{"stream":"s","durable":true,"fsync_mode":"often"}`:                    {"on_commit, periodic or none"},
		`{"stream":"s","durable":true,"on_slow":"x"}`:                           {"catch_up, drop_new, drop_old or block"},
		`{"stream":"s","replication_factor":3}`:                                 {"replication_factor is 3, but this broker is standalone"},
		`{"stream":"s","kind":"Topic"}`:                                         {`kind is "Topic"; give Stream or Queue`},
		`{"stream":"s","kind":"Cache"}`:                                         {`kind is "Cache"; give Stream or Queue`},
		`{"stream":"s","consistency":"x"}`:                                      {"Leader or Quorum"},
		`{"stream":"s","delivery":"x"}`:                                         {"AtLeastOnce or AtMostOnce"},
		`{"stream":"s","routing":"x"}`:                                          {"modulo or jump_hash"},
		`{"stream":"s","durable":false,"on_slow":"catch_up"}`:                   {`on_slow is "catch_up"; give drop_new, drop_old or block`},
		`{"stream":"s","retention":{"max_age_seconds":0}}`:                      {"max_age_seconds is 0"},
		`{"stream":"s","retention":{"max_size_bytes":18446744073709551615}}`:    {"max_size_bytes is 18446744073709551615"},
		`{"stream":"s","retention":{"max_age":1}}`:                              {`"max_age"`},
		`{"stream":"s","shards":0,"fsync_mode":"x","kind":"x"}`:                 {"shards is 0", "fsync_mode is", "kind is"},
	} {
		f.wantError("POST", streams, body, 400, "invalid_request", words...)
	}
	f.want("GET", streams, "", 200, `{"items":[]}`)
}

func TestStreamListIsPaginated(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	for i := range 7 {
		f.do("POST", streams, fmt.Sprintf(`{"stream":"s%d","durable":false}`, i))
	}
	item := func(i int) string {
		return withEmptyContents(fmt.Sprintf(`{"stream":"s%d","kind":"Stream","shards":1,"replication_factor":1,"consistency":"Leader","delivery":"AtLeastOnce","durable":false,"on_slow":"drop_new"}`, i), 0)
	}
	f.want("GET", streams+"?limit=3", "", 200, `{"items":[`+item(0)+`,`+item(1)+`,`+item(2)+`],"next_cursor":"s2"}`)
	f.want("GET", streams+"?limit=3&cursor=s2", "", 200, `{"items":[`+item(3)+`,`+item(4)+`,`+item(5)+`],"next_cursor":"s5"}`)
	f.want("GET", streams+"?limit=3&cursor=s5", "", 200, `{"items":[`+item(6)+`]}`)
	for _, limit := range []string{"0", "-1", "10001", "x"} {
		f.wantError("GET", streams+"?limit="+limit, "", 400, "invalid_request", "1 to 10000")
	}
}

func TestNotFoundReasonNamesTheMissingParent(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	for path, want := range map[string]string{
		"/v1/tenants/none/namespaces/n1/streams/s": api.ReasonTenantNotFound,
		"/v1/tenants/t1/namespaces/none/streams/s": api.ReasonNamespaceNotFound,
		streams + "/none":                          "",
	} {
		var got api.Error
		f.as("", "GET", path, "", 404, &got)
		if got.Reason != want {
			t.Errorf("GET %s: reason is %q, want %q", path, got.Reason, want)
		}
	}
}
