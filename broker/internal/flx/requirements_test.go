package flx

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"felix/broker/rbac"
)

// exemptMessageTypes lists the message types that clients do not send or that need no authorization.
const exemptMessageTypes = "auth auth_ok ok error unsupported topology_view publish_ok publish_error publish_refused producer_init_ok " +
	"subscribed subscribe_cursor_error event_stream_hello event event_batch subscription_lagged shard_moved stream_deleted " +
	"stream_page stream_shards_view shard_owners_view not_leader stream_records offset_value shard_inspect_info subscriptions_list_info " +
	"goodbye subscription_ended cache_ok cache_value cache_condition_result counter_value counter_page cache_shards_view cache_watch_started " +
	"cache_event cache_watch_lagged commit_ok state_value group_records group_extended group_dead_letter_list group_position " +
	"named_position named_page transact_result " +
	"group_info group_deleted group_dead_records"

// TestEveryRequestTypeHasRequirement fails for a new message type until it has been classified.
func TestEveryRequestTypeHasRequirement(t *testing.T) {
	files, err := filepath.Glob("../../../netio/wire/*.go")
	if err != nil {
		t.Fatal(err)
	}
	var source []byte
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		source = append(source, content...)
	}
	types := regexp.MustCompile(`\tType\w+ += "(\w+)"`).FindAllStringSubmatch(string(source), -1)
	if len(types) < 80 {
		t.Fatalf("found only %d message types", len(types))
	}
	for _, found := range types {
		_, known := requestRequirements[found[1]]
		if known == strings.Contains(" "+exemptMessageTypes+" ", " "+found[1]+" ") {
			t.Errorf("%s: add it to either requestRequirements or exemptMessageTypes", found[1])
		}
	}
}

func TestRequirementsWithActionsHaveObjectKind(t *testing.T) {
	for name, n := range requestRequirements {
		if (n.Actions == 0) != (n.ObjectKind == "") {
			t.Errorf("%s: %+v", name, n)
		}
	}
}

func TestRequestsAllowedForStandardRoles(t *testing.T) {
	names := map[string]string{"tenant": "t", "namespace": "n", "stream": "s", "cache": "c", "group": "g"}
	for _, tt := range []struct{ request, roles string }{
		{"publish", "admin developer publisher"},
		{"subscribe", "admin developer subscriber"},
		{"serve", "admin developer"},
		{"group_poll", "admin developer subscriber"},
		{"group_delete", "admin developer"},
		{"cache_get", "admin developer subscriber"},
		{"cache_put", "admin developer"},
		{"stream_shards", "admin developer publisher subscriber viewer"},
		{"shard_inspect", "operator"},
	} {
		n, ok := requestRequirements[tt.request]
		if !ok {
			t.Fatalf("%s has no requirement", tt.request)
		}
		object := n.ResolveObject(func(name string) string { return names[name] })
		for role := range strings.FieldsSeq("admin developer publisher subscriber viewer operator") {
			grants := rbac.NewTenant("t").Grants(rbac.Identity{Principal: "role:" + role})
			want := slices.Contains(strings.Fields(tt.roles), role)
			if got := grants.Authorize(n, object) == nil; got != want {
				t.Errorf("%s as %s: allowed = %v, want %v", tt.request, role, got, want)
			}
		}
	}
}
