package rbac

import "testing"

func TestTransactionalIDPermissions(t *testing.T) {
	const on = "transaction.write:transaction:"
	for _, test := range []struct {
		rule Permission
		id   string
		want bool
	}{
		{on + "t/n/app", "app", true},
		{on + "t/n/app", "app-1", false},
		{on + "t/n/app", "app/1", false},
		{on + "t/n/app", "app\xff1", false},
		{on + "t/n/app-*", "app-0_1 */ü", true},
		{on + "t/n/app-*", "app", false},
		{on + "t/n/Source: a/b -> Sink", "Source: a/b -> Sink", true},
		{on + "t/n/*", "any", true},
		{on + "t/*/*", "any", true},
		{on + "t/other/*", "any", false},
		{"ns.manage:namespace:t/n", "any", true},
		{"stream.manage:namespace:t/n", "any", false},
	} {
		if _, err := test.rule.parse(); err != nil {
			t.Fatal(err)
		}
		tenant := &Tenant{Name: "t", Rules: map[string][]Permission{"user": {test.rule}}}
		allowed := tenant.Grants(Identity{Principal: "user"}).AllowedActions(TransactionObject("t", "n", test.id))
		if got := allowed&TransactionWrite != 0; got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
	for _, invalid := range []Permission{on + "t/n", on + "t/n/", on + "t/*/app", on + "t/n/a*b",
		"transaction.write:stream:t/n/app", "stream.publish:transaction:t/n/app"} {
		if _, err := invalid.parse(); err == nil {
			t.Errorf("%s was accepted", invalid)
		}
	}
	object := TransactionObject("t", "n", "orders/1")
	if ObjectAt("t", "n", "orders").contains(object) {
		t.Error("a stream contains a transactional ID")
	}
	_, text := Requirement{Actions: TransactionWrite, ObjectKind: "transaction"}.FormatActionAndObject(object)
	if parsed, _, err := parseObject(text); parsed != object {
		t.Errorf("%q was parsed as %q, %v", text, parsed, err)
	}
}
