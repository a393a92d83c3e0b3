package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/fanout"
	"felix/wal"
)

// testTimeout limits every wait in these tests.
const testTimeout = 30 * time.Second

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fixture is an admin server with an empty catalog, and an HTTP client for it.
type fixture struct {
	t        *testing.T
	server   *Server
	catalog  *catalog.Catalog
	group    *core.Group
	ready    api.Readiness
	allowAll atomic.Bool // any token is accepted
	isStale  atomic.Bool // credentials are rejected, as after access_stale_max

	subscriptions func(service.SubscriptionQuery) ([]service.SubscriptionInfo, bool, error)
	client        http.Client
}

func newFixture(t *testing.T) *fixture { return startFixture(t, false) }

// startFixture starts a fixture. With durable, it also opens a log, so that durable streams can be
// created.
func startFixture(t *testing.T, durable bool) *fixture {
	t.Helper()
	started := time.Now()
	group, err := core.NewGroup(core.Config{
		Cores: 2, Pinned: os.Getenv("FELIX_TEST_PINNED") == "1", Now: func() time.Duration { return time.Since(started) },
	})
	if err != nil {
		t.Fatal(err)
	}
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	var hosts []*shard.Host
	for _, loop := range group.Loops() {
		host := shard.NewHost(loop, shard.HostConfig{Slabs: slabs})
		cache.Register(host)
		queue.Register(host, queue.Limits{})
		if durable {
			id := uint64(loop.ID())
			lane, recovered, err := wal.Open(filepath.Join(t.TempDir(), fmt.Sprint(id)), wal.Options{
				Lane: id, Now: time.Now, Notify: loop.WakeOffCore, SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
			})
			if err != nil {
				t.Fatal(err)
			}
			host.AddLane(id, lane, recovered)
			loop.AddPoller(host.LanePoller())
		}
		loop.AddPoller(host)
		hosts = append(hosts, host)
	}
	f := &fixture{t: t, group: group, ready: api.Readiness{Ready: true}}
	createdAt := time.Now()
	sessions := auth.NewSessions(auth.Config{
		Elapsed:        func() time.Duration { return time.Since(createdAt) },
		IsAuthDisabled: f.allowAll.Load, SigningSecrets: func() map[uint32][]byte { return map[uint32][]byte{1: []byte("secret")} },
		CheckCredentialLocally: func(*auth.Credential) error {
			if f.isStale.Load() {
				return fmt.Errorf("%w: the catalog is stale; %w", auth.ErrSessionExpired, auth.ErrBusy)
			}
			return nil
		},
	}, func(tenant string, look func(*rbac.Tenant)) { look(f.catalog.Access.Tenant(tenant)) })
	f.catalog = catalog.New(catalog.Config{Hosts: hosts, OnAccessChange: sessions.Invalidate})
	f.allowAll.Store(true)
	providers := jwks.New(jwks.Config{Now: time.Now, AllowLoopback: true})
	t.Cleanup(providers.Close)
	requests, err := service.New(service.Config{
		Cores: group, Catalog: f.catalog, Sessions: sessions, Now: time.Now,
		Limits: service.Limits{Slots: 8, FrameBytes: 1 << 20, QueueWait: time.Minute, AckWait: time.Minute},
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, loop := range group.Loops() {
		loop.AddPoller(requests.Dispatcher(loop.ID()))
	}
	f.server, err = Listen(Config{
		Service:      requests,
		ListenAddr:   netip.MustParseAddrPort("127.0.0.1:0"),
		Catalog:      f.catalog,
		Sessions:     sessions,
		ProviderKeys: providers,
		TokenTTL:     time.Hour,
		Quota: func(tenant string) service.QuotaReport {
			report := service.QuotaReport{Sources: map[string]string{"streams": "set"}, Used: rbac.Quota{Streams: 3}}
			t := f.catalog.Access.Tenant(tenant)
			report.Stored, report.Effective = t.Quota, t.Quota
			return report
		},
		Node: cluster.NewLocalNode(cluster.LocalConfig{
			Name: "b1", Catalog: f.catalog, Describe: func() (string, string) { return "active", "127.0.0.1:5000" },
		}),
		SocketPath: filepath.Join(t.TempDir(), "admin.sock"),
		Now:        time.Now,
		ListSubscriptions: func(_ context.Context, q service.SubscriptionQuery) ([]service.SubscriptionInfo, bool, error) {
			return f.subscriptions(q)
		},
		Health:       stubHealth{health.OpenHistory(nil, nil)},
		IsLive:       func() bool { return true },
		Readiness:    func() api.Readiness { return f.ready },
		WriteMetrics: func(w io.Writer) { io.WriteString(w, "felix_test 1\n") },
	})
	if err != nil {
		t.Fatal(err)
	}
	group.Start()
	f.server.Start()
	f.client = http.Client{Timeout: testTimeout, Transport: &http.Transport{}}
	t.Cleanup(func() {
		f.client.CloseIdleConnections()
		if err := f.server.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
		for _, host := range hosts {
			if err := host.CloseOffCore(); err != nil {
				t.Errorf("close: %v", err)
			}
		}
		group.Close()
	})
	return f
}

// do sends a request and returns status and body.
func (f *fixture) do(method, path, body string, headers ...string) (int, string) {
	f.t.Helper()
	request, err := http.NewRequest(method, "http://"+f.server.Addr().String()+path, strings.NewReader(body))
	if err != nil {
		f.t.Fatal(err)
	}
	for i := 0; i+1 < len(headers); i += 2 {
		if headers[i] == "Host" {
			request.Host = headers[i+1]
		} else {
			request.Header.Set(headers[i], headers[i+1])
		}
	}
	response, err := f.client.Do(request)
	if err != nil {
		f.t.Fatal(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		f.t.Fatal(err)
	}
	return response.StatusCode, strings.TrimSuffix(string(content), "\n")
}

// want sends a request and compares the status and the complete response body.
func (f *fixture) want(method, path, body string, status int, responseBody string) {
	f.t.Helper()
	if got, text := f.do(method, path, body); got != status || text != responseBody {
		f.t.Errorf("%s %s %s:\n got %d %s\nwant %d %s", method, path, body, got, text, status, responseBody)
	}
}

// wantError sends a request and checks the status, the error code, and that the message contains
// each of the words.
func (f *fixture) wantError(method, path, body string, status int, code string, words ...string) {
	f.t.Helper()
	got, text := f.do(method, path, body)
	var responseBody api.Error
	if err := json.Unmarshal([]byte(text), &responseBody); err != nil || got != status || responseBody.Code != code {
		f.t.Errorf("%s %s %s: %d %s, want %d %s", method, path, body, got, text, status, code)
	}
	for _, word := range words {
		if !strings.Contains(responseBody.Message, word) {
			f.t.Errorf("%s %s %s: %q does not contain %q", method, path, body, responseBody.Message, word)
		}
	}
}

func TestProbesAndUnknownRoutes(t *testing.T) {
	f := newFixture(t)
	f.want("GET", "/live", "", 200, `{"live":true}`)
	f.want("HEAD", "/live", "", 200, "")
	f.want("GET", "/ready", "", 200, `{"ready":true,"reasons":[],"problems":[]}`)
	f.want("GET", "/ready?in_sync=true", "", 200, `{"ready":true,"reasons":[],"problems":[]}`)
	f.wantError("GET", "/ready?in_sync=yes", "", 400, api.CodeInvalidRequest, `in_sync is "yes"`)
	f.ready = api.Readiness{Reasons: []string{"draining"}}
	f.want("GET", "/ready", "", 503, `{"ready":false,"reasons":["draining"],"problems":[]}`)
	f.want("GET", "/live", "", 200, `{"live":true}`)
	f.want("GET", "/metrics", "", 200, "felix_test 1")
	if status, text := f.do("GET", "/", ""); status != 200 || !strings.Contains(text, "/v1/tenants") {
		t.Errorf("index: %d %s", status, text)
	}
	f.wantError("GET", "/nothing", "", 404, "not_found", "/nothing", "GET /")
	f.wantError("POST", "/live", "", 405, "method_not_allowed", "/live accepts GET, not POST")
	f.wantError("PUT", "/v1/tenants", "", 405, "method_not_allowed", "accepts GET, POST, not PUT")
}

func TestReadinessDependsOnlyOnOwnReplicas(t *testing.T) {
	report := &api.ClusterReport{Lanes: []api.LaneReport{
		{Name: "0", Leader: "in sync", Replicas: []api.ReplicaReport{
			{Node: "in sync", State: api.ReplicaInSync, LagEntries: 1000},
			{Node: "lagging", State: api.ReplicaInSync, LagEntries: 1001},
			{Node: "leaderless", State: api.ReplicaInSync},
			{Node: "catching up", State: api.ReplicaCatchingUp},
		}},
		{Name: "1", Replicas: []api.ReplicaReport{{Node: "leaderless", State: api.ReplicaInSync}}},
	}}
	for self, ready := range map[string]bool{
		"in sync": true, "empty": true, "lagging": false, "leaderless": false, "catching up": false,
	} {
		report.Self = self
		if reason := outOfSyncReason(report); (reason == "") != ready {
			t.Errorf("%s: reason %q, want ready = %v", self, reason, ready)
		}
	}
}

func TestProfiles(t *testing.T) {
	f := newFixture(t)
	begun := time.Now()
	if status, text := f.do("GET", "/debug/pprof/profile?seconds=1", ""); status != 200 || text == "" || time.Since(begun) < time.Second {
		t.Errorf("a profile of a second: %d, %d bytes after %v", status, len(text), time.Since(begun))
	}
	for _, path := range []string{"/debug/pprof/", "/debug/pprof/goroutine?debug=1", "/debug/pprof/cmdline", "/debug/pprof/trace?seconds=0.05"} {
		if status, text := f.do("GET", path, ""); status != 200 || text == "" {
			t.Errorf("%s: %d, %d bytes", path, status, len(text))
		}
	}
	for _, seconds := range []string{"0", "-1", "61", "NaN", "x"} {
		f.wantError("GET", "/debug/pprof/profile?seconds="+seconds, "", 400, "invalid_request", "at most 60")
	}
}

func TestCrossSiteAndRebindingRequestsAreRejected(t *testing.T) {
	f := newFixture(t)
	own := f.server.Addr().String()
	navigation := []string{"Sec-Fetch-Site", "cross-site", "Sec-Fetch-Mode", "navigate", "Sec-Fetch-Dest", "document"}
	tests := []struct {
		name, method, path string
		headers            []string
		status             int
	}{
		{"a tool", "POST", "/v1/tenants", nil, 201},
		{"a page of this listener", "POST", "/v1/tenants", []string{"Origin", "http://" + own, "Sec-Fetch-Site", "same-origin"}, 200},
		{"a page of another site", "POST", "/v1/tenants", []string{"Origin", "https://evil.example", "Sec-Fetch-Site", "cross-site"}, 403},
		{"an image on another site", "GET", "/debug/pprof/heap", []string{"Sec-Fetch-Site", "cross-site"}, 403},
		{"a script in an old browser", "GET", "/v1/tenants", []string{"Origin", "https://evil.example"}, 403},
		{"a link to the API", "GET", "/v1/backup", navigation, 403},
		{"a link to the console", "GET", "/console/", navigation, 200},
		{"the return from an identity provider", "GET", "/console/return/t?code=c", navigation, 200},
		{"the address bar", "GET", "/v1/tenants", []string{"Sec-Fetch-Site", "none"}, 200},
		{"an old browser", "DELETE", "/v1/tenants/t", []string{"Origin", "https://evil.example"}, 403},
		{"a name that points here", "GET", "/v1/tenants", []string{"Host", "evil.example"}, 403},
		{"a name that points here, with port", "GET", "/metrics", []string{"Host", "evil.example:8080"}, 403},
		{"localhost", "GET", "/v1/tenants", []string{"Host", "localhost:8080"}, 200},
		{"IPv6", "GET", "/v1/tenants", []string{"Host", "[::1]:8080"}, 200},
		{"IPv6 without port", "GET", "/v1/tenants", []string{"Host", "[::1]"}, 200},
	}
	for _, test := range tests {
		if status, text := f.do(test.method, test.path, `{"tenant_id":"t"}`, test.headers...); status != test.status {
			t.Errorf("%s: %d %s, want %d", test.name, status, text, test.status)
		}
	}
	if _, err := f.catalog.Tenant("t"); err != nil {
		t.Errorf("the tenant is gone: %v", err)
	}
}

func TestListenExplainsBindFailures(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for addr, want := range map[string]string{
		taken.Addr().String(): "bind admin address " + taken.Addr().String() +
			": port is in use; stop the process that uses it, or choose another port with --admin",
		"192.0.2.1:8080": "bind admin address 192.0.2.1:8080: not an address of this machine; choose a local address",
	} {
		if _, err := Listen(Config{ListenAddr: netip.MustParseAddrPort(addr)}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", addr, err, want)
		}
	}
}

func TestCloseWithoutStart(t *testing.T) {
	s, err := Listen(Config{ListenAddr: netip.MustParseAddrPort("127.0.0.1:0")})
	if err != nil {
		t.Fatal(err)
	}
	addr := s.Addr()
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	again, err := Listen(Config{ListenAddr: addr})
	if err != nil {
		t.Fatalf("the port is still held: %v", err)
	}
	again.Close()
}

// Browsers and health checks open connections that they never use. Close must not wait for them.
func TestCloseDoesNotWaitForUnusedConnections(t *testing.T) {
	f := newFixture(t)
	unused, err := net.Dial("tcp", f.server.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer unused.Close()
	// ensures that the unused connection has been accepted
	response, err := f.client.Get("http://" + f.server.Addr().String() + "/live")
	if err != nil {
		t.Fatal(err)
	}
	response.Body.Close()
	begun := time.Now()
	if err := f.server.Close(); err != nil {
		t.Error(err)
	}
	if took := time.Since(begun); took >= shutdownTimeout {
		t.Errorf("closing took %v", took)
	}
}

// The server is closed while a 60 s trace is running.
func TestCloseEndsProfiles(t *testing.T) {
	f := newFixture(t)
	finished := make(chan error, 1)
	request, err := http.NewRequest("GET", "http://"+f.server.Addr().String()+"/debug/pprof/trace?seconds=60", nil)
	if err != nil {
		t.Fatal(err)
	}
	// returns when the headers arrive; the trace streams afterwards
	response, err := f.client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		_, err := io.Copy(io.Discard, response.Body)
		response.Body.Close()
		finished <- err
	}()
	if err := f.server.Close(); err != nil {
		t.Error(err)
	}
	select {
	case <-finished:
	case <-time.After(testTimeout):
		t.Error("the profile is still running after Close")
	}
}

func TestMalformedBodiesAreRejected(t *testing.T) {
	f := newFixture(t)
	for _, test := range []struct {
		body, word string
		status     int
		code       string
	}{
		{"", "it is empty", 400, "invalid_request"},
		{"{", "truncated", 400, "invalid_request"},
		{"nonsense", "syntax error at byte", 400, "invalid_request"},
		{"[]", "it is a JSON array; send an object", 400, "invalid_request"},
		{`{"tenant_id":1}`, "tenant_id is a JSON number", 400, "invalid_request"},
		{`{"tenant_id":"a","nmae":"x"}`, `unknown field "nmae"`, 400, "invalid_request"},
		{`{"tenant_id":"a"} {}`, "unexpected data after the JSON object", 400, "invalid_request"},
		{`{"tenant_id":"` + strings.Repeat("a", web.MaxBodyBytes) + `"}`, "larger than 65536 bytes", 413, "too_large"},
	} {
		f.wantError("POST", "/v1/tenants", test.body, test.status, test.code, test.word)
	}
	if n, _, _ := f.catalog.Tenants(catalog.Page{}); len(n) != 0 {
		t.Errorf("a rejected request created %v", n)
	}
}

func FuzzStreamBody(f *testing.F) {
	f.Add([]byte(`{"stream":"s","shards":8,"routing":"jump_hash","on_slow":"block","retention":{"max_age_seconds":1}}`))
	f.Add([]byte(`{"shards":-1}`))
	f.Add([]byte(`{"retention":{"max_size_bytes":18446744073709551615}}`))
	f.Add([]byte("{\"shards\":4294967295,\"retention\":{\"max_age_seconds\":18446744073709551615}}"))
	f.Add([]byte("{\"stream\":null,\"shards\":null,\"retention\":null,\"durable\":null}"))
	f.Add([]byte("{\"stream\":\"q\",\"kind\":\"Queue\",\"shards\":8,\"retention\":{\"max_age_seconds\":60" +
		",\"max_size_bytes\":1},\"routing\":\"jump_hash\",\"on_slow\":\"block\"}"))
	f.Fuzz(func(t *testing.T, body []byte) {
		var request api.StreamRequest
		if json.Unmarshal(body, &request) != nil {
			return
		}
		config, err := parseStreamConfig(&request)
		if err == nil && (config.Shards < 1 || config.Shards > model.MaxShards || config.Retention.MaxAge < 0 ||
			config.Retention.MaxSizeBytes < 0 ||
			config.OnSlow == fanout.CatchUp && !config.Durable ||
			config.Durable != (request.Durable == nil || *request.Durable)) {
			t.Errorf("%s became %+v", body, config)
		}
	})
}

// stubHealth implements Health for a broker without problems or metrics.
type stubHealth struct{ history *health.History }

func (stubHealth) Status(context.Context) *health.Status { return health.Merge() }
func (w stubHealth) History() *health.History            { return w.history }
func (stubHealth) RecordUDPProbe(string, bool)           {}

func (stubHealth) KafkaGroups(context.Context, *shard.Stream, queue.Selection) ([]health.KafkaGroup, error) {
	return nil, nil
}

func (stubHealth) GroupMembers(context.Context, health.StreamName) map[health.GroupName]int {
	return nil
}

func TestPanicOfHandlerIsLoggedAsError(t *testing.T) {
	var log strings.Builder
	s := &Server{log: slog.New(slog.NewTextHandler(&log, nil))}
	s.mux.HandleFunc("/broken", func(http.ResponseWriter, *http.Request) { panic("the cause") })
	s.active.Store(true)
	defer func() {
		value := recover()
		if value != http.ErrAbortHandler || !strings.Contains(log.String(), `route=/broken panic="the cause"`) {
			t.Errorf("the request ended with %v, and the log has %q", value, log.String())
		}
	}()
	s.dispatch(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/broken", nil))
}

func (stubHealth) Trend(context.Context, health.TrendQuery) ([]health.TrendPoint, error) {
	return nil, nil
}
