package console

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client/clienttest"
	"felix/wal/record"
)

const (
	testTimeout = 60 * time.Second
	tenant      = "/v1/tenants/default"
	streams     = tenant + "/namespaces/default/streams/"
	rootKey     = "the-key-of-the-administrator-of-these-tests"
)

// A testBroker is a real broker with an HTTP client for its admin listener.
type testBroker struct {
	*clienttest.Broker
	t   testing.TB
	url string
	web *http.Client
}

func newTestBroker(t testing.TB, configure ...func(*broker.Config)) *testBroker {
	small := func(c *broker.Config) { c.Admin, c.Cores, c.Log.SegmentBytes = "127.0.0.1:0", 1, 1<<20 }
	b := clienttest.Run(t, slices.Insert(configure, 0, small)...)
	s := &testBroker{b, t, "http://" + b.AdminAddr().String(), &http.Client{Timeout: testTimeout, Transport: new(http.Transport)}}
	t.Cleanup(s.web.CloseIdleConnections)
	return s
}

func secured(t testing.TB) func(*broker.Config) {
	return func(c *broker.Config) { c.Auth, c.AdminKeyFile = broker.AuthTokens, fileOf(t, rootKey) }
}

func fileOf(t testing.TB, text string) string {
	file := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// await polls condition until it returns an empty string, and fails with its last result on
// timeout.
func await(t testing.TB, condition func() (complaint string)) {
	t.Helper()
	for end := time.Now().Add(testTimeout); ; <-time.After(40 * time.Millisecond) {
		if complaint := condition(); complaint == "" {
			return
		} else if time.Now().After(end) {
			t.Fatal(complaint)
		}
	}
}

// send sends the request "METHOD path", as the administrator unless the headers override that.
func (s *testBroker) send(line, body string, headers ...string) *http.Response {
	s.t.Helper()
	method, path, _ := strings.Cut(line, " ")
	request, err := http.NewRequest(method, s.url+path, strings.NewReader(body))
	check(s.t, err)
	for pair := range slices.Chunk(append(as(rootKey), headers...), 2) {
		request.Header.Set(pair[0], pair[1])
	}
	response, err := s.web.Do(request)
	check(s.t, err)
	s.t.Cleanup(func() { response.Body.Close() })
	return response
}

func as(key string) []string { return []string{"Authorization", "Bearer " + key} }

func (s *testBroker) want(status int, line, body string, headers ...string) []byte {
	s.t.Helper()
	response := s.send(line, body, headers...)
	responseBody, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != status {
		s.t.Fatalf("%s: %d %.300s, %v; want %d", line, response.StatusCode, responseBody, err, status)
	}
	return responseBody
}

func decode[T any](t testing.TB, text []byte) (value T) {
	t.Helper()
	check(t, json.Unmarshal(text, &value))
	return value
}

func (s *testBroker) key(name, role string) string {
	made := decode[api.Key](s.t, s.want(201, "POST "+tenant+"/keys", fmt.Sprintf(`{"name":%q}`, name)))
	s.grant(made.Principal, role)
	return made.Key
}

func (s *testBroker) grant(user, role string) {
	s.want(201, "POST "+tenant+"/rbac/groupings", fmt.Sprintf(`{"user":%q,"role":"role:%s"}`, user, role))
}

func (s *testBroker) create(name string, shards uint32, durable bool) {
	check(s.t, s.CreateStream(s.t.Context(), broker.StreamConfig{Name: name, Shards: shards, InMemory: !durable}))
}

// fill appends one batch of n equal records to the first shard.
func (s *testBroker) fill(name string, n int, payload string) {
	stream, err := unstable.Catalog(s).Streams.Get("default", "default", name)
	check(s.t, err)
	batch := &shard.Append{RecordCount: uint32(n), Records: bytes.Repeat(record.Append(nil, []byte(payload)), n)}
	done, err := stream.Shards()[0].AppendOffCore(batch)
	if check(s.t, err); <-done != model.Appended {
		s.t.Fatal(batch.Outcome)
	}
}

// largest is nearly 12 MiB of terminal codes and invalid UTF-8.
func largest() []byte { return bytes.Repeat([]byte("\x1b[2J\xff\x00<b"), (12<<20-65<<10)/8) }
