package broker

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/broker/api"
	"felix/broker/internal/auth"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

const exchangePath = "/v1/tenants/default/token/exchange"

// A verdict is a client's view of a response.
type verdict string

const (
	accepted verdict = "accepted"
	rejected verdict = "rejected for good"
	deferred verdict = "asked to retry"
)

// An absenceTest has three brokers, of which c misses changes. The identities "new" and "removed" are created and
// removed meanwhile, and "granted" and "revoked" gain and lose their role. Each has a user, an API key and a token.
type absenceTest struct {
	*testCluster
	networks map[string]*lossyNetwork
	tokens   map[string]string
}

func newAbsenceTest(t *testing.T) *absenceTest {
	f := &absenceTest{newTestCluster(t), map[string]*lossyNetwork{}, map[string]string{}}
	for _, name := range []string{"a", "b", "c"} {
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
	f.bindRole("granted", true)
	f.awaitStable()
	return f
}

func (f *absenceTest) change(c rbac.Change) {
	f.t.Helper()
	f.must(errorOf(f.brokers["a"].catalog.ChangeAccess(f.ctx, root, DefaultName, c)))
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
	f.change(rbac.Change{Key: &rbac.APIKey{Name: "removed"}, Remove: true})
	f.change(rbac.Change{User: &rbac.User{Name: "removed"}, Remove: true})
	f.bindRole("granted", false)
	f.bindRole("revoked", true)
	f.must(f.brokers["a"].catalog.DeleteStream(f.ctx, DefaultName, DefaultName, "deleted"))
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
	c := &api.Client{
		BaseURL: "http://" + f.brokers["c"].AdminAddr().String(), Token: api.StaticToken(token),
		Transport: &http.Transport{DialContext: memnet.For(f.t).DialContext}, DisableKeepAlives: true,
	}
	_, err := c.Do(f.ctx, method, path, nil, nil)
	failure, _ := errors.AsType[*api.Error](err)
	switch {
	case err == nil:
		return accepted
	case failure == nil:
		return verdict(err.Error())
	case failure.Code == api.CodeBusy, failure.Code == api.CodeNoQuorum:
		return deferred
	}
	return rejected
}

func (f *absenceTest) askFLX(token string) verdict {
	b := f.brokers["c"]
	ctx := memnet.Context(f.t)
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), client.WithToken(token))
	switch {
	case err == nil:
		c.Close()
		return accepted
	case errors.Is(err, client.ErrOverloaded):
		return deferred
	case errors.Is(err, client.ErrUnauthenticated):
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
		for kind, ask := range map[string]func() verdict{
			"Kafka, PLAIN":   func() verdict { return viaKafka(asPlain(name)) },
			"Kafka, SCRAM":   func() verdict { return viaKafka(withSCRAM) },
			"Kafka, API key": func() verdict { return viaKafka(withKey) },
			"FLX1, API key":  func() verdict { return f.askFLX(key) },
			"FLX1, token":    func() verdict { return f.askFLX(f.tokens[name]) },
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
func (f *absenceTest) runProbes(isRight func(got, current verdict) bool, meanwhile func()) {
	var running sync.WaitGroup
	for _, p := range f.probes() {
		running.Go(func() {
			if got := p.ask(); !isRight(got, p.want) {
				f.t.Errorf("%s: %s; with a current catalog it is %s", p.name, got, p.want)
			}
		})
	}
	meanwhile()
	running.Wait()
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
			lost := api.ClusterCommand{LostNodes: []string{"a", "b"}}
			f.must(f.call("c", keyOf("operator"), http.MethodPost, "/v1/cluster/recover", lost, nil))
			f.await("c admits clients", func() bool { return f.askFLX(keyOf("operator")) == accepted })
		},
		"partition": func(f *absenceTest) {
			granted, _ := f.logInToKafka(asPlain("granted"))
			f.isolate(true)
			memnet.Advance(5 * time.Second)
			f.makeChanges()
			// Until access_stale_max has passed, an isolated broker admits the clients that it knows.
			f.runProbes(func(got, current verdict) bool { return got != rejected || current == rejected }, func() {})
			if got := askForTopic(granted, "kept"); got != deferred {
				f.t.Errorf("a permission that was granted to an open connection: %s", got)
			}
		},
	} {
		memnet.Run(t, name, func(t *testing.T) { test(newAbsenceTest(t)) })
	}
}
