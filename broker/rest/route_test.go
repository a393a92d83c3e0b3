package rest

import (
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"felix/broker/rbac"
)

// TestStandardRoles checks which admin routes each standard role may call.
func TestStandardRoles(t *testing.T) {
	path := map[string]string{"tenant": "t", "namespace": "n", "stream": "s", "cache": "c", "group": "g", "node": "b"}
	may := func(role string, n rbac.Requirement) bool {
		object := n.ResolveObject(func(name string) string { return path[name] })
		return rbac.NewTenant("t").Grants(rbac.Identity{Principal: role}).Authorize(n, object) == nil
	}
	for _, tt := range []struct{ need, roles string }{
		{"GET /v1/tenants/{tenant}", "admin developer publisher subscriber viewer operator"},
		{"GET /v1/tenants/{tenant}/namespaces", "admin developer viewer"},
		{"POST /v1/tenants/{tenant}/namespaces", "admin developer"},
		{"POST /v1/tenants/{tenant}/rbac/policies", "admin"},
		{"POST /v1/tenants/{tenant}/idp-issuers", "admin"},
		{"PUT /v1/tenants/{tenant}/quota", "operator"},
		{"DELETE /v1/tenants/{tenant}", "operator"},
		{"GET /debug/pprof/", "operator"},
	} {
		i := slices.IndexFunc(Routes(), func(r *Route) bool { return r.Pattern == tt.need })
		for role := range strings.FieldsSeq("admin developer publisher subscriber viewer operator") {
			want := strings.Contains(" "+tt.roles+" ", " "+role+" ")
			if i < 0 || may("role:"+role, Routes()[i].Needs) != want {
				t.Errorf("%s: %s: got %v, want %v", tt.need, role, !want, want)
			}
		}
	}
}

// TestRoutePatternsNameTheirObjects checks that each route has the path parameters of its object.
func TestRoutePatternsNameTheirObjects(t *testing.T) {
	for _, route := range Routes() {
		pattern, n := route.Pattern, route.Needs
		on := n.ResolveObject(func(name string) string {
			if !strings.Contains(pattern, "{"+name+"}") {
				t.Errorf("%s acts on a %s but has no {%s} parameter", pattern, n.ObjectKind, name)
			}
			return "x"
		})
		if n.Actions != 0 && on == "" {
			t.Errorf("%s has the unknown object kind %q", pattern, n.ObjectKind)
		}
		anonymous := &rbac.Grants{Principal: "anonymous"}
		if (anonymous.Authorize(n, on) == nil) != (n.Actions == 0) {
			t.Errorf("%s: %v", pattern, anonymous.Authorize(n, on))
		}
	}
}

// An older broker rejects a request with a field that it does not know, even if the value is zero.
func TestNewRequestFieldsAreOmittedWhenUnset(t *testing.T) {
	const file = "testdata/always_sent.txt"
	listed, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for _, group := range sections {
		for _, o := range group.routes {
			if o.request == nil {
				continue
			}
			var fields map[string]any
			encoded, err := json.Marshal(reflect.Zero(o.request).Interface())
			if err != nil || json.Unmarshal(encoded, &fields) != nil {
				t.Fatalf("%s: got %s, %v, want a JSON object", o.Pattern, encoded, err)
			}
			for key := range fields {
				name := fmt.Sprintf("%v.%s", o.request, key)
				if !slices.Contains(strings.Fields(string(listed)), name) {
					t.Errorf("%s needs the option omitzero; only if its route is new, list it in %s", name, file)
				}
			}
		}
	}
}
