package interop

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker/brokertest"
	"felix/core/await"
	"felix/perf/load"
)

// tenant is the tenant of all test clients. The namespace is always "default".
const tenant = "t1"

// A brokerProcess is a felixd process.
type brokerProcess struct {
	load.Node
	t     *testing.T
	token string // for the admin listener
}

// startBroker starts felixd on free loopback ports with a temporary data directory. At the end of
// the test, it drains the broker with SIGTERM and requires exit status 0.
func startBroker(t *testing.T, args ...string) *brokerProcess {
	t.Helper()
	b := &brokerProcess{t: t}
	b.Config = load.ProcessConfig{
		Command: []string{tools.felixd}, Args: args, Env: brokertest.DaemonEnv(),
		DataDir: filepath.Join(t.TempDir(), "data"),
	}
	if err := b.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(b.drain)
	return b
}

// drain stops the broker with SIGTERM, and requires exit status 0.
func (b *brokerProcess) drain() { b.stop(syscall.SIGTERM) }

// stop sends a signal to the broker, unless it was stopped before, and waits for its exit.
func (b *brokerProcess) stop(signal syscall.Signal) {
	b.t.Helper()
	if p := b.Process(); p != nil && b.t.Failed() {
		b.t.Logf("the log of felixd ends with\n%s", p.LogTail())
	}
	if err := b.Stop(signal); err != nil {
		b.t.Error(err)
	}
}

// streamConfig is the REST request body that creates a stream.
type streamConfig struct {
	Stream  string `json:"stream"`
	Shards  int    `json:"shards"`
	Routing string `json:"routing,omitempty"`
	OnSlow  string `json:"on_slow,omitempty"`
	Durable bool   `json:"durable,omitempty"`
}

// createStream creates a stream, along with its tenant and namespace.
func (b *brokerProcess) createStream(s streamConfig) {
	b.t.Helper()
	for _, step := range []struct {
		path string
		body any
	}{
		{"/v1/tenants", map[string]string{"tenant_id": tenant, "display_name": tenant}},
		{"/v1/tenants/" + tenant + "/namespaces", map[string]string{"namespace": "default", "display_name": "default"}},
		{"/v1/tenants/" + tenant + "/namespaces/default/streams", s},
	} {
		b.rest(http.MethodPost, step.path, step.body, http.StatusCreated, http.StatusOK)
	}
}

// deleteStream deletes a stream.
func (b *brokerProcess) deleteStream(name string) {
	b.t.Helper()
	b.rest(http.MethodDelete, "/v1/tenants/"+tenant+"/namespaces/default/streams/"+name, nil, http.StatusNoContent)
}

// rest sends a request to the admin listener and returns the response body. It fails the test
// unless the HTTP status is in codes.
func (b *brokerProcess) rest(method, path string, body any, codes ...int) []byte {
	b.t.Helper()
	var text []byte
	if body != nil {
		var err error
		if text, err = json.Marshal(body); err != nil {
			b.t.Fatal(err)
		}
	}
	// t.Context is already canceled during cleanup.
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, "http://"+b.Admin+path, bytes.NewReader(text))
	if err != nil {
		b.t.Fatal(err)
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", "Bearer "+b.token)
	request.Close = true // The goroutines of a kept-alive connection would outlive the test.
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		b.t.Fatal(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		b.t.Fatal(err)
	}
	if !slices.Contains(codes, response.StatusCode) {
		b.t.Fatalf("%s %s returned %s, want one of %v\n%s", method, path, response.Status, codes, content)
	}
	return content
}

// metric returns the values of a metric, keyed by the label text between the braces, or by "" if
// there are no labels.
func (b *brokerProcess) metric(name string) map[string]float64 {
	b.t.Helper()
	values := map[string]float64{}
	for line := range strings.Lines(string(b.rest(http.MethodGet, "/metrics", nil, http.StatusOK))) {
		rest, ok := strings.CutPrefix(strings.TrimSpace(line), name)
		if !ok {
			continue
		}
		labels, number, ok := strings.Cut(rest, " ")
		value, err := strconv.ParseFloat(number, 64)
		if ok && err == nil && (labels == "" || labels[0] == '{') {
			values[strings.Trim(labels, "{}")] = value
		}
	}
	if len(values) == 0 {
		b.t.Fatalf("the broker has no metric %s", name)
	}
	return values
}

// idleGauges are the gauges that must be 0 when no client is connected.
var idleGauges = []string{
	"felix_quic_connections", "felix_quic_streams", "felix_subscriptions", "felix_inflight_requests",
	"felix_broker_ingress_queue_depth", "felix_broker_ingress_bytes",
}

// awaitIdle waits until the broker has released all resources of its clients. The published client
// closes its connection explicitly only if it has no idle subscription; otherwise the broker
// notices after its idle timeout of 6 s. Register awaitIdle with t.Cleanup before creating clients,
// so that it runs after they are closed.
func (b *brokerProcess) awaitIdle() {
	b.t.Helper()
	if b.t.Failed() {
		return
	}
	held := map[string]float64{}
	isIdle := func() bool {
		clear(held)
		for _, name := range idleGauges {
			if v := sum(b.metric(name)); v != 0 {
				held[name] = v
			}
		}
		// Replay rings keep their frames. Any other held frames are still queued for a subscriber.
		if queued := sum(b.metric("felix_event_bytes_held")) - sum(b.metric("felix_replay_ring_bytes")); queued != 0 {
			held["frames outside of rings"] = queued
		}
		return len(held) == 0
	}
	poller := await.Poller{Interval: 20 * time.Millisecond, Timeout: waitTimeout}
	if !poller.Poll(isIdle) {
		b.t.Errorf("%v after the last client the broker still holds %v", waitTimeout, held)
	}
}
