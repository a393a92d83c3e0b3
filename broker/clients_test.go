package broker

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/netio/memnet"
)

const (
	httpRootKey   = "the root key of the tests of the HTTP listener"
	httpTenant    = "/v1/tenants/default"
	httpNamespace = httpTenant + "/namespaces/default"
	httpGroup     = httpNamespace + "/streams/jobs/groups/g"
	httpCache     = httpNamespace + "/caches/c"
)

// An httpFixture is a cluster of two brokers whose lanes a leads. Its requests go to the HTTP listener of b.
type httpFixture struct {
	*testCluster
	transport *http.Transport
	key       string // may use the stream jobs, its group g, and the keys eu/* of the cache c
}

func newHTTPFixture(t *testing.T) *httpFixture {
	f := &httpFixture{testCluster: newTestCluster(t)}
	f.transport = &http.Transport{DialContext: memnet.For(t).DialContext}
	t.Cleanup(f.transport.CloseIdleConnections)
	for _, name := range []string{"a", "b"} {
		f.config(name).HTTPListen = "127.0.0.1:0"
		f.config(name).AdminKeyFile = f.writeTempFile(httpRootKey)
		f.config(name).Auth = AuthTokens
	}
	f.addNodes("a", "b")
	f.moveLeadersTo("a")
	var key api.Key
	f.administer("POST "+httpTenant+"/keys", `{"name": "app"}`, &key)
	f.key = key.Key
	f.administer("POST "+httpNamespace+"/streams", `{"stream": "jobs", "shards": 4, "durable": true}`, nil)
	f.administer("POST "+httpNamespace+"/caches", `{"cache": "c"}`, nil)
	f.changeRule("POST", "stream.publish", "stream:default/default/jobs")
	f.changeRule("POST", "group.consume", "group:default/default/jobs/g")
	f.changeRule("POST", "cache.read", "cache:default/default/c/eu/*")
	f.changeRule("POST", "cache.write", "cache:default/default/c/eu/*")
	return f
}

func (f *httpFixture) administer(line, body string, response any) {
	f.t.Helper()
	method, path, _ := strings.Cut(line, " ")
	f.must(f.call("a", httpRootKey, method, path, json.RawMessage(body), response))
}

func (f *httpFixture) changeRule(method, action, object string) {
	rule := fmt.Sprintf(`{"subject": "key:app", "action": %q, "object": %q}`, action, object)
	f.administer(method+" "+httpTenant+"/rbac/policies", rule, nil)
}

// want sends the request "METHOD path" and checks its status.
func (f *httpFixture) want(status int, line, body string, headers ...string) (text string, header http.Header) {
	f.t.Helper()
	method, path, _ := strings.Cut(line, " ")
	url := fmt.Sprint("http://", f.brokers["b"].HTTPAddr(), path)
	request, err := http.NewRequestWithContext(f.ctx, method, url, strings.NewReader(body))
	f.must(err)
	request.Header.Set("Authorization", "Bearer "+f.key)
	for pair := range slices.Chunk(headers, 2) {
		request.Header.Set(pair[0], pair[1])
	}
	response, err := f.transport.RoundTrip(request)
	f.must(err)
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != status {
		f.t.Fatalf("%s: status %d, want %d: %.300s (%v)", line, response.StatusCode, status, content, err)
	}
	return string(content), response.Header
}

// claim checks the attempt of the claimed job, or that there is none if attempt is 0, and returns its receipt as JSON.
func (f *httpFixture) claim(body string, attempt int) (receipt string) {
	f.t.Helper()
	text, _ := f.want(200, "POST "+httpGroup+"/claim", body)
	var response api.ClaimResponse
	f.must(json.Unmarshal([]byte(text), &response))
	job := append(response.Jobs, api.Job{})[0]
	if job.Attempts != attempt || attempt > 0 && *job.Payload != "work" {
		f.t.Fatalf("the response is %s, want attempt %d", text, attempt)
	}
	return fmt.Sprintf(`"receipt": %q`, job.Receipt)
}

func TestClientsOfTheHTTPListener(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newHTTPFixture(t)
		for _, path := range []string{"/v1/tenants", "/metrics", "/console/", httpGroup, httpCache} {
			f.want(404, "GET "+path, "", "Authorization", "Bearer "+httpRootKey)
		}
		f.checkJobs()
		f.checkCache()
		f.checkConnections()
		f.checkQuota()
	})
}

func (f *httpFixture) checkJobs() {
	publish := func() { f.administer("POST "+httpNamespace+"/streams/jobs/records", `{"payload": "work"}`, nil) }
	f.want(403, "POST "+httpGroup+"2/claim", "")
	f.claim("", 0)
	time.AfterFunc(200*time.Millisecond, publish)
	first := f.claim(`{"wait_ms": 9000, "lease_ms": 100}`, 1)
	second := f.claim(`{"wait_ms": 9000, "lease_ms": 500}`, 2)
	f.want(409, "POST "+httpGroup+"/ack", "{"+first+"}")
	f.want(204, "POST "+httpGroup+"/extend", `{"lease_ms": 9000, `+second+"}")
	f.claim(`{"wait_ms": 1500}`, 0)
	f.want(204, "POST "+httpGroup+"/nack", `{"delay_ms": 10, `+second+"}")
	f.want(204, "POST "+httpGroup+"/ack", "{"+f.claim(`{"wait_ms": 9000}`, 3)+"}")
	f.want(400, "POST "+httpGroup+"/ack", `{"receipt": "0-0-0"}`)

	time.AfterFunc(200*time.Millisecond, func() {
		f.changeRule("DELETE", "group.consume", "group:default/default/jobs/g")
		publish()
	})
	f.want(403, "POST "+httpGroup+"/claim", `{"wait_ms": 1000}`)
	f.changeRule("POST", "group.consume", "group:default/default/jobs/g")
	f.claim("", 1)
}

func (f *httpFixture) checkCache() {
	const value, counter = httpCache + "/values/eu%2F7", httpCache + "/counters/eu%2F7"
	f.want(403, "PUT "+httpCache+"/values/us%2F7", "")
	f.want(404, "GET "+value, "")
	_, created := f.want(204, "PUT "+value, "small", "If-None-Match", "*")
	f.want(412, "PUT "+value, "", "If-None-Match", "*")
	f.want(400, "PUT "+value, "", "If-Match", "")
	f.want(304, "GET "+value, "", "If-None-Match", created.Get("ETag"))
	large := strings.Repeat("\xff", 100<<10)
	_, replaced := f.want(204, "PUT "+value, large, "If-Match", created.Get("ETag"))
	f.want(412, "DELETE "+value, "", "If-Match", created.Get("ETag"))
	if text, header := f.want(200, "GET "+value, ""); text != large || header.Get("ETag") != replaced.Get("ETag") {
		f.t.Errorf("the value has %d bytes and the tag %s", len(text), header.Get("ETag"))
	}
	f.want(204, "DELETE "+value, "", "If-Match", replaced.Get("ETag"))
	f.want(404, "GET "+value, "")

	f.administer("DELETE "+httpCache, `{"cache": "c"}`, nil)
	f.administer("POST "+httpNamespace+"/caches", `{"cache": "c"}`, nil)
	f.want(204, "PUT "+value+"?ttl_ms=100", "new")
	f.want(412, "PUT "+value, "", "If-Match", created.Get("ETag"))
	memnet.Advance(200 * time.Millisecond)
	f.want(404, "GET "+value, "")

	f.want(200, "POST "+counter, `{"delta": 5}`)
	f.want(200, "POST "+counter, `{"delta": -2}`)
	if text, _ := f.want(200, "GET "+counter, ""); text != "{\"value\":3}\n" {
		f.t.Errorf("the counter is %s", text)
	}
	f.want(204, "DELETE "+counter, "")
	f.want(404, "GET "+counter, "")
}

func (f *httpFixture) checkConnections() {
	c := f.dial("b", client.WithToken(f.key), client.WithName("till"))
	defer c.Close()
	var list api.ConnectionList
	find := func(matches func(api.Connection) bool) int {
		f.administer("GET "+httpTenant+"/connections?principal=key:app", "{}", &list)
		return slices.IndexFunc(list.Items, matches)
	}
	if find(func(c api.Connection) bool { return c.Protocol == "http" && c.ReceivedBytes > 100<<10 }) < 0 {
		f.t.Errorf("the HTTP client is not in %+v", list)
	}
	i := find(func(c api.Connection) bool { return c.ClientName == "till" && c.Broker == "b" && c.SentBytes > 0 })
	if i < 0 {
		f.t.Fatalf("the Go client is not in %+v", list)
	}
	id := list.Items[i].ID
	f.wantError(f.call("a", httpRootKey, "DELETE", "/v1/tenants/other/connections/"+id, nil, nil), "not found")
	f.administer("DELETE "+httpTenant+"/connections/"+id, "{}", nil)
	if find(func(c api.Connection) bool { return c.ID == id }) >= 0 {
		f.t.Error("the connection is still open")
	}
}

func (f *httpFixture) checkQuota() {
	const value = httpCache + "/values/eu%2F8"
	f.administer("POST "+httpTenant+"/identity-quotas",
		`{"principal": "*", "bytes_per_sec": 1000, "delivered_bytes_per_sec": 1000}`, nil)
	f.want(204, "PUT "+value, strings.Repeat("x", 5000))
	f.want(200, "GET "+value, "")
	memnet.Advance(2500 * time.Millisecond) // The debt outlasts the sampling of idle identities.
	f.want(429, "GET "+value, "")
	f.want(429, "POST "+httpGroup+"/claim", "")
	text, header := f.want(429, "POST "+httpNamespace+"/streams/jobs/records", `{"payload": "work"}`)
	if !strings.Contains(text, "key:app") || header.Get("Retry-After") != "2" {
		f.t.Errorf("the rejection is %s, with %v", text, header)
	}
	f.want(204, "PUT "+value, "", "Authorization", "Bearer "+httpRootKey)
	f.administer("POST "+httpTenant+"/identity-quotas", `{"principal": "key:app", "bytes_per_sec": -1}`, nil)
	f.want(204, "PUT "+value, "")
	f.want(429, "GET "+value, "")
}

func TestLoadBalancerSuppliesTheAddress(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t)
	f.config("a").ProxyProtocolFrom = "127.0.0.0/8"
	f.config("a").Kafka = KafkaConfig{Listen: "127.0.0.1:0", Plaintext: true}
	f.addNodes("a")
	conn, err := net.Dial("tcp", f.brokers["a"].KafkaAddr().String())
	f.must(err)
	defer conn.Close()
	const apiVersions = "\x00\x00\x00\x0a\x00\x12\x00\x00\x00\x00\x00\x01\x00\x00"
	f.must(errorOf(io.WriteString(conn, "PROXY TCP4 192.0.2.7 10.0.0.1 4000 9092\r\n"+apiVersions)))
	f.must(errorOf(conn.Read(make([]byte, 1))))
	var list api.ConnectionList
	f.must(f.call("a", "", "GET", "/v1/connections", nil, &list))
	isProxied := func(c api.Connection) bool { return c.Protocol == "kafka" && c.Address == "192.0.2.7:4000" }
	if !slices.ContainsFunc(list.Items, isProxied) {
		t.Errorf("the connections are %+v", list)
	}
}
