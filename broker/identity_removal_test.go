package broker

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/broker/api"
	"felix/client"
	"felix/netio/memnet"
)

const (
	removalTenant    = "/v1/tenants/default"
	removalNamespace = removalTenant + "/namespaces/default"
)

// administer sends the request "METHOD path" to broker a as the operator, and returns its error.
func (f *absenceTest) administer(line, body string, response any) error {
	method, path, _ := strings.Cut(line, " ")
	var request any
	if body != "" {
		request = json.RawMessage(body)
	}
	return f.call("a", keyOf("operator"), method, path, request, response)
}

// grantEverything gives a subject a role, a rule and, unless it is a group, a quota. It returns the results.
func (f *absenceTest) grantEverything(subject string) (errs []error) {
	requests := [][2]string{
		{"/rbac/groupings", `{"user": %q, "role": "role:admin"}`},
		{"/rbac/policies", `{"subject": %q, "action": "kafka.topic.read", "object": "topic:default/default/kept"}`},
		{"/identity-quotas", `{"principal": %q, "bytes_per_sec": -1}`},
	}
	if strings.HasPrefix(subject, "group:") {
		requests = requests[:2]
	}
	for _, r := range requests {
		errs = append(errs, f.administer("POST "+removalTenant+r[0], fmt.Sprintf(r[1], subject), nil))
	}
	return errs
}

// wantGrants checks the number of a subject's roles, rules and quotas on all brokers.
func (f *absenceTest) wantGrants(subject string, want int) {
	f.t.Helper()
	for name, b := range f.brokers {
		f.must(b.catalog.CatchUp(f.ctx))
		t := b.catalog.Access.Tenant(DefaultName)
		got := len(t.Rules[subject]) + len(t.RolesBySubject[subject])
		if _, hasQuota := t.IdentityQuotas[subject]; hasQuota {
			got++
		}
		if got != want {
			f.t.Errorf("%s has %d roles, rules and quotas on %s, want %d", subject, got, name, want)
		}
	}
}

func (f *absenceTest) newKafkaClient(user, password string, options ...kgo.Opt) *kgo.Client {
	c, err := kgo.NewClient(append(options, kgo.SeedBrokers(f.brokers["a"].KafkaAddr().String()),
		kgo.Dialer(memnet.For(f.t).DialContext), kgo.SASL(plain.Auth{User: user, Pass: password}.AsMechanism()))...)
	f.must(err)
	f.t.Cleanup(c.Close)
	return c
}

func TestRemovedIdentityLeavesNoGrants(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newAbsenceTest(t)
		issuer, err := json.Marshal(f.brokers["a"].catalog.Access.Tenant(DefaultName).Issuers[providerURL])
		f.must(err)
		remove := func(path string) func() {
			return func() { f.must(f.administer("DELETE "+removalTenant+path, "", nil)) }
		}
		removeWithKafka := func() {
			request := kmsg.AlterUserSCRAMCredentialsRequest{
				Deletions: []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: "bo", Mechanism: 2}},
			}
			response, err := request.RequestWith(f.ctx, f.newKafkaClient("operator", "secret"))
			f.must(err)
			f.must(kerr.ErrorForCode(response.Results[0].ErrorCode))
		}
		removeIssuer := remove("/idp-issuers/" + url.PathEscape(providerURL))
		for _, test := range []struct {
			subject, path, body string
			remove              func()
		}{
			{"user:alex", "/users", `{"name": "alex", "password": "secret"}`, remove("/users/alex")},
			{"user:bo", "/users", `{"name": "bo", "password": "secret"}`, removeWithKafka},
			{"key:shop", "/keys", `{"name": "shop"}`, remove("/keys/shop")},
			{"group:" + providerURL + "#staff", "/idp-issuers", string(issuer), removeIssuer},
			{strings.Repeat("a", 64), "/idp-issuers", string(issuer), removeIssuer},
		} {
			create := func() { f.must(f.administer("POST "+removalTenant+test.path, test.body, nil)) }
			create()
			f.must(errors.Join(f.grantEverything(test.subject)...))
			test.remove()
			f.wantGrants(test.subject, 0)
			for _, err := range f.grantEverything(test.subject) {
				f.wantRESTError(err, api.CodeNotFound, "first")
			}
			create()
			f.wantGrants(test.subject, 0)
		}
		f.stop("c")
		f.restart("c")
		f.wantGrants("user:alex", 0)
		f.wantGrants("user:operator", 2)
	})
}

func TestKafkaACLsAndQuotasMayPrecedeTheirUser(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newAbsenceTest(t)
		admin := f.newKafkaClient("operator", "secret")
		acls := kmsg.CreateACLsRequest{Creations: []kmsg.CreateACLsRequestCreation{{
			ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: "kept", Principal: "User:alex", Host: "*",
			ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
			Operation:           kmsg.ACLOperationRead, PermissionType: kmsg.ACLPermissionTypeAllow,
		}}}
		f.must(errorOf(acls.RequestWith(f.ctx, admin)))
		quotas := kmsg.AlterClientQuotasRequest{Entries: []kmsg.AlterClientQuotasRequestEntry{{
			Entity: []kmsg.AlterClientQuotasRequestEntryEntity{{Type: "user", Name: new("alex")}},
			Ops:    []kmsg.AlterClientQuotasRequestEntryOp{{Key: "producer_byte_rate", Value: 1e6}},
		}}}
		f.must(errorOf(quotas.RequestWith(f.ctx, admin)))
		for _, password := range []string{"first", "second"} {
			f.must(f.administer("POST "+removalTenant+"/users", `{"name": "alex", "password": "`+password+`"}`, nil))
			f.wantGrants("user:alex", 2)
		}
	})
}

func TestRemovalAbortsTheTransactionOfAnIdentity(t *testing.T) {
	const (
		setPassword = "POST " + removalTenant + `/users|{"name": "removed", "password": "other"}`
		removeUser  = "DELETE " + removalTenant + "/users/removed|"
	)
	for name, test := range map[string]struct {
		requests []string
		want     string
	}{
		"removed":      {[]string{removeUser}, "CompleteAbort"},
		"recreated":    {[]string{removeUser, setPassword}, "CompleteAbort"},
		"new password": {[]string{setPassword}, "Ongoing"},
		"denied": {
			[]string{"POST " + removalTenant + `/refresh-tokens/revoke|{"principal_id": "user:removed"}`},
			"CompleteAbort",
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newAbsenceTest(t)
			c := f.newKafkaClient("removed", "secret", kgo.TransactionalID("app"), kgo.TransactionTimeout(time.Hour))
			f.must(c.BeginTransaction())
			f.must(c.ProduceSync(f.ctx, &kgo.Record{Topic: "kept"}).FirstErr())
			for _, request := range test.requests {
				line, body, _ := strings.Cut(request, "|")
				f.must(f.administer(line, body, nil))
			}
			memnet.Advance(3 * time.Second)
			var shown api.Transaction
			f.must(f.administer("GET "+removalNamespace+"/transactions/app", "", &shown))
			if shown.State != test.want {
				t.Errorf("the transaction is in the state %s, want %s", shown.State, test.want)
			}
		})
	}
}

func TestRemovalEndsTheLeasesOfAnIdentity(t *testing.T) {
	const group = removalNamespace + "/streams/kept/groups/g"
	claim := func(f *absenceTest, broker, name string, leaseMillis uint32) []api.Job {
		var response api.ClaimResponse
		request := api.ClaimRequest{LeaseMillis: leaseMillis, WaitMillis: 5000}
		f.must(f.call(broker, keyOf(name), http.MethodPost, group+"/claim", request, &response))
		return response.Jobs
	}
	for name, hold := range map[string]func(f *absenceTest, name string){
		"HTTP":      func(f *absenceTest, name string) { claim(f, "a", name, 3_600_000) },
		"forwarded": func(f *absenceTest, name string) { claim(f, "c", name, 3_600_000) },
		"extended": func(f *absenceTest, name string) {
			request := api.ExtendRequest{Receipt: claim(f, "c", name, 1000)[0].Receipt, LeaseMillis: 3_600_000}
			f.must(f.call("c", keyOf(name), http.MethodPost, group+"/extend", request, nil))
		},
		"Go client": func(f *absenceTest, name string) {
			c := f.dial("a", client.WithToken(keyOf(name)))
			g, err := c.Group("kept", "g", client.Visibility(time.Hour), client.Prefetch(1))
			f.must(err)
			for _, err := range g.Messages(f.ctx) {
				f.must(err)
				break
			}
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newAbsenceTest(t)
			for _, holder := range []string{"revoked", "removed"} {
				f.must(f.administer("POST "+removalNamespace+"/streams/kept/records", `{"payload": "`+holder+`"}`, nil))
				hold(f, holder)
			}
			f.must(f.administer("DELETE "+removalTenant+"/keys/removed", "", nil))
			jobs := append(claim(f, "a", "operator", 0), claim(f, "a", "operator", 0)...)
			if len(jobs) != 1 || *jobs[0].Payload != "removed" {
				t.Errorf("got %+v, want only the job of the removed key", jobs)
			}
		})
	}
}

func TestLaterIdentityDoesNotOwnANamedSubscription(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newAbsenceTest(t)
		subscribe := func(request string) error {
			var key api.Key
			f.must(f.administer("POST "+removalTenant+"/keys", request, &key))
			f.must(f.administer("POST "+removalTenant+"/rbac/groupings",
				`{"user": "key:shop", "role": "role:subscriber"}`, nil))
			c := f.dial("a", client.WithToken(key.Key))
			defer c.Close()
			return errorOf(c.Subscribe(f.ctx, "kept", client.Named("mine")))
		}
		f.must(subscribe(`{"name": "shop"}`))
		f.must(subscribe(`{"name": "shop", "old_expires_in_seconds": 0}`))
		f.must(f.administer("DELETE "+removalTenant+"/keys/shop", "", nil))
		f.wantError(subscribe(`{"name": "shop"}`), "belongs to another principal")
	})
}
