package rbac

import "testing"

func TestAllowsGroupOnAnyStream(t *testing.T) {
	const (
		namespace = "group.consume:namespace:t/n"
		stream    = "stream.subscribe:stream:t/n/orders"
		group     = "group.consume:group:t/n/orders/billing"
	)
	for _, test := range []struct {
		rule, scope Permission
		group       string
		want        bool
	}{
		{namespace, "", "any name", true},
		{stream, "", "any name", true},
		{group, "", "billing", true},
		{group, "", "bill", false},
		{group, "", "billing/", false},
		{group, "", "", false},
		{"group.consume:namespace:t/n2", "", "billing", false},
		{"stream.publish:stream:t/n/orders", "", "billing", false},
		{namespace, group, "billing", true},
		{namespace, group, "payroll", false},
		{group, namespace, "billing", true},
		{stream, "stream.subscribe:stream:t/n/other", "billing", false},
	} {
		tenant := &Tenant{Name: "t", Rules: map[string][]Permission{"user": {test.rule}, "other": {stream}}}
		id := Identity{Tenant: "t", Principal: "user"}
		if test.scope != "" {
			id.Scope = []Permission{test.scope}
		}
		got := tenant.Grants(id).AllowsGroupOnAnyStream(GroupConsume, ObjectAt("t", "n"), test.group)
		if got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}
