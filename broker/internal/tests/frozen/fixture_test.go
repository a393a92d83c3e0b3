package frozen

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/brokertest"
	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/core/await"
	"felix/netio/memnet"
)

const adminKey = "the-admin-key-of-the-frozen-test-data"

var eventually = await.Poller{Interval: 50 * time.Millisecond, Timeout: time.Minute}.Until

// A fixture runs brokers with the names "a", "b" and so on. Clients connect to broker a.
type fixture struct {
	t       *testing.T
	ctx     context.Context
	root    string // has a data directory for each broker
	archive string
	notes   notes
	cores   int
	round   int // the number of earlier rounds of the test
	brokers map[string]*broker.Broker
	store   *storetest.Store
}

// runFixture runs a subtest with a new fixture in its own bubble.
func runFixture(t *testing.T, archive string, test func(*fixture)) {
	// Two collections empty the pools of zstd codecs, whose channels belong to the previous bubble.
	runtime.GC()
	runtime.GC()
	memnet.Run(t, archive, func(t *testing.T) {
		ctx, cancel := context.WithCancel(memnet.Context(t))
		defer cancel()
		f := &fixture{
			t: t, ctx: ctx, root: t.TempDir(), archive: archive, cores: 2,
			brokers: map[string]*broker.Broker{},
			store:   storetest.Named(t, "frozen", storetest.NewMemory(time.Now)),
		}
		t.Cleanup(f.stopAll)
		test(f)
	})
}

func (f *fixture) must(err error) {
	f.t.Helper()
	must(f.t, err)
}

func (f *fixture) secretFile(text string) string {
	path := filepath.Join(f.t.TempDir(), "secret")
	f.must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

func (f *fixture) logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(f.t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
}

func (f *fixture) config(name string) broker.Config {
	host := fmt.Sprint("127.0.0.", 1+name[0]-'a')
	c := broker.Config{
		DataDir: filepath.Join(f.root, name), Cores: f.cores, MemoryBudget: 1 << 30,
		Listen: host + ":5000", Advertise: host, Admin: host + ":8080",
		Auth: broker.AuthTokens, AdminKeyFile: f.secretFile(adminKey), BackupKeyFile: f.secretFile(backupKey),
		Kafka:   broker.KafkaConfig{Listen: host + ":9092", Plaintext: true},
		Log:     broker.LogConfig{SegmentBytes: 1 << 20, MoveBytesPerSec: 4 << 20},
		Cluster: broker.ClusterConfig{Name: name, Zone: "zone-" + name},
		Logger:  f.logger().With("broker", name),
	}
	c.ObjectStore = f.objectStoreConfig()
	if f.notes.Version >= firstWithGaps {
		c.Log.Retention.MaxAge = 1000 * afterRounds // The catalog stores this default.
	}
	c.Kafka.Groups.ConsumerSessionTimeout = kafkaSessionTimeout
	return c
}

// start starts brokers at the same time, and waits until their cluster is stable.
func (f *fixture) start(names ...string) {
	var starting sync.WaitGroup
	started := make([]*broker.Broker, len(names))
	for i, name := range names {
		config := f.config(name)
		starting.Go(func() {
			ctx, cancel := context.WithTimeout(f.ctx, time.Minute)
			defer cancel()
			b, err := brokertest.Start(ctx, config)
			if err != nil {
				f.t.Errorf("start broker %s: %v", name, err)
			}
			started[i] = b
		})
	}
	starting.Wait()
	for i, b := range started {
		if b != nil {
			f.brokers[names[i]] = b
		}
	}
	if len(f.brokers) < len(names) {
		f.t.FailNow()
	}
	f.awaitStable()
}

func (f *fixture) awaitStable() {
	f.t.Helper()
	eventually(f.t, "the cluster is stable", func() bool {
		for _, b := range f.brokers {
			if r := b.ClusterReport(); r != nil && (!r.Stable || len(r.Nodes) != len(f.brokers)) {
				return false
			}
		}
		return true
	})
}

func (f *fixture) stop(name string) {
	if err := f.brokers[name].Close(); err != nil {
		f.t.Errorf("close broker %s: %v", name, err)
	}
	delete(f.brokers, name)
}

func (f *fixture) stopAll() {
	if a := f.brokers["a"]; a != nil && f.t.Failed() {
		f.t.Logf("cluster: %+v", a.ClusterReport())
	}
	for name := range f.brokers {
		f.stop(name)
	}
}

// An object is a JSON object.
type object = map[string]any

// requestAs sends a request such as "GET /v1/tenants". The body is JSON text, or empty.
func (f *fixture) requestAs(token, route, body string) (response object, status int, err error) {
	c := &api.Client{
		BaseURL: "http://" + f.brokers["a"].AdminAddr().String(), Token: api.StaticToken(token),
		Transport: &http.Transport{DialContext: memnet.For(f.t).DialContext, DisableKeepAlives: true},
	}
	var content any
	if body != "" {
		content = json.RawMessage(body)
	}
	method, path, _ := strings.Cut(route, " ")
	status, err = c.Do(f.ctx, method, path, content, &response)
	if err != nil && status != http.StatusNoContent {
		return nil, status, fmt.Errorf("%s: %w", route, err)
	}
	return response, status, nil
}

// request sends a request with the admin key, and requires that it succeeds.
func (f *fixture) request(route, bodyFormat string, args ...any) object {
	f.t.Helper()
	response, _, err := f.requestAs(adminKey, route, fmt.Sprintf(bodyFormat, args...))
	f.must(err)
	return response
}

func (f *fixture) list(path string) (items []object) {
	f.t.Helper()
	all, _ := f.request("GET "+path, "")["items"].([]any)
	for _, item := range all {
		items = append(items, item.(object))
	}
	return items
}

// A tenant gives the features access to one tenant's namespace "default".
type tenant struct {
	*fixture
	*tenantNotes
	name          string
	path, streams string // the REST paths of the tenant and of its streams
	client        *client.Client
}

func (f *fixture) connect(name string) *tenant {
	s := &tenant{fixture: f, tenantNotes: f.notes.Tenants[name], name: name, path: "/v1/tenants/" + name}
	s.streams = s.path + "/namespaces/default/streams"
	caFile := f.brokers["a"].CAFile()
	// A standalone broker replaces its development certificate on a machine with another name.
	if f.archive != standalone && f.notes.CA != "" {
		caFile = f.secretFile(f.notes.CA)
	}
	c, err := client.Dial(f.ctx, f.brokers["a"].Addr().String(), client.WithCAFile(caFile),
		client.WithTenant(name), client.WithToken(s.Secrets["admin"]), client.WithName("frozen"),
		client.WithTransport(client.TCP), client.WithLogger(f.logger()))
	f.must(err)
	f.t.Cleanup(func() { c.Close() })
	s.client = c
	return s
}

// createTenant creates a tenant with an administrator, and uses every feature of the data's version.
func (f *fixture) createTenant(name string) *tenant {
	path := "/v1/tenants/" + name
	f.request("POST /v1/tenants", `{"tenant_id": %q, "display_name": "A tenant"}`, name)
	f.request("POST "+path+"/namespaces", `{"namespace": "default", "display_name": "A namespace"}`)
	key := f.request("POST "+path+"/keys", `{"name": "admin"}`)["key"].(string)
	f.request("POST "+path+"/rbac/groupings", `{"user": "key:admin", "role": "role:admin"}`)
	f.notes.Tenants[name] = &tenantNotes{
		Secrets: map[string]string{"admin": key}, Numbers: map[string]int64{},
		Responses: map[string]object{}, Streams: map[string][]shardNotes{},
	}
	s := f.connect(name)
	for _, feature := range features {
		if feature.since <= f.notes.Version {
			feature.write(s)
		}
	}
	return s
}

func (s *tenant) equal(what string, got, want any) {
	s.t.Helper()
	if !reflect.DeepEqual(got, want) {
		s.t.Errorf("round %d, tenant %s: %s: got %v, want %v", s.round, s.name, what, got, want)
	}
}

// byRound returns the argument for the current round.
func byRound[T any](s *tenant, first, second T) T { return [...]T{first, second}[s.round] }

func (s *tenant) create(stream string, options client.StreamOptions) {
	s.t.Helper()
	s.must(s.client.CreateStream(s.ctx, stream, options))
}

func (s *tenant) publish(stream, data string, options ...client.PublishOption) client.Ack {
	s.t.Helper()
	ack, err := s.client.Publish(s.ctx, stream, []byte(data), options...)
	s.must(err)
	return ack
}

// publishKeys publishes a record for each letter of keys, with that letter as its key.
func (s *tenant) publishKeys(stream, keys string) {
	s.t.Helper()
	for i, key := range keys {
		s.publish(stream, fmt.Sprint("record ", i), client.Key(string(key)), client.Header("from", s.name))
	}
}
