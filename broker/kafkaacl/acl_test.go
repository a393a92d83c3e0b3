package kafkaacl

import (
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/rbac"
)

var readOrders = ACL{
	ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: "orders", PatternType: literal,
	Principal: "User:alice", Host: "*", Operation: kmsg.ACLOperationRead, Permission: kmsg.ACLPermissionTypeAllow,
}

func TestRefusalsGiveTheirReason(t *testing.T) {
	for reason, change := range map[string]func(*ACL){
		"no DENY":            func(a *ACL) { a.Permission = kmsg.ACLPermissionTypeDeny },
		"host":               func(a *ACL) { a.Host = "10.0.0.1" },
		"all principals":     func(a *ACL) { a.Principal = "User:*" },
		"not a user":         func(a *ACL) { a.Principal = "Group:staff" },
		"distinguished name": func(a *ACL) { a.Principal = "User:CN=shop,O=acme" },
		"user name":          func(a *ACL) { a.Principal = "User:role:admin" },
		"not a wildcard":     func(a *ACL) { a.ResourceName, a.PatternType = "*", prefixed },
		"stream name":        func(a *ACL) { a.ResourceName = "orders/billing" },
		"pattern type":       func(a *ACL) { a.PatternType = kmsg.ACLResourcePatternTypeMatch },
		"DELEGATION_TOKEN":   func(a *ACL) { a.ResourceType = kmsg.ACLResourceTypeDelegationToken },
		"CLUSTER_ACTION":     func(a *ACL) { a.Operation = kmsg.ACLOperationClusterAction },
		"role admin": func(a *ACL) {
			a.ResourceType, a.Operation = kmsg.ACLResourceTypeCluster, kmsg.ACLOperationAll
		},
	} {
		acl := readOrders
		change(&acl)
		if err := Check(acl); err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("%+v: got %v, want an error with %q", acl, err, reason)
		}
	}
}

func TestFilters(t *testing.T) {
	prefix, all := readOrders, readOrders
	prefix.ResourceName, prefix.PatternType, all.ResourceName = "ord", prefixed, "*"
	for _, test := range []struct {
		pattern kmsg.ACLResourcePatternType
		name    *string
		want    [3]bool
	}{
		{kmsg.ACLResourcePatternTypeAny, nil, [3]bool{true, true, true}},
		{kmsg.ACLResourcePatternTypeAny, new("ord"), [3]bool{false, true, false}},
		{literal, nil, [3]bool{true, false, true}},
		{literal, new("orders"), [3]bool{true, false, false}},
		{kmsg.ACLResourcePatternTypeMatch, new("orders"), [3]bool{true, true, true}},
		{kmsg.ACLResourcePatternTypeMatch, new("or"), [3]bool{false, false, true}},
	} {
		f := Filter{
			ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: test.name, PatternType: test.pattern,
			Operation: kmsg.ACLOperationAny, Permission: kmsg.ACLPermissionTypeAny,
		}
		if got := [3]bool{f.Matches(readOrders), f.Matches(prefix), f.Matches(all)}; got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}

// FuzzRoundTrip checks that an accepted ACL is a valid rule, which reads back as that ACL in its namespace only.
func FuzzRoundTrip(f *testing.F) {
	for _, name := range []string{"orders", "*", "a/b", "a*", "", ".", clusterName, strings.Repeat("x", maxNameBytes)} {
		for _, principal := range []string{"User:alice", "User:key:ci", "User:cert:spiffe://a/b", "User:key"} {
			for resource := range int8(8) {
				f.Add(resource, name, resource%2 == 0 == (len(principal) > 10), principal, int8(8))
			}
		}
	}
	f.Fuzz(func(t *testing.T, resource int8, name string, isPrefix bool, principal string, operation int8) {
		acl := readOrders
		acl.ResourceType, acl.ResourceName = kmsg.ACLResourceType(resource), name
		acl.Principal, acl.Operation = principal, kmsg.ACLOperation(operation)
		if isPrefix {
			acl.PatternType = prefixed
		}
		long := strings.Repeat("n", 128)
		rule, err := acl.Rule(long, long)
		if err != nil {
			return
		}
		tenant := rbac.NewTenant(long)
		root := tenant.Grants(rbac.Identity{Root: true})
		if _, err := tenant.CheckChange(root, &rbac.Change{Rule: &rule, MayPrecedeIdentity: true}, 0); err != nil {
			t.Fatal(err)
		}
		if back, ok := FromRule(rule, long, long); !ok || back != acl {
			t.Errorf("%+v reads back as %+v", acl, back)
		}
		if _, ok := FromRule(rule, long, long[1:]); ok {
			t.Errorf("%+v appears in another namespace", acl)
		}
	})
}
