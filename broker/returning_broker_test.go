package broker

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/broker/api"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

const (
	exchangePath = "/v1/tenants/default/token/exchange"
	refreshPath  = "/v1/tenants/default/token/refresh"
)

// A verdict is a client's view of a response.
type verdict string

const (
	accepted verdict = "accepted"
	rejected verdict = "rejected for good"
	deferred verdict = "asked to retry"
)

// An absenceTest has three brokers, of which c misses changes. The identities "new" and "removed" are created and
// removed meanwhile, and "granted" and "revoked" gain and lose their role. Each has a user, an API key, a token,
// a client certificate and a refresh token.
type absenceTest struct {
	*testCluster
	networks      map[string]*lossyNetwork
	tokens        map[string]string
	refreshTokens map[string]string
	key           *ecdsa.PrivateKey // of the provider and of all client certificates
	keyFile       string
	certs         map[string]string // paths
}

const providerURL = "https://provider.example"

// makeCertificates creates a self-signed certificate for each name, and returns the path of a file with all of them.
func (f *absenceTest) makeCertificates(names ...string) string {
	var err error
	f.key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	f.must(err)
	der, err := x509.MarshalPKCS8PrivateKey(f.key)
	f.must(err)
	f.keyFile = f.writeTempFile(string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})))
	all := ""
	for _, name := range names {
		template := &x509.Certificate{DNSNames: []string{name}, NotAfter: time.Now().Add(time.Hour)}
		der, err := x509.CreateCertificate(rand.Reader, template, template, f.key.Public(), f.key)
		f.must(err)
		text := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
		f.certs[name] = f.writeTempFile(text)
		all += text
	}
	return f.writeTempFile(all)
}

// bindExternalRoles changes the role of an identity's certificate and of its user at the provider.
func (f *absenceTest) bindExternalRoles(name string, remove bool) {
	for _, user := range []string{"cert:" + name, fmt.Sprintf("%x", sha256.Sum256([]byte(providerURL+"|"+name)))} {
		f.change(rbac.Change{RoleBinding: &rbac.RoleBinding{User: user, Role: "role:admin"}, Remove: remove})
	}
}

// providerToken returns the identity provider's token for a user.
func (f *absenceTest) providerToken(name string) string {
	key := jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: f.key, KeyID: "k"}}
	signer, err := jose.NewSigner(key, nil)
	f.must(err)
	token, err := jwt.Signed(signer).Claims(jwt.Claims{
		Issuer: providerURL, Subject: name, Audience: jwt.Audience{"felix"},
		Expiry: jwt.NewNumericDate(time.Now().Add(time.Hour)),
	}).Serialize()
	f.must(err)
	return token
}

// addExternalIdentity admits a certificate and a user of the provider, and gets a refresh token for that user.
func (f *absenceTest) addExternalIdentity(name string) {
	f.bindExternalRoles(name, false)
	var tokens api.Tokens
	f.must(f.call("a", f.providerToken(name), http.MethodPost, exchangePath, nil, &tokens))
	f.refreshTokens[name] = tokens.RefreshToken
}

// newAbsenceTest starts the brokers a, b and c, and then any further brokers.
func newAbsenceTest(t *testing.T, further ...string) *absenceTest {
	f := &absenceTest{
		testCluster: newTestCluster(t), networks: map[string]*lossyNetwork{},
		tokens: map[string]string{}, refreshTokens: map[string]string{}, certs: map[string]string{},
	}
	f.config("c").TLSClientCA = f.makeCertificates("new", "removed")
	for _, name := range append([]string{"a", "b", "c"}, further...) {
		f.networks[name] = &lossyNetwork{Network: memnet.For(t)}
		f.ctx = sockets.NewContext(f.ctx, f.networks[name])
		f.config(name).Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
		f.addNodes(name)
	}
	f.moveLeadersTo("a")
	for _, name := range []string{"kept", "deleted"} {
		f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: name, Durable: true}))
	}
	for _, name := range []string{"operator", "removed", "granted", "revoked"} {
		f.addIdentity(name)
	}
	f.change(rbac.Change{Rule: &rbac.Rule{Subject: "key:operator", Action: "cluster.manage", Object: "cluster:*"}})
	f.change(rbac.Change{Rule: &rbac.Rule{Subject: "key:operator", Action: "node.view", Object: "cluster:*"}})
	f.change(rbac.Change{Rule: &rbac.Rule{Subject: "key:operator", Action: "node.manage", Object: "cluster:*"}})
	f.bindRole("granted", true)
	keys, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: f.key.Public(), KeyID: "k"}}})
	f.must(err)
	f.change(rbac.Change{Issuer: &rbac.Issuer{URL: providerURL, Audiences: []string{"felix"}, JWKS: keys}})
	f.addExternalIdentity("removed")
	f.awaitStable()
	return f
}

func (f *absenceTest) change(c rbac.Change) {
	f.t.Helper()
	f.must(errorOf(f.brokers["a"].catalog.Access.Change(f.ctx, root, DefaultName, c)))
}

func keyOf(name string) string { return rbac.FormatKey(DefaultName, name, [32]byte{1}) }

func (f *absenceTest) bindRole(name string, remove bool) {
	for _, prefix := range []string{"key:", "user:"} {
		f.change(rbac.Change{RoleBinding: &rbac.RoleBinding{User: prefix + name, Role: "role:admin"}, Remove: remove})
	}
}

func (f *absenceTest) addIdentity(name string) {
	hash := sha256.Sum256([]byte(keyOf(name)))
	credentials, err := auth.SaltPassword("secret")
	f.must(err)
	f.change(rbac.Change{Key: &rbac.APIKey{Name: name, Hash: hash[:]}})
	f.change(rbac.Change{User: &rbac.User{Name: name, Credentials: credentials}})
	f.bindRole(name, false)
	for _, prefix := range []string{"key:", "user:"} { // An identity without any permission cannot connect.
		f.change(rbac.Change{Rule: &rbac.Rule{
			Subject: prefix + name, Action: "stream.publish", Object: "stream:default/default/other",
		}})
	}
	var tokens api.Tokens
	f.must(f.call("a", keyOf(name), http.MethodPost, exchangePath, nil, &tokens))
	f.tokens[name] = tokens.FelixToken
}

func (f *absenceTest) makeChanges() {
	f.addIdentity("new")
	f.addExternalIdentity("new")
	f.bindExternalRoles("removed", true)
	f.change(rbac.Change{Key: &rbac.APIKey{Name: "removed"}, Remove: true})
	f.change(rbac.Change{User: &rbac.User{Name: "removed"}, Remove: true})
	f.bindRole("granted", false)
	f.bindRole("revoked", true)
	f.must(f.brokers["a"].catalog.Streams.Delete(f.ctx, DefaultName, DefaultName, "deleted"))
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "created", Durable: true}))
}

// isolate discards the data between c and its peers, or stops doing so.
func (f *absenceTest) isolate(isCutOff bool) {
	addr := ""
	if isCutOff {
		addr = f.brokers["a"].ClusterReport().Nodes[2].PeerAddr
	}
	f.networks["a"].blockedAddr.Store(addr)
	f.networks["b"].blockedAddr.Store(addr)
	f.networks["c"].blocksAll.Store(isCutOff)
}

func (f *absenceTest) askREST(token, method, path string) verdict {
	return f.sendREST(token, method, path, nil)
}

func (f *absenceTest) sendREST(token, method, path string, body any) verdict {
	c := &api.Client{
		BaseURL: "http://" + f.brokers["c"].AdminAddr().String(), Token: api.StaticToken(token),
		Transport: &http.Transport{DialContext: memnet.For(f.t).DialContext}, DisableKeepAlives: true,
	}
	_, err := c.Do(f.ctx, method, path, body, nil)
	failure, _ := errors.AsType[*api.Error](err)
	switch {
	case err == nil:
		return accepted
	case failure == nil:
		return verdict(err.Error())
	case failure.Code == api.CodeBusy, failure.Code == api.CodeNoQuorum:
		return deferred
	}
	f.t.Logf("%s %s: %s: %v", method, path, failure.Code, err)
	return rejected
}

func (f *absenceTest) askFLX(credential client.Option) verdict {
	b := f.brokers["c"]
	ctx := memnet.Context(f.t)
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), credential)
	switch {
	case err == nil:
		c.Close()
		return accepted
	case errors.Is(err, client.ErrOverloaded):
		return deferred
	case errors.Is(err, client.ErrUnauthenticated), errors.Is(err, client.ErrForbidden):
		return rejected
	}
	return verdict(err.Error())
}

func kafkaRoundTrip(conn net.Conn, request kmsg.Request) (kmsg.Response, error) {
	request.SetVersion(1)
	if _, err := conn.Write(kmsg.NewRequestFormatter().AppendRequest(nil, request, 1)); err != nil {
		return nil, err
	}
	var head [8]byte // the size and the correlation ID
	if _, err := io.ReadFull(conn, head[:]); err != nil {
		return nil, err
	}
	body := make([]byte, binary.BigEndian.Uint32(head[:])-4)
	if _, err := io.ReadFull(conn, body); err != nil {
		return nil, err
	}
	response := request.ResponseKind()
	return response, response.ReadFrom(body)
}

// logInToKafka returns a connection to c. Kafka's clients retry if the broker closes it.
func (f *absenceTest) logInToKafka(mechanism sasl.Mechanism) (net.Conn, verdict) {
	conn, err := memnet.For(f.t).DialContext(f.ctx, "tcp", f.brokers["c"].KafkaAddr().String())
	if err != nil {
		return nil, verdict(err.Error())
	}
	f.t.Cleanup(func() { conn.Close() })
	if _, err := kafkaRoundTrip(conn, &kmsg.SASLHandshakeRequest{Mechanism: mechanism.Name()}); err != nil {
		return nil, verdict(err.Error())
	}
	session, message, err := mechanism.Authenticate(f.ctx, "")
	for isDone := false; !isDone && err == nil; {
		response, closed := kafkaRoundTrip(conn, &kmsg.SASLAuthenticateRequest{SASLAuthBytes: message})
		if closed != nil {
			return nil, deferred
		}
		result := response.(*kmsg.SASLAuthenticateResponse)
		if result.ErrorCode != 0 {
			return nil, rejected
		}
		isDone, message, err = session.Challenge(result.SASLAuthBytes)
	}
	if err != nil {
		return nil, verdict(err.Error())
	}
	return conn, accepted
}

func asPlain(name string) sasl.Mechanism { return plain.Auth{User: name, Pass: "secret"}.AsMechanism() }

// askForTopic requests the metadata of a topic.
func askForTopic(conn net.Conn, topic string) verdict {
	response, err := kafkaRoundTrip(conn, &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}})
	if err != nil {
		return deferred
	}
	switch code := response.(*kmsg.MetadataResponse).Topics[0].ErrorCode; code {
	case 0:
		return accepted
	case kerr.LeaderNotAvailable.Code:
		return deferred
	}
	return rejected
}

// An absenceProbe is a request to c, with the verdict of a current catalog.
type absenceProbe struct {
	name string
	want verdict
	ask  func() verdict
}

func (f *absenceTest) probes() (probes []absenceProbe) {
	const streams = "/v1/tenants/default/namespaces/default/streams/"
	viaKafka := func(m sasl.Mechanism) verdict {
		_, result := f.logInToKafka(m)
		return result
	}
	for name, want := range map[string]verdict{"new": accepted, "removed": rejected} {
		key := keyOf(name)
		withSCRAM := scram.Auth{User: name, Pass: "secret"}.AsSha256Mechanism()
		withKey := plain.Auth{User: "default/default", Pass: key}.AsMechanism()
		withCertificate := client.WithCertificate(f.certs[name], f.keyFile)
		refresh := api.RefreshRequest{RefreshToken: f.refreshTokens[name]}
		for kind, ask := range map[string]func() verdict{
			"certificate":    func() verdict { return f.askFLX(withCertificate) },
			"refresh token":  func() verdict { return f.sendREST("", http.MethodPost, refreshPath, refresh) },
			"Kafka, PLAIN":   func() verdict { return viaKafka(asPlain(name)) },
			"Kafka, SCRAM":   func() verdict { return viaKafka(withSCRAM) },
			"Kafka, API key": func() verdict { return viaKafka(withKey) },
			"FLX1, API key":  func() verdict { return f.askFLX(client.WithToken(key)) },
			"FLX1, token":    func() verdict { return f.askFLX(client.WithToken(f.tokens[name])) },
			"REST":           func() verdict { return f.askREST(key, http.MethodGet, "/v1/whoami") },
			"status":         func() verdict { return f.askREST(key, http.MethodGet, "/v1/status") },
			"token exchange": func() verdict { return f.askREST(key, http.MethodPost, exchangePath) },
			"console":        func() verdict { return f.askREST(key, http.MethodPost, "/console/session") },
		} {
			probes = append(probes, absenceProbe{name + " identity, " + kind, want, ask})
		}
	}
	for _, p := range []struct {
		name, stream string
		want         verdict
	}{
		{"granted", "kept", accepted}, {"revoked", "kept", rejected},
		{"operator", "created", accepted}, {"operator", "deleted", rejected},
	} {
		label := fmt.Sprintf("%s identity, %s stream, ", p.name, p.stream)
		probes = append(probes, absenceProbe{label + "REST", p.want, func() verdict {
			return f.askREST(keyOf(p.name), http.MethodGet, streams+p.stream+"/groups")
		}})
		if p.stream == "deleted" {
			continue // A Metadata request would create the topic again.
		}
		probes = append(probes, absenceProbe{label + "Kafka", p.want, func() verdict {
			conn, result := f.logInToKafka(asPlain(p.name))
			if result != accepted {
				return result
			}
			return askForTopic(conn, p.stream)
		}})
	}
	return probes
}

// runProbes sends all probes at once, and calls meanwhile. isRight decides whether a verdict is acceptable.
func (f *absenceTest) runProbes(isRight func(got, current verdict) bool, meanwhile func(), except ...string) {
	var running sync.WaitGroup
	for _, p := range f.probes() {
		running.Go(func() {
			if got := p.ask(); !isRight(got, p.want) && !slices.Contains(except, p.name) {
				f.t.Errorf("%s: %s; with a current catalog it is %s", p.name, got, p.want)
			}
		})
	}
	meanwhile()
	running.Wait()
}

// routesBeyondRecovery need no quorum, but an operator can examine and recover a cluster without them.
var routesBeyondRecovery = []string{
	"POST /v1/reload", "POST /v1/cluster/local-denylist", "POST /v1/bucket/check", "POST /debug/pprof/",
	"POST /v1/placement/abandon/default/default/kept/0", "GET /debug/pprof/", "GET /debug/log",
}

func TestReturningBrokerIgnoresItsOldCatalog(t *testing.T) {
	t.Parallel()
	isCurrent := func(got, current verdict) bool { return got == current }
	for name, test := range map[string]func(*absenceTest){
		"restart": func(f *absenceTest) {
			f.stop("c")
			f.makeChanges()
			f.restart("c")
			f.runProbes(isCurrent, func() {})
		},
		"restart without a quorum": func(f *absenceTest) {
			f.stop("c")
			f.makeChanges()
			f.stop("a", "b")
			f.restart("c")
			f.runProbes(func(got, _ verdict) bool { return got == deferred }, func() {})
			for _, path := range []string{"/v1/status", "/v1/cluster", "/v1/machine", "/v1/nodes", "/v1/settings"} {
				f.must(f.call("c", keyOf("operator"), http.MethodGet, path, nil, nil))
			}
			for _, route := range routesBeyondRecovery {
				method, path, _ := strings.Cut(route, " ")
				if got := f.askREST(keyOf("operator"), method, path); got != deferred {
					f.t.Errorf("%s: %s", route, got)
				}
			}
			lost := api.RecoverRequest{LostNodes: []string{"a", "b"}}
			f.must(f.call("c", keyOf("operator"), http.MethodPost, "/v1/cluster/recover", lost, nil))
			f.await("c admits clients", func() bool { return f.askFLX(client.WithToken(keyOf("operator"))) == accepted })
		},
		"partition": func(f *absenceTest) {
			granted, _ := f.logInToKafka(asPlain("granted"))
			viewer, _ := f.logInToKafka(asPlain("granted"))
			f.isolate(true)
			memnet.Advance(5 * time.Second)
			f.makeChanges()
			// Until access_stale_max has passed, an isolated broker admits the clients that it knows.
			f.runProbes(func(got, current verdict) bool { return got != rejected || current == rejected }, func() {})
			if got := askForTopic(granted, "kept"); got != deferred {
				f.t.Errorf("a permission that was granted to an open connection: %s", got)
			}
			if response, err := kafkaRoundTrip(viewer, &kmsg.DescribeQuorumRequest{}); err == nil {
				f.t.Errorf("a permission to view the cluster that was granted to an open connection: %+v", response)
			}
		},
		"end of a partition": func(f *absenceTest) {
			f.isolate(true)
			memnet.Advance(5 * time.Second)
			f.makeChanges()
			// The brokers can take this long to reconnect after the network has recovered.
			f.runProbes(func(got, current verdict) bool { return got == current || got == deferred }, func() {
				memnet.Advance(1500 * time.Millisecond)
				f.isolate(false)
			}, "removed identity, status") // The status does not wait that long.
		},
	} {
		memnet.Run(t, name, func(t *testing.T) { test(newAbsenceTest(t)) })
	}
}

// catalogReplicas returns the names of the brokers that store the catalog's lane, starting with its leader.
func (f *absenceTest) catalogReplicas() []string {
	lanes := f.brokers["a"].ClusterReport().Lanes
	lane := lanes[slices.IndexFunc(lanes, func(l api.LaneReport) bool { return l.Name == "catalog" })]
	names := []string{lane.Leader}
	for _, replica := range lane.Replicas {
		if replica.Node != lane.Leader {
			names = append(names, replica.Node)
		}
	}
	return names
}

// cutLink discards the data between c and the catalog's leader.
func (f *absenceTest) cutLink() {
	leader := f.catalogReplicas()[0]
	addrs := map[string]string{}
	for _, node := range f.brokers["a"].ClusterReport().Nodes {
		addrs[node.Name] = node.PeerAddr
	}
	f.networks[leader].blockedAddr.Store(addrs["c"])
	f.networks["c"].blockedAddr.Store(addrs[leader])
}

func TestReturningBrokerCatchesUpWithAMajority(t *testing.T) {
	t.Parallel()
	wantService := func(f *absenceTest) {
		conn, got := f.logInToKafka(asPlain("new"))
		if got != accepted {
			f.t.Fatalf("the login of a new user: %s", got)
		}
		if got := askForTopic(conn, "created"); got != accepted {
			f.t.Errorf("a request of the new user: %s", got)
		}
		if _, got := f.logInToKafka(asPlain("removed")); got == accepted {
			f.t.Error("a removed user has logged in")
		}
	}
	memnet.Run(t, "the catalog has no quorum", func(t *testing.T) {
		f := newAbsenceTest(t, "d", "e")
		others := slices.DeleteFunc(f.catalogReplicas(), func(name string) bool { return name == "c" })
		f.makeChanges()
		memnet.Advance(time.Second)
		f.stop(others[0], others[1], "c")
		f.restart("c")
		memnet.Advance(3 * time.Second)
		wantService(f)

		// A broker that hears only a minority rejects requests, so other brokers should lead.
		running := slices.DeleteFunc(slices.Sorted(maps.Keys(f.brokers)), func(name string) bool { return name == "c" })
		f.stop("c", running[0])
		f.restart("c")
		f.await("c avoids leadership", func() bool {
			status := f.brokers[running[1]].membership.Node().View().NodeStatuses[f.brokers["c"].membership.Node().Self]
			return status != nil && strings.Contains(status.CannotLeadReason, "catalog")
		})
	})
	memnet.Run(t, "the catalog's leader is unreachable", func(t *testing.T) {
		f := newAbsenceTest(t)
		f.stop("c")
		f.makeChanges()
		f.cutLink()
		f.restart("c")
		memnet.Advance(3 * time.Second)
		wantService(f)
	})
}
