package rbac

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// answers are the types of messages that clients do not send, or that no rule is about.
const answers = "auth auth_ok ok error unsupported topology_view publish_ok publish_error publish_refused producer_init_ok " +
	"subscribed subscribe_cursor_error event_stream_hello event event_batch subscription_lagged shard_moved stream_deleted " +
	"stream_shards_view shard_owners_view not_leader stream_records offset_value shard_inspect_info subscriptions_list_info " +
	"goodbye subscription_ended cache_ok cache_value cache_condition_result counter_value cache_shards_view cache_watch_started " +
	"cache_event cache_watch_lagged commit_ok state_value group_records group_extended group_dead_letter_list group_position " +
	"group_info group_deleted"

// TestEveryRequestHasANeed fails for a new type of message until somebody has thought about it.
func TestEveryRequestHasANeed(t *testing.T) {
	source, err := os.ReadFile("../../netio/wire/message.go")
	if err != nil {
		t.Fatal(err)
	}
	types := regexp.MustCompile(`\tType\w+ += "(\w+)"`).FindAllStringSubmatch(string(source), -1)
	if len(types) < 80 {
		t.Fatalf("%d types of messages were found", len(types))
	}
	for _, found := range types {
		_, known := Requests[found[1]]
		if known == strings.Contains(" "+answers+" ", " "+found[1]+" ") {
			t.Errorf("%s: it needs a row in Requests, or a place among the answers", found[1])
		}
	}
}

// TestStandardRoles holds what the roles of every tenant may do.
func TestStandardRoles(t *testing.T) {
	path := map[string]string{"tenant": "t", "namespace": "n", "stream": "s", "cache": "c", "group": "g", "node": "b"}
	may := func(role string, n Need) bool {
		return NewTenant("t").Grants(Identity{Principal: role}).May(n, n.Object(func(name string) string { return path[name] })) == nil
	}
	for _, tt := range []struct{ need, roles string }{
		{"publish", "admin developer publisher"},
		{"subscribe", "admin developer subscriber"},
		{"serve", "admin developer"},
		{"group_poll", "admin developer subscriber"},
		{"group_delete", "admin developer"},
		{"cache_get", "admin developer subscriber"},
		{"cache_put", "admin developer"},
		{"stream_shards", "admin developer publisher subscriber viewer"},
		{"shard_inspect", "operator"},
		{"GET /v1/tenants/{tenant}", "admin developer publisher subscriber viewer operator"},
		{"GET /v1/tenants/{tenant}/namespaces", "admin developer viewer"},
		{"POST /v1/tenants/{tenant}/namespaces", "admin developer"},
		{"POST /v1/tenants/{tenant}/rbac/policies", "admin"},
		{"POST /v1/tenants/{tenant}/idp-issuers", "admin"},
		{"PUT /v1/tenants/{tenant}/quota", "operator"},
		{"DELETE /v1/tenants/{tenant}", "operator"},
		{"GET /debug/pprof/", "operator"},
	} {
		n, ok := Requests[tt.need]
		if !ok {
			n, ok = Routes[tt.need]
		}
		for role := range roles {
			want := strings.Contains(" "+tt.roles+" ", " "+strings.TrimPrefix(role, "role:")+" ")
			if !ok || may(role, n) != want {
				t.Errorf("%s: %s: got %v, want %v", tt.need, role, !want, want)
			}
		}
	}
}

// TestNeedsNameTheirObjects fails for a row whose object is not named by its request.
func TestNeedsNameTheirObjects(t *testing.T) {
	for pattern, n := range Routes {
		on := n.Object(func(name string) string {
			if !strings.Contains(pattern, "{"+name+"}") {
				t.Errorf("%s is about a %s and names no %s", pattern, n.On, name)
			}
			return "x"
		})
		if n.Do != 0 && on == everything {
			t.Errorf("%s is about %q, which is nothing", pattern, n.On)
		}
		nobody := &Grants{Principal: "nobody"}
		if (nobody.May(n, on) == nil) != (n.Do == 0) {
			t.Errorf("%s: %v", pattern, nobody.May(n, on))
		}
	}
	for name, n := range Requests {
		if (n.Do == 0) != (n.On == "") {
			t.Errorf("%s: %+v", name, n)
		}
	}
}
