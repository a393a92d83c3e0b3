package rbac

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// checkContains compares containment and intersection, on which delegation relies, with the
// reference model.
func checkContains(t *testing.T, p, q Permission) {
	t.Helper()
	a, err := p.parse()
	b, otherErr := q.parse()
	if err != nil || otherErr != nil {
		return
	}
	want := true
	for _, r := range possibleRequests(p, q) {
		one := actionsAllowedBy([]grant{a}, r.object())&actionBit(r.action) != 0
		if one != allows(p, r) {
			t.Fatalf("%s allows %v: got %v", p, r, one)
		}
		want = want && (allows(p, r) || !allows(q, r))
	}
	if got := actionsAllowedBy([]grant{a}, b.object)&b.action != 0; got != want {
		t.Fatalf("%s contains %s: got %v, want %v", p, q, got, want)
	}
	both, ok := p.intersect(q)
	for _, r := range possibleRequests(p, q) {
		if ok && allows(both, r) != (allows(p, r) && allows(q, r)) || !ok && allows(p, r) && allows(q, r) {
			t.Fatalf("%s and %s are %q, %v, which is wrong for %v", p, q, both, ok, r)
		}
	}
}

func TestContainment(t *testing.T) {
	all := samplePermissions()
	for range 300 {
		checkContains(t, all[rand.IntN(len(all))], all[rand.IntN(len(all))])
	}
}

func FuzzContainment(f *testing.F) {
	f.Add("cache.read:cache:t/a/b/k*", "cache.manage:cache:t/a/*")
	f.Add("stream.publish:stream:t/*/*", "tenant.manage:tenant:t")
	f.Add("node.view:cluster:*", "cluster.manage:cluster:*")
	f.Fuzz(func(t *testing.T, p, q string) { checkContains(t, Permission(p), Permission(q)) })
}

func TestParsePermission(t *testing.T) {
	for p, want := range map[Permission]string{
		"stream.publish:stream:t/*/*":          "",
		"cache.read:cache:t/n/c/user:7/x*":     "",
		"stream.fly:stream:t/n/s":              `invalid action "stream.fly"`,
		"":                                     `invalid action ""`,
		"stream.publish:tenant:*":              "tenant name",
		"stream.publish:stream:t/*/orders":     "only another * may",
		"stream.publish:stream:t/n":            "use tenant:T",
		"stream.publish:stream:t/*":            "use tenant:T",
		"stream.publish:stream:t/n/a/b":        "use tenant:T",
		"stream.publish:stream:t/n/a*":         "letters, digits",
		"stream.publish:stream:t/ä/s":          "begin with",
		"stream.publish:stream:t/n/a%2Fb":      "letters, digits",
		"stream.publish:stream:t/n/.*":         "letters, digits",
		"stream.publish:cache:t/n/c":           "stream namespace tenant",
		"tenant.manage:stream:t/n/c":           "tenant cluster",
		"cache.manage:cache:t/n/c/k":           "cache namespace tenant",
		"cache.read:cache:t/n/c/a*b":           "only as its last character",
		"cache.read:cache:t/n/c/":              "must not be empty",
		"node.view:node:*":                     "node name",
		"node.view:cluster:a":                  "use tenant:T",
		"stream.publish:everything:t/n/stream": "use tenant:T",
	} {
		_, err := p.parse()
		if (err == nil) != (want == "") || err != nil && (!errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want)) {
			t.Errorf("%q: got %v, want %q", p, err, want)
		}
	}
	for _, names := range [][]string{{"*"}, {"t", "a/b"}, {"t", ""}, {"t", "a", "*"}} {
		if at := ObjectAt(names...); at != rootObject {
			t.Errorf("%q is the object %q", names, string(at))
		}
	}
}

// testNowUnix is the time at which a testTenant checks its changes.
const testNowUnix = 1000

// A testTenant is a tenant that records its changes.
type testTenant struct {
	*Tenant
	revision uint64
	history  []Change
	subjects []string
}

func newTestTenant(t *testing.T) *testTenant {
	w := &testTenant{Tenant: NewTenant("t"), subjects: strings.Fields("key:a key:b key:c role:x role:y")}
	for _, name := range []string{"a", "b", "c"} {
		w.mustChange(t, Change{Key: &APIKey{Name: name, Hash: make([]byte, 32)}})
	}
	return w
}

func (w *testTenant) tryChange(by Identity, c Change) error {
	done, err := w.CheckChange(w.Grants(by), &c, testNowUnix)
	if err == nil && !done {
		c = w.CompleteChange(c)
		w.revision++
		w.Tenant = w.WithChange(&c, w.revision)
		w.history = append(w.history, c)
	}
	return err
}

func (w *testTenant) mustChange(t *testing.T, c Change) {
	t.Helper()
	if err := w.tryChange(Identity{Root: true}, c); err != nil {
		t.Fatal(err)
	}
}

// randomChange returns a random change to rules, groupings, keys or the denylist.
func (w *testTenant) randomChange(all []Permission) Change {
	someone := func() string { return w.subjects[rand.IntN(len(w.subjects))] }
	c := Change{Remove: rand.IntN(3) == 0}
	switch rand.IntN(8) {
	case 0, 1, 2:
		c.RoleBinding = &RoleBinding{someone(), []string{"role:x", "role:y", "role:admin", "role:publisher", "role:operator"}[rand.IntN(5)]}
	case 3:
		c.Key = &APIKey{Name: someone()[4:], Hash: make([]byte, 32)}
	case 4:
		c.DenySubject = someone()
	default:
		r := all[rand.IntN(len(all))].RuleFor(someone())
		c.Rule = &r
	}
	return c
}

// TestNoPrivilegeEscalation lets principals with random permissions and token scopes change the
// permissions of others. No accepted change may affect a permission that its caller lacks.
func TestNoPrivilegeEscalation(t *testing.T) {
	all := samplePermissions()
	asked := possibleRequests("x.y:group:t/a/a/a", "x.y:cache:t/a/a/ab")
	var objects []Object
	for _, r := range asked {
		objects = append(objects, r.object())
	}
	accepted := 0
	for range 15 {
		w := newTestTenant(t)
		w.mustChange(t, Change{RoleBinding: &RoleBinding{"key:a", "role:admin"}})
		for range 12 {
			w.tryChange(Identity{Root: true}, w.randomChange(all))
		}
		for range 60 {
			by := Identity{Principal: w.subjects[rand.IntN(3)]}
			if rand.IntN(4) == 0 {
				by.Scope = []Permission{all[rand.IntN(len(all))], all[rand.IntN(len(all))]}
			}
			before, giver, administered := w.Tenant, w.Grants(by), w.hasAdmin(testNowUnix)
			c := w.randomChange(all)
			if w.tryChange(by, c) != nil {
				continue
			}
			accepted++
			if administered && !w.hasAdmin(testNowUnix) {
				t.Fatalf("%+v left tenant without administrator: %+v", by, w.history)
			}
			if c.Key != nil && !c.Remove { // the creator of a key can authenticate as that key
				before = NewTenant("t")
			}
			for _, who := range w.subjects {
				if c.Key != nil && who != "key:"+c.Key.Name {
					continue
				}
				had, has := before.Grants(Identity{Principal: who}), w.Grants(Identity{Principal: who})
				for i, r := range asked {
					may, could := has.AllowedActions(objects[i])&actionBit(r.action), had.AllowedActions(objects[i])&actionBit(r.action)
					if may != could && giver.AllowedActions(objects[i])&actionBit(r.action) == 0 {
						t.Fatalf("%+v changed %v for %s with %+v, without holding that permission", by, r, who, c)
					}
				}
			}
		}
		checkSnapshot(t, w)
	}
	if accepted < 50 {
		t.Errorf("only %d changes were accepted: too few for a meaningful test", accepted)
	}
}

// checkSnapshot checks that replaying the changes and decoding the snapshot both reproduce the
// tenant.
func checkSnapshot(t *testing.T, w *testTenant) {
	t.Helper()
	again := NewTenant("t")
	for i := range w.history {
		again.Apply(&w.history[i], uint64(i+1))
	}
	text, err := json.Marshal(w.Tenant)
	other, otherErr := json.Marshal(again)
	if err != nil || otherErr != nil || string(text) != string(other) {
		t.Fatalf("%v %v: the same changes make\n%s\nand\n%s", err, otherErr, text, other)
	}
	read := new(Tenant)
	if err := json.Unmarshal(text, read); err != nil {
		t.Fatal(err)
	}
	if back, _ := json.Marshal(read); string(back) != string(text) {
		t.Fatalf("the snapshot\n%s\nis read as\n%s", text, back)
	}
}

// TestGrantsMatchReferenceModel compares the effect of rules, roles, groups and scopes with the
// reference model.
func TestGrantsMatchReferenceModel(t *testing.T) {
	all := samplePermissions()
	for range 40 {
		w := newTestTenant(t)
		for range 20 {
			w.tryChange(Identity{Root: true}, w.randomChange(all))
		}
		id := Identity{Principal: "key:a", Groups: []string{"key:b"}}
		var given []Permission
		for _, p := range w.effectivePermissions("key:a", "key:b") {
			given = append(given, p)
		}
		if rand.IntN(2) == 0 {
			id.Scope = all[rand.IntN(len(all)):][:1]
		}
		g := w.Grants(id)
		for _, r := range possibleRequests(append(given, id.Scope...)...) {
			allow := func(p Permission) bool { return allows(p, r) }
			want := slices.ContainsFunc(given, allow) && (id.Scope == nil || slices.ContainsFunc(id.Scope, allow))
			if got := g.AllowedActions(r.object())&actionBit(r.action) != 0; got != want {
				t.Fatalf("%v with %v, scope %v: got %v, want %v", r, given, id.Scope, got, want)
			}
			if _, why := w.FindAllowingRule(id, actionBit(r.action), r.object()); why != want {
				t.Fatalf("%v with %v: FindAllowingRule returned %v, want %v", r, given, why, want)
			}
		}
	}
}

func TestCheckAndApplyChanges(t *testing.T) {
	w := newTestTenant(t)
	rule := func(subject, object, action string) Change { return Change{Rule: &Rule{subject, object, action}} }
	role := func(user, role string) Change { return Change{RoleBinding: &RoleBinding{user, role}} }
	remove := func(c Change) Change { c.Remove = true; return c }
	sign := func(generation uint64) Change { return Change{SigningKeyGeneration: &generation} }
	idp := func(change func(*Issuer)) Change {
		i := Issuer{URL: "https://idp.example/realm", Audiences: []string{"felix"}}
		change(&i)
		return Change{Issuer: &i}
	}
	w.mustChange(t, role("key:a", "role:admin"))
	w.mustChange(t, role("role:y", "role:x"))
	w.mustChange(t, rule("key:b", "stream:t/n/s", "stream.publish"))
	w.mustChange(t, rule("key:b", "namespace:t/n", "rbac.policy.manage"))
	w.mustChange(t, rule("role:x", "cluster:*", "cluster.manage"))
	same := w.revision
	w.mustChange(t, role("key:a", "role:admin"))
	if w.revision != same {
		t.Error("a redundant change was applied")
	}
	root, admin, publisher := Identity{Root: true}, Identity{Principal: "key:a"}, Identity{Principal: "key:b"}
	narrow := Identity{Principal: "key:a", Scope: []Permission{"rbac.policy.manage:tenant:t", "stream.publish:stream:t/n/s"}}
	for i, tt := range []struct {
		by   Identity
		c    Change
		is   error
		want string
	}{
		{root, Change{}, ErrInvalid, "empty"},
		{root, rule("key:a", "stream:u/n/s", "stream.publish"), ErrInvalid, "another tenant"},
		{root, rule("role:admin", "stream:t/n/s", "stream.publish"), ErrInvalid, "standard roles cannot be changed"},
		{root, rule("key:a b", "stream:t/n/s", "stream.publish"), ErrInvalid, "key name"},
		{root, rule("a\nb", "stream:t/n/s", "stream.publish"), ErrInvalid, "printable"},
		{root, remove(rule("key:a", "stream:t/n/s", "stream.publish")), ErrNotFound, "stream.publish"},
		{root, role("key:a", "admin"), ErrInvalid, "role:reader"},
		{root, role("role:x", "role:y"), ErrInvalid, "cycle"},
		{root, role("role:x", "role:x"), ErrInvalid, "cycle"},
		{root, Change{Key: &APIKey{Name: "d"}}, ErrInvalid, "hash of 0 bytes"},
		{root, remove(Change{Key: &APIKey{Name: "d"}}), ErrNotFound, `key "d"`},
		{root, Change{Key: &APIKey{Name: "a", Hash: make([]byte, 32)}, CreateOnly: true}, ErrConflict, "another name"},
		{root, remove(role("key:a", "role:admin")), ErrConflict, "last administrator"},
		{root, remove(Change{Key: &APIKey{Name: "a"}}), ErrConflict, "last administrator"},
		{root, Change{DenySubject: "key:a"}, ErrConflict, "last administrator"},
		{root, Change{DenySubject: "role:x"}, ErrInvalid, "principal"},
		{root, remove(Change{DenySubject: "*"}), ErrInvalid, "principal"},
		{root, remove(sign(w.ActiveSigningKeyGeneration)), ErrConflict, "activate another"},
		{root, sign(99), ErrNotFound, "99"},
		{root, idp(func(i *Issuer) { i.URL = "http://idp.example" }), ErrInvalid, "https"},
		{root, idp(func(i *Issuer) { i.URL = "https://login.example/{tenantid}/v2.0" }), ErrInvalid, "template"},
		{root, idp(func(i *Issuer) { i.URL = "https://u:p@idp.example" }), ErrInvalid, "not a valid provider URL"},
		{root, idp(func(i *Issuer) { i.JWKSURL = "file:///etc/passwd" }), ErrInvalid, "not a valid provider URL"},
		{root, idp(func(i *Issuer) { i.Audiences = nil }), ErrInvalid, "audience"},
		{root, idp(func(i *Issuer) { i.Claims.Subject = "email" }), ErrInvalid, "can change"},
		{admin, remove(Change{Key: &APIKey{Name: "a"}}), ErrConflict, "cannot remove itself"},
		{admin, rule("key:a", "cluster:*", "node.view"), ErrForbidden, "rbac.policy.manage"},
		{admin, role("key:b", "role:y"), ErrForbidden, "everything"},
		{admin, role("key:b", "role:operator"), ErrForbidden, "cluster:*"},
		{admin, Change{Quota: &Quota{Streams: 5}}, ErrForbidden, "cluster:*"},
		{publisher, rule("key:c", "stream:t/n/s", "stream.subscribe"), ErrForbidden, "cannot grant or revoke"},
		{publisher, rule("key:c", "stream:t/m/s", "stream.publish"), ErrForbidden, "rbac.policy.manage"},
		{publisher, role("key:c", "role:empty"), ErrForbidden, "rbac.assignment.manage"},
		{publisher, Change{Key: &APIKey{Name: "d", Hash: make([]byte, 32)}}, ErrForbidden, "rbac.assignment.manage"},
		{publisher, sign(0), ErrForbidden, "tenant.manage"},
		{publisher, idp(func(*Issuer) {}), ErrForbidden, "tenant.manage"},
		{narrow, rule("key:c", "stream:t/n/z", "stream.publish"), ErrForbidden, "cannot grant or revoke"},
		{narrow, Change{Key: &APIKey{Name: "d", Hash: make([]byte, 32)}}, ErrForbidden, "rbac.assignment.manage"},
		{Identity{Principal: "mallory"}, rule("key:c", "stream:t/n/z", "stream.publish"), ErrForbidden, "mallory"},
	} {
		before, _ := json.Marshal(w.Tenant)
		err := w.tryChange(tt.by, tt.c)
		after, _ := json.Marshal(w.Tenant)
		if !errors.Is(err, tt.is) || !strings.Contains(err.Error(), tt.want) || string(before) != string(after) {
			t.Errorf("%d: got %v, want %v: %s", i, err, tt.is, tt.want)
		}
	}
	for i, c := range []Change{rule("key:c", "stream:t/n/s", "stream.publish"), remove(rule("key:c", "stream:t/n/s", "stream.publish"))} {
		for _, by := range []Identity{publisher, narrow} {
			if err := w.tryChange(by, c); err != nil && !(errors.Is(err, ErrNotFound) && c.Remove) {
				t.Errorf("%d: %v: %v", i, by, err)
			}
		}
	}

	// Changing an issuer requires every permission that its users hold.
	w.mustChange(t, idp(func(*Issuer) {}))
	group := "group:https://idp.example/realm#ops"
	w.mustChange(t, role(group, "role:operator"))
	if err := w.tryChange(admin, idp(func(i *Issuer) { i.JWKSURL = "https://evil.example" })); !errors.Is(err, ErrForbidden) {
		t.Errorf("a tenant administrator could impersonate an operator: %v", err)
	}
	w.mustChange(t, remove(role(group, "role:operator")))
	if err := w.tryChange(admin, idp(func(i *Issuer) { i.JWKSURL = "https://new.example" })); err != nil {
		t.Error(err)
	}

	// A key's secret can be rotated with or without an overlap. Removing the key removes its rules.
	fresh := []byte(strings.Repeat("n", 32))
	w.mustChange(t, Change{Key: &APIKey{Name: "b", Hash: fresh, PreviousExpiresUnix: 7}})
	if k := w.APIKeys["b"]; string(k.PreviousHash) != string(make([]byte, 32)) || string(k.Hash) != string(fresh) {
		t.Errorf("%+v", k)
	}
	w.mustChange(t, remove(Change{Key: &APIKey{Name: "b"}}))
	w.mustChange(t, Change{Key: &APIKey{Name: "b", Hash: fresh}})
	if g := w.Grants(publisher); g.AllowedActionsWithin(rootObject) != 0 {
		t.Errorf("a recreated key inherited old permissions: %+v", g)
	}

	// A signing key is staged, activated and finally retired.
	first := w.ActiveSigningKeyGeneration
	w.mustChange(t, sign(0))
	staged := w.revision
	w.mustChange(t, sign(staged))
	w.mustChange(t, remove(sign(first)))
	if !reflect.DeepEqual(w.SigningKeyGenerations, []uint64{staged}) || w.ActiveSigningKeyGeneration != staged {
		t.Errorf("%v, active %d", w.SigningKeyGenerations, w.ActiveSigningKeyGeneration)
	}
	for i := range MaxSigningKeys - 1 {
		w.mustChange(t, sign(0))
		if i == MaxSigningKeys-2 {
			if _, ok := errors.AsType[*LimitError](w.tryChange(root, sign(0))); !ok {
				t.Error("signing keys have no limit")
			}
		}
	}
	for i := range MaxIssuers - 1 {
		w.mustChange(t, idp(func(x *Issuer) { x.URL += fmt.Sprint(i) }))
	}
	if _, ok := errors.AsType[*LimitError](w.tryChange(root, idp(func(i *Issuer) { i.URL += "x" }))); !ok {
		t.Error("issuers have no limit")
	}
	w.mustChange(t, Change{DenySubject: "key:b"})
	w.mustChange(t, remove(Change{DenySubject: "key:b"}))
	w.mustChange(t, Change{DenySubject: "*"})
	w.mustChange(t, Change{Quota: &Quota{Streams: 5}})
	checkSnapshot(t, w)
}

func BenchmarkAllowed(b *testing.B) {
	g, at := sampleGrants(b), ObjectAt("t", "n", "s99")
	b.ReportAllocs()
	for b.Loop() {
		if g.AllowedActions(at)&StreamPublish == 0 {
			b.Fatal("forbidden")
		}
	}
}

func BenchmarkCompile(b *testing.B) {
	t := sampleTenant()
	b.ReportAllocs()
	for b.Loop() {
		t.Grants(Identity{Principal: "p"})
	}
}

func sampleGrants(testing.TB) *Grants { return sampleTenant().Grants(Identity{Principal: "p"}) }

func sampleTenant() *Tenant {
	t := NewTenant("t")
	for i := range 100 {
		t.Apply(&Change{Rule: &Rule{"p", fmt.Sprintf("stream:t/n/s%d", i), "stream.publish"}}, uint64(i+1))
	}
	return t
}

func TestScopeIsTheIntersectionOfTheRequestedLists(t *testing.T) {
	for _, c := range []struct{ permissions, want []Permission }{
		{nil, []Permission{"stream.subscribe:namespace:t/n"}},
		{[]Permission{"stream.manage:stream:t/n/s"}, []Permission{"stream.subscribe:stream:t/n/s"}},
		{[]Permission{"group.consume:tenant:t"}, []Permission{"group.consume:namespace:t/n"}},
		// An empty intersection must not be nil, which is unrestricted.
		{[]Permission{"stream.publish:stream:t/n/s", "stream.subscribe:stream:t/other/s"}, []Permission{}},
		{[]Permission{}, []Permission{}},
	} {
		got, err := BuildScope("t", []string{"stream.subscribe"}, []string{"namespace:t/n"}, c.permissions)
		if err != nil || !reflect.DeepEqual(got, c.want) {
			t.Errorf("the scope for %q is %#v, %v; want %q", c.permissions, got, err, c.want)
		}
	}
}

func TestOversizedScopeIsRejectedWithTheLimitThatItExceeds(t *testing.T) {
	long := "key:t/n/c/" + strings.Repeat("k", maxScopeItemBytes)
	for _, c := range []struct {
		objects     []string
		permissions []Permission
		want        string
	}{
		{[]string{long}, nil, "longer than 1024 bytes"},
		{nil, []Permission{Permission("cache.read:" + long)}, "longer than 1024 bytes"},
		{nil, slices.Repeat([]Permission{"cache.read:tenant:t"}, maxScopePermissions+1), "has 1025 permissions"},
	} {
		_, err := BuildScope("t", nil, c.objects, c.permissions)
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want an error with %q", err, c.want)
		}
	}
}
