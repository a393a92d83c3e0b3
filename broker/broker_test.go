package broker

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog/datadir"
	"felix/client"
	"felix/core/await"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// testTimeout limits every wait in these tests. It only turns a hang into a failure, and some tests spend it
// on hundreds of consecutive syncs, so it allows for a machine that is many times slower than usual.
const testTimeout = 2 * time.Minute

func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(memnet.Context(t), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// startInTestMode is brokertest.Start, which the tests of this package cannot import.
func startInTestMode(ctx context.Context, config Config) (*Broker, error) {
	if os.Getenv("FELIX_TEST_PINNED") == "1" && config.CoreShards == 0 {
		config.CoreShards = cmp.Or(config.Cores, 2)
		config.Cores = 0
	}
	if sockets.FromContext(ctx).InMemory() {
		<-time.After(time.Millisecond)
	}
	return Start(ctx, config)
}

// mustStart starts a broker that is closed when the test ends.
func mustStart(t *testing.T, config Config) *Broker {
	t.Helper()
	b, err := startInTestMode(testContext(t), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := b.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return b
}

// mustDial connects a client that trusts b's certificate.
func mustDial(t *testing.T, b *Broker, options ...client.Option) *client.Client {
	t.Helper()
	c, err := client.Dial(testContext(t), b.Addr().String(), append(options, client.WithCAFile(b.CAFile()))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// get sends a GET request to the admin listener.
func get(t *testing.T, b *Broker, path string) (status int, body string) {
	t.Helper()
	transport := &http.Transport{DialContext: memnet.For(t).DialContext}
	defer transport.CloseIdleConnections()
	response, err := (&http.Client{Transport: transport, Timeout: testTimeout}).Get("http://" + b.AdminAddr().String() + path)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(content)
}

// roundTrip publishes a record and reads it back from the start.
func roundTrip(t *testing.T, b *Broker, stream, text string) {
	t.Helper()
	ctx := testContext(t)
	c := mustDial(t, b)
	ack, err := c.Publish(ctx, stream, []byte(text), client.Key("k"))
	if err != nil {
		t.Fatal(err)
	}
	sub, err := c.Subscribe(ctx, stream, client.Shard(ack.Shard), client.FromOffset(ack.Offset))
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	for m, err := range sub.All(ctx) {
		if err != nil || string(m.Data) != text || m.Offset != ack.Offset {
			t.Errorf("got %q at %d, %v; want %q at %d", m.Data, m.Offset, err, text, ack.Offset)
		}
		return
	}
	t.Error("the subscription ended without a record")
}

func TestZeroConfigBroker(t *testing.T) {
	b := mustStart(t, Config{})
	if !b.Addr().Addr().IsLoopback() || b.Addr().Port() == 0 || b.AdminAddr().IsValid() {
		t.Errorf("listens on %v, admin %v", b.Addr(), b.AdminAddr())
	}
	cores, pinned := b.Cores()
	if cores < 1 || pinned != (b.config.CoreShards > 0) || cores > 1 && len(b.Ports()) != cores {
		t.Errorf("%d cores, pinned %v, ports %v", cores, pinned, b.Ports())
	}
	if content, err := os.ReadFile(b.CAFile()); err != nil || string(content) != string(b.CertificatePEM()) {
		t.Errorf("the CA file does not hold the certificate: %v", err)
	}
	roundTrip(t, b, "orders", "hello")
	if s := b.reporter.stats(); s.PublishRecords != 1 || s.EventsQueued != 1 || s.Subscribes != 1 {
		t.Errorf("stats %+v", s)
	}
	ready := b.ReadyInfo()
	want := ReadyInfo{Listen: b.Addr().String(), Ports: ready.Ports, CAFile: b.CAFile(), PID: os.Getpid()}
	if !reflect.DeepEqual(ready, want) || ready.Ports == nil {
		t.Errorf("ready %+v, want %+v", ready, want)
	}
	dir := b.DataDir()
	for range 2 {
		if err := b.Close(); err != nil {
			t.Error(err)
		}
	}
	if _, err := os.Stat(dir); !os.IsNotExist(err) {
		t.Errorf("the temporary directory is left: %v", err)
	}
	if err := b.Drain(testContext(t)); !errors.Is(err, ErrClosed) {
		t.Errorf("drain of a closed broker: %v", err)
	}
}

func TestCores(t *testing.T) {
	for _, config := range []Config{{Cores: 1}, {Cores: 2}, {Cores: 4}, {CoreShards: 1}, {CoreShards: 2}, {Cores: 4, Listeners: 2}, {Cores: 2, Listeners: 1}} {
		t.Run(fmt.Sprintf("%d cores, %d pinned, %d listeners", config.Cores, config.CoreShards, config.Listeners), func(t *testing.T) {
			b := mustStart(t, config)
			if err := b.CreateStream(testContext(t),
				StreamConfig{Name: "orders", Shards: 8, InMemory: true}); err != nil {
				t.Fatal(err)
			}
			roundTrip(t, b, "orders", "hello")
			listeners := config.Listeners
			if listeners == 0 {
				listeners = config.Cores + config.CoreShards
			}
			if listeners == 1 {
				listeners = 0 // the shared port only
			}
			if len(b.Ports()) != listeners {
				t.Errorf("ports %v, want %d", b.Ports(), listeners)
			}
		})
	}
}

// Two brokers in one process share no streams, records or counters.
func TestTwoBrokers(t *testing.T) {
	one, two := mustStart(t, Config{Admin: "127.0.0.1:0"}), mustStart(t, Config{Admin: "127.0.0.1:0"})
	roundTrip(t, one, "orders", "one")
	roundTrip(t, one, "orders", "another")
	roundTrip(t, two, "orders", "two")
	for b, want := range map[*Broker]uint64{one: 2, two: 1} {
		if got := b.reporter.stats().PublishRecords; got != want {
			t.Errorf("%d records published, want %d", got, want)
		}
		if _, text := get(t, b, "/metrics"); !strings.Contains(text, fmt.Sprintf("\nfelix_publish_records_total %d\n", want)) {
			t.Errorf("/metrics does not say %d records", want)
		}
	}
	if err := one.Close(); err != nil {
		t.Fatal(err)
	}
	roundTrip(t, two, "orders", "still here")
}

func TestIdentitySurvivesARestart(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	var ids []datadir.NodeIdentity
	var certs []string
	for range 2 {
		b, err := startInTestMode(testContext(t), Config{DataDir: dir})
		if err != nil {
			t.Fatal(err)
		}
		ids, certs = append(ids, b.identity), append(certs, string(b.CertificatePEM()))
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if ids[0] != ids[1] || certs[0] != certs[1] {
		t.Error("the second start has another identity or certificate")
	}
	if _, err := os.Stat(dir); err != nil {
		t.Errorf("a data directory that was given is gone: %v", err)
	}
}

// A start that fails because of the machine's state names the value and a remedy, and leaves no
// files.
func TestStartFailsWithRemedy(t *testing.T) {
	held := mustStart(t, Config{Cores: 2, DataDir: filepath.Join(t.TempDir(), "held")})
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, []byte("x"), 0o600); err != nil {
		t.Fatal(err)
	}
	certs := [2]string{t.TempDir(), t.TempDir()}
	for _, dir := range certs {
		mustCertificate(t, dir, certNamesFor("", ""), time.Now())
	}
	tests := []struct {
		name   string
		config Config
		want   []string
	}{
		{"shared port in use", Config{Listen: held.Addr().String()}, []string{held.Addr().String(), "in use"}},
		{"own port in use", Config{Cores: 2, ListenerPorts: []uint16{0, held.Ports()[0]}}, []string{fmt.Sprint(held.Ports()[0]), "in use"}},
		{"admin port in use", Config{Admin: tcp.Addr().String()}, []string{"bind admin address " + tcp.Addr().String() + ": port is in use; stop the process"}},
		{"address of another machine", Config{Listen: "192.0.2.1:0"}, []string{"192.0.2.1:0"}},
		{"admin address of another machine", Config{Admin: "192.0.2.1:0"}, []string{"bind admin address 192.0.2.1:0: not an address of this machine"}},
		{"more listeners than cores", Config{Cores: 1, Listeners: 2}, []string{"listeners is 2", "1"}},
		{"data directory in use", Config{DataDir: held.DataDir()}, []string{held.DataDir(), "in use by another broker"}},
		{"data directory is a file", Config{DataDir: file}, []string{`access data directory "` + file + `": not a directory; make it readable`}},
		{"certificate of another key", Config{TLSCert: filepath.Join(certs[0], "cert.pem"), TLSKey: filepath.Join(certs[1], "key.pem")}, []string{"do not form a key pair (private key does not match public key)"}},
		{"certificate missing", Config{TLSCert: "/none.pem", TLSKey: file}, []string{`tls_cert is "/none.pem", which cannot be read: no such file`}},
		{"export into nowhere", Config{TLSCertExport: filepath.Join(file, "ca.pem")}, []string{"tls_cert_export is", "not a directory"}},
		{"more publish bytes than memory", Config{MemoryBudget: 128 << 20, Limits: Limits{IngressBytes: 100 << 20}}, []string{"publish_inflight_bytes is 100 MiB, more than half"}},
		{"a CPU that is not there", Config{CoreShards: 1, CoreCPUs: []int{4000}}, []string{"core_cpus is [4000]", "is not in this process"}},
	}
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary) // so that other processes create no broker directories here
	for _, test := range tests {
		b, err := startInTestMode(testContext(t), test.config)
		if err == nil {
			b.Close()
			t.Errorf("%s: started", test.name)
			continue
		}
		for _, want := range test.want {
			if !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "\n") {
				t.Errorf("%s: %v, want %q in it", test.name, err, want)
			}
		}
	}
	if left, err := os.ReadDir(temporary); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
	roundTrip(t, held, "orders", "undisturbed")
}

// If a port is in use, the error names the setting to change, and no data directory is created.
func TestPortInUseCreatesNoFiles(t *testing.T) {
	held := mustStart(t, Config{Cores: 2, Admin: "127.0.0.1:0"})
	for option, config := range map[string]Config{
		"--listen":         {Listen: held.Addr().String()},
		"--listener-ports": {Cores: 2, ListenerPorts: []uint16{0, held.Ports()[0]}},
		"--admin":          {Admin: held.AdminAddr().String()},
	} {
		config.DataDir = filepath.Join(t.TempDir(), "new")
		b, err := startInTestMode(testContext(t), config)
		if err == nil {
			b.Close()
		}
		if err == nil || !strings.Contains(err.Error(), option) {
			t.Errorf("%s: %v", option, err)
		}
		if _, err := os.Stat(config.DataDir); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: there is a data directory: %v", option, err)
		}
	}
}

func TestCertificateExport(t *testing.T) {
	file := filepath.Join(t.TempDir(), "ca.pem")
	b := mustStart(t, Config{TLSCertExport: file})
	if content, err := os.ReadFile(file); err != nil || string(content) != string(b.CertificatePEM()) {
		t.Errorf("the exported file does not hold the certificate: %v", err)
	}
}

func TestDevelopmentCertificateCoversTheListenAddresses(t *testing.T) {
	config := Config{Listen: "127.0.0.9:0"}
	config.Kafka.Listen = "127.0.0.10:0"
	b := mustStart(t, config)
	leaf := b.credentials.cert.Load().keyPair.Leaf
	for _, ip := range []string{"127.0.0.9", "127.0.0.10"} {
		if err := leaf.VerifyHostname(ip); err != nil {
			t.Error(err)
		}
	}
	roundTrip(t, b, "orders", "hello")
}

func TestConfiguredCertificateServes(t *testing.T) {
	dir := t.TempDir()
	mustCertificate(t, dir, certNamesFor("", ""), time.Now())
	b := mustStart(t, Config{TLSCert: filepath.Join(dir, "cert.pem"), TLSKey: filepath.Join(dir, "key.pem")})
	if b.CAFile() != filepath.Join(dir, "cert.pem") {
		t.Errorf("CA file %s", b.CAFile())
	}
	roundTrip(t, b, "orders", "hello")
}

// readReady returns the response of /ready.
func readReady(t *testing.T, b *Broker) (status int, r api.Readiness) {
	t.Helper()
	status, body := get(t, b, "/ready")
	if err := json.Unmarshal([]byte(body), &r); err != nil {
		t.Fatalf("%s: %v", body, err)
	}
	return status, r
}

func TestDrain(t *testing.T) {
	b := mustStart(t, Config{Admin: "127.0.0.1:0"})
	if status, r := readReady(t, b); status != http.StatusOK || !r.Ready || len(r.Problems) != 0 {
		t.Errorf("before: %d %+v", status, r)
	}
	c := mustDial(t, b)
	ack, err := c.Publish(testContext(t), "orders", []byte("kept"))
	if err != nil {
		t.Fatal(err)
	}
	if err := b.Drain(testContext(t)); err != nil {
		t.Errorf("drain: %v", err)
	}
	// The client reconnects immediately, so connections are counted only after Close.
	if s := b.reporter.stats(); s.SlotsInUse != 0 || s.PublishRecords != uint64(ack.Offset)+1 {
		t.Errorf("after the drain %+v", s)
	}
	// Wait until the requests of the reconnected client have been rejected.
	poller := await.Poller{Interval: time.Millisecond, Timeout: testTimeout}
	if !poller.Poll(func() bool { return b.reporter.stats().IngressBytes == 0 }) {
		t.Fatalf("after the drain %+v", b.reporter.stats())
	}
	if status, r := readReady(t, b); status != http.StatusServiceUnavailable || r.Ready || len(r.Reasons) != 1 || !strings.HasPrefix(r.Reasons[0], "draining") {
		t.Errorf("after: %d %+v", status, r)
	}
	if status, _ := get(t, b, "/live"); status != http.StatusOK {
		t.Errorf("/live is %d while draining", status)
	}
	if _, text := get(t, b, "/metrics"); !strings.Contains(text, "\nfelix_ready_state 0\n") || strings.Contains(text, "\nfelix_drain_duration_ms 0\n") {
		t.Error("/metrics does not tell of the drain")
	}
	if err := b.Close(); err != nil {
		t.Error(err)
	}
	if s := b.reporter.stats(); s.Connections != 0 || s.Streams != 0 || s.Subscriptions != 0 {
		t.Errorf("after the end %+v", s)
	}
}

// A broker that accepts any token on a public address warns in /ready and in the log.
func TestPublicBrokerWithoutAuthWarns(t *testing.T) {
	log := &lockedBuffer{}
	b := mustStart(t, Config{Listen: "0.0.0.0:0", InsecureOpen: true, Admin: "127.0.0.1:0", Logger: log.logger()})
	const want = "authentication is disabled (--insecure-open): anyone who can reach 0.0.0.0:"
	if _, r := readReady(t, b); len(r.Problems) != 1 || !strings.Contains(r.Problems[0].Description, want) {
		t.Errorf("problems %+v", r.Problems)
	}
	if !strings.Contains(log.String(), want) {
		t.Errorf("the log does not warn: %s", log)
	}
}

func TestAutoCreate(t *testing.T) {
	ctx := testContext(t)
	off := mustStart(t, Config{AutoCreate: Off})
	if _, err := mustDial(t, off).Publish(ctx, "unknown", nil); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("auto_create off: %v", err)
	}
	on := mustStart(t, Config{DevShards: 3})
	c := mustDial(t, on, client.WithTenant("t1"), client.WithNamespace("n1"))
	if _, err := c.Publish(ctx, "fresh", nil); err != nil {
		t.Fatal(err)
	}
	if info, err := c.StreamInfo(ctx, "fresh"); err != nil || info.Shards != 3 {
		t.Errorf("auto_create on: %+v, %v", info, err)
	}
	if err := on.catalog.Streams.Delete(ctx, "t1", "n1", "fresh"); err != nil {
		t.Fatal(err)
	}
	if info, err := c.StreamInfo(ctx, "fresh"); err == nil {
		t.Errorf("a deleted stream came back: %+v", info)
	}
	if err := on.CreateStream(ctx,
		StreamConfig{Tenant: "t1", Namespace: "n1", Name: "fresh", Shards: 2, InMemory: true}); err != nil {
		t.Fatal(err)
	}
	if info, err := c.StreamInfo(ctx, "fresh"); err != nil || info.Shards != 2 {
		t.Errorf("created again: %+v, %v", info, err)
	}
}

// Reading from a mistyped name fails and creates no stream, unless AutoCreateOnRead is set.
func TestReadsDoNotAutoCreate(t *testing.T) {
	ctx := testContext(t)
	b := mustStart(t, Config{})
	c := mustDial(t, b)
	if _, err := c.Subscribe(ctx, "typo"); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("subscribe: got %v, want ErrNotFound", err)
	}
	if _, err := c.Request(ctx, "typo", client.Envelope{}); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("request: got %v, want ErrNotFound", err)
	}
	group, err := c.Group("typo", "workers")
	if err != nil {
		t.Fatal(err)
	}
	defer group.Close()
	for _, err := range group.Messages(ctx) {
		if !errors.Is(err, client.ErrNotFound) {
			t.Errorf("consume: got %v, want ErrNotFound", err)
		}
		break
	}
	if n := b.catalog.Counts().AutoCreatedStreams; n != 0 {
		t.Errorf("%d streams were created", n)
	}

	sub, err := mustDial(t, mustStart(t, Config{AutoCreateOnRead: true})).Subscribe(ctx, "early")
	if err != nil {
		t.Fatalf("subscribe with AutoCreateOnRead: %v", err)
	}
	sub.Close()
}

// The catalog's reason for rejecting a name reaches the caller, although the client first requests
// the shards.
func TestRejectedNamesReportTheReason(t *testing.T) {
	ctx := testContext(t)
	b := mustStart(t, Config{AutoCreateMemory: true})
	c := mustDial(t, b)
	for i := range 1024 {
		if _, err := b.catalog.Streams.Ensure(ctx, DefaultName, DefaultName, fmt.Sprint("s", i)); err != nil {
			t.Fatal(err)
		}
	}
	check := func(stream string, code client.Code, why string) {
		t.Helper()
		_, published := c.Publish(ctx, stream, nil)
		_, subscribed := c.Subscribe(ctx, stream)
		for _, err := range []error{published, subscribed} {
			var e *client.Error
			if !errors.As(err, &e) || e.Code != code || !strings.Contains(e.Message, why) {
				t.Errorf("%s: %v, want %s with %q", stream, err, code, why)
			}
		}
	}
	check("more", wire.CodeLimitExceeded, "limit of 1024 streams created on first use")
	if err := b.catalog.Streams.Delete(ctx, DefaultName, DefaultName, "s0"); err != nil {
		t.Fatal(err)
	}
	check("s0", wire.CodeNotFound, "was deleted")
}

func TestMetricsText(t *testing.T) {
	b := mustStart(t, Config{Cores: 2})
	var text strings.Builder
	b.WriteMetrics(&text)
	seen := map[string]bool{}
	for line := range strings.Lines(text.String()) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		name, value, ok := strings.Cut(strings.TrimSpace(line), " ")
		if !ok || value == "" || seen[name] {
			t.Errorf("line %q", line)
		}
		seen[name] = true
	}
	for _, name := range []string{
		`felix_frames_rejected_total{reason="slow"}`, "felix_quic_streams_abandoned_total", "felix_ready_state", "felix_quic_auth_timeout_total", `felix_quic_connections_rejected_total{reason="per_ip"}`,
		`felix_publish_requests_total{result="ok"}`, "felix_publish_bytes_total", "felix_sub_queue_dropped_total", "felix_inflight_requests",
		`felix_core_passes_total{core="1"}`, "process_open_fds", "go_goroutines",
	} {
		if !seen[name] {
			t.Errorf("%s is missing", name)
		}
	}
}

func TestConcurrentClose(t *testing.T) {
	b := mustStart(t, Config{Admin: "127.0.0.1:0"})
	c := mustDial(t, b)
	if _, err := c.Publish(testContext(t), "orders", []byte("x")); err != nil {
		t.Fatal(err)
	}
	var ending sync.WaitGroup
	for range 3 {
		ending.Go(func() { b.Drain(context.Background()) })
		ending.Go(func() { b.Close() })
	}
	ending.Wait()
}

func TestMetricsOfGroupsAndCaches(t *testing.T) {
	b, ctx := mustStart(t, Config{}), testContext(t)
	c := mustDial(t, b)
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 3)))
	g, err := c.Group("jobs", "g")
	must(g, err)
	defer g.Close()
	for m, err := range g.Messages(ctx) {
		if must(m, err); m.Attempts == 2 {
			must(m, g.DeadLetter(ctx, m))
			break
		}
		if m.Offset == 0 {
			must(m, g.Nack(ctx, m, 0))
		}
	}
	must(nil, c.Cache("c").Put(ctx, "a", nil, 0))
	for _, key := range []string{"a", "a", "b"} {
		_, version, err := c.Cache("c").Get(ctx, key)
		must(version, err)
	}
	var text strings.Builder
	b.WriteMetrics(&text)
	for name, want := range map[string]string{
		"group_depth": "2", "group_in_flight": "2", "group_redeliveries_total": "1", "group_dead_letters": "1",
		"cache_hits_total": "2", "cache_misses_total": "1", "cache_keys": "1",
	} {
		if got := regexp.MustCompile(`(?m)^felix_` + name + `(?:\{.*\})? (.*)`).FindStringSubmatch(text.String()); got == nil || got[1] != want {
			t.Errorf("%s: %q, want %s", name, got, want)
		}
	}
}

func TestMissingCacheIsEmptyUntilFirstWrite(t *testing.T) {
	r := newResizedBroker(t)
	r.restart(1)
	ctx := testContext(t)
	cache := mustDial(t, r.Broker).Cache("c")
	_, _, err := cache.Get(ctx, "k")
	r.must(err)
	_, _, err = cache.Counter(ctx, "k")
	r.must(err)
	_, err = cache.Delete(ctx, "k")
	r.must(err)
	_, _, err = cache.DeleteIf(ctx, "k", 1)
	r.must(err)
	_, _, err = cache.DeleteCounter(ctx, "k")
	r.must(err)
	for key, err := range cache.Keys(ctx, "") {
		t.Errorf("Keys yields %q, %v", key, err)
	}
	for counter, err := range cache.Counters(ctx, "") {
		t.Errorf("Counters yields %v, %v", counter, err)
	}
	for range r.catalog.Caches.Each {
		t.Error("the cache was created")
	}
	r.must(mustDial(t, r.Broker).Cache("c").Put(ctx, "k", []byte("v"), 0))
	if value, _, err := cache.Get(ctx, "k"); string(value) != "v" {
		t.Errorf("Get returns %q, %v after a put by another client", value, err)
	}
}
