package age

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/brokertest"
	"felix/broker/health"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/core/await"
	"felix/netio/memnet"
)

const (
	day        = 24 * time.Hour
	adminKey   = "the-admin-key-of-the-cluster-that-ages"
	tenant     = "acme"
	tenantPath = "/v1/tenants/" + tenant
)

var startDate = time.Date(2037, time.June, 1, 0, 0, 0, 0, time.UTC)

// A fixture runs three brokers and an object store, whose clocks can leap.
type fixture struct {
	t           *testing.T
	ctx         context.Context
	root        string // has a data directory for each broker
	options     []func(*fixture, *broker.Config)
	offsetNanos atomic.Int64 // the brokers' time minus the bubble's time
	brokers     []*broker.Broker
	store       *storetest.Store
	key         string // of the tenant's administrator; it never expires
}

// newFixture starts the first broker and creates the tenant. The options change the configuration of every broker.
func newFixture(t *testing.T, options ...func(*fixture, *broker.Config)) *fixture {
	memnet.Advance(time.Until(startDate.Add(rotationAge)))
	ctx, cancel := context.WithCancel(memnet.Context(t))
	t.Cleanup(cancel)
	f := &fixture{t: t, ctx: ctx, root: t.TempDir(), options: options}
	f.offsetNanos.Store(-int64(rotationAge))
	f.store = storetest.Named(t, "age", storetest.NewMemory(f.now))
	f.addBroker()
	f.request("POST /v1/tenants", `{"tenant_id": %q, "display_name": "Acme"}`, tenant)
	f.request("POST "+tenantPath+"/namespaces", `{"namespace": "default", "display_name": "Default"}`)
	f.key = f.request("POST "+tenantPath+"/keys", `{"name": "admin", "expires_in_seconds": 0}`)["key"].(string)
	f.grantAdmin("key:admin")
	return f
}

func (f *fixture) formCluster() {
	for len(f.brokers) < 3 {
		f.addBroker()
	}
}

func (f *fixture) addBroker() {
	number := len(f.brokers) + 1
	host := fmt.Sprint("127.0.0.", number+1) // the certificate of the first broker covers only its own address
	config := broker.Config{
		DataDir: filepath.Join(f.root, host), Cores: 1, MemoryBudget: 1 << 30, Now: f.now,
		Listen: host + ":5000", Advertise: host, Admin: host + ":8080",
		Auth: broker.AuthTokens, AdminKeyFile: f.secretFile(adminKey),
		Kafka:       broker.KafkaConfig{Listen: host + ":9092"},
		Log:         broker.LogConfig{SegmentBytes: 1 << 20},
		Cluster:     broker.ClusterConfig{Name: fmt.Sprint("broker-", number)},
		ObjectStore: broker.ObjectStoreConfig{URL: f.store.URL()},
		Logger:      f.logger().With("broker", number),
	}
	for _, option := range f.options {
		option(f, &config)
	}
	if number > 1 {
		token, err := f.brokers[0].Invite()
		f.must(err)
		config.Cluster.Join = f.secretFile(token)
	}
	b, err := brokertest.Start(f.ctx, config)
	f.must(err)
	f.t.Cleanup(func() { f.must(b.Close()) })
	f.brokers = append(f.brokers, b)
	f.awaitStable()
}

func (f *fixture) now() time.Time     { return time.Now().Add(time.Duration(f.offsetNanos.Load())) }
func (f *fixture) age() time.Duration { return f.now().Sub(startDate) }

// leapTo advances the clocks of the brokers and of the store, unless the cluster has already reached the age.
func (f *fixture) leapTo(age time.Duration) {
	synctest.Wait()
	distance := max(age-f.age(), 0)
	f.offsetNanos.Add(int64(distance))
	for _, b := range f.brokers {
		unstable.AdvanceUptime(b, distance)
	}
	memnet.Advance(2 * health.EvaluationInterval) // the monitor skips the first evaluation after a pause
	f.awaitStable()
}

func (f *fixture) awaitStable() {
	f.t.Helper()
	f.eventually("the cluster is stable", func() bool {
		for _, b := range f.brokers {
			if r := b.ClusterReport(); r != nil && (!r.Stable || len(r.Nodes) != len(f.brokers)) {
				return false
			}
		}
		return true
	})
}

// awaitProblem waits until every broker reports the code with the severity, or not at all if none is given.
func (f *fixture) awaitProblem(code health.Code, want ...health.Severity) {
	f.t.Helper()
	for _, b := range f.brokers {
		f.eventually(fmt.Sprintf("%s has the severities %v", code, want), func() bool {
			var got []health.Severity
			for _, p := range b.Problems() {
				if p.Code == code {
					got = append(got, p.Severity)
				}
			}
			return slices.Equal(slices.Compact(got), want)
		})
	}
}

func (f *fixture) eventually(description string, condition func() bool) {
	f.t.Helper()
	if !(await.Poller{Interval: time.Second, Timeout: 5 * time.Minute}).Poll(condition) {
		f.fatalf("timed out: %s; problems: %+v", description, f.brokers[0].Problems())
	}
}

func (f *fixture) fatalf(format string, args ...any) {
	f.t.Helper()
	f.t.Fatalf("after %d days and %v: %s", f.age()/day, f.age()%day, fmt.Sprintf(format, args...))
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.fatalf("%v", err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func (f *fixture) secretFile(text string) string {
	path := filepath.Join(f.t.TempDir(), "secret")
	f.must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

func (f *fixture) logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(f.t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
}

// An object is a JSON object.
type object = map[string]any

// requestAs sends a request such as "GET /v1/tenants" to the first broker. The body is JSON text, or empty.
// The result is nil if the broker rejects the credential. Any other error ends the test.
func (f *fixture) requestAs(token, route, body string) object {
	f.t.Helper()
	c := &api.Client{
		BaseURL: "http://" + f.brokers[0].AdminAddr().String(), Token: api.StaticToken(token),
		Transport: &http.Transport{DialContext: memnet.For(f.t).DialContext, DisableKeepAlives: true},
	}
	var content any
	if body != "" {
		content = json.RawMessage(body)
	}
	method, path, _ := strings.Cut(route, " ")
	response := object{}
	status, err := c.Do(f.ctx, method, path, content, &response)
	if status == http.StatusUnauthorized || status == http.StatusForbidden {
		return nil
	}
	if err != nil && status != http.StatusNoContent {
		f.fatalf("%s: %v", route, err)
	}
	return response
}

// request sends a request with the admin key, and requires that it succeeds.
func (f *fixture) request(route, bodyFormat string, args ...any) object {
	f.t.Helper()
	response := f.requestAs(adminKey, route, fmt.Sprintf(bodyFormat, args...))
	if response == nil {
		f.fatalf("%s: the admin key was rejected", route)
	}
	return response
}

func (f *fixture) grantAdmin(principal string) {
	f.request("POST "+tenantPath+"/rbac/groupings", `{"user": %q, "role": "role:admin"}`, principal)
}

// timeMetric returns the first series of a metric whose value is a Unix time.
func (f *fixture) timeMetric(b *broker.Broker, name string) time.Time {
	var text strings.Builder
	b.WriteMetrics(&text)
	_, rest, found := strings.Cut(text.String(), "\n"+name)
	if !found {
		f.fatalf("the metric %s is missing", name)
	}
	line, _, _ := strings.Cut(rest, "\n")
	seconds, err := strconv.ParseFloat(line[strings.LastIndex(line, " ")+1:], 64)
	f.must(err)
	return time.Unix(int64(seconds), 0)
}
