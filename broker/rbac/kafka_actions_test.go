package rbac

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestACLsGiveNoNativeActionExceptForAGroupOfATopic(t *testing.T) {
	tenant := &Tenant{Name: "t", Rules: map[string][]Permission{"user:alice": {
		"kafka.topic.all:topic:t/n/ord*", "kafka.group.all:kafka-group:t/n/billing",
		"kafka.transaction.all:transaction:t/n/*", "kafka.cluster.describe:namespace:t/n",
	}}}
	grants := tenant.Grants(Identity{Principal: "user:alice"})
	for object, want := range map[Object]Action{
		ObjectAt("t", "n"):                       0,
		ObjectAt("t", "n", "orders"):             0,
		TransactionObject("t", "n", "app"):       0,
		ObjectAt("t", "n", "orders", "billing"):  GroupConsume,
		ObjectAt("t", "n", "orders", "billing2"): 0,
		ObjectAt("t", "n", "other", "billing"):   0,
		ObjectAt("t", "m", "orders", "billing"):  0,
	} {
		if got := grants.AllowedActions(object) & nativeActions; got != want {
			t.Errorf("%s: got %q, want %q", object, got, want)
		}
	}
}

func TestUsersAreStoredInTheirFormatAndAuditedWithoutSecrets(t *testing.T) {
	const credentials = `"credentials":{"SCRAM-SHA-256":` +
		`{"iterations":4096,"salt":"c2FsdA==","stored_key":"b25l","server_key":"dHdv"}}`
	var change Change
	if err := json.Unmarshal([]byte(`{"user":{"name":"alice",`+credentials+`}}`), &change); err != nil {
		t.Fatal(err)
	}
	empty := NewTenant("t")
	action, object, before, after := empty.DescribeForAudit(&change)
	event, _ := json.Marshal([]any{action, object, before, after})
	if want := `["add_user","user:alice",null,{"SCRAM-SHA-256":4096}]`; string(event) != want {
		t.Errorf("the audit event is %s, want %s", event, want)
	}
	snapshot, _ := json.Marshal(empty.WithChange(&change, 7))
	if !strings.Contains(string(snapshot), `"users":{"alice":{"name":"alice",`+credentials+`,"revision":7}}`) {
		t.Errorf("the snapshot is %s", snapshot)
	}
}
