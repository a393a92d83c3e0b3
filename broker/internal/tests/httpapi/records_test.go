package httpapi

import (
	"bufio"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
	"felix/core/await"
	"felix/wal/record"
)

const (
	testTimeout = 60 * time.Second
	tenant      = "/v1/tenants/default"
	streams     = tenant + "/namespaces/default/streams/"
	rootKey     = "the-key-of-the-administrator-of-these-tests"
)

var heavy = flag.Bool("heavy", false, "also run the slow tests")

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
	return func(c *broker.Config) { c.Auth, c.AdminKeyFile = broker.AuthTokens, writeTempFile(t, rootKey) }
}

func writeTempFile(t testing.TB, text string) string {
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

// awaitNoComplaint polls until check returns an empty string. On timeout, it fails the test with the last
// result.
func awaitNoComplaint(t testing.TB, check func() (complaint string)) {
	t.Helper()
	var complaint string
	passes := func() bool {
		complaint = check()
		return complaint == ""
	}
	poller := await.Poller{Interval: 40 * time.Millisecond, Timeout: testTimeout}
	if !poller.Poll(passes) {
		t.Fatal(complaint)
	}
}

// send sends a request given as "METHOD path". It uses the administrator's key unless the headers
// override it.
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
	created := decode[api.Key](s.t, s.want(201, "POST "+tenant+"/keys", fmt.Sprintf(`{"name":%q}`, name)))
	s.grant(created.Principal, role)
	return created.Key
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

// scan reads all pages of a record query.
func (s *testBroker) scan(name, query string) (items []api.Record, pages int) {
	s.t.Helper()
	for cursor := ""; pages == 0 || cursor != ""; pages++ {
		page := decode[api.RecordPage](s.t, s.want(200, "GET "+streams+name+"/records?"+query+"&cursor="+cursor, ""))
		items, cursor = append(items, page.Items...), page.NextCursor
	}
	return items, pages
}

// follow opens an event stream. Each call of next returns the data of an event, nil at the end.
func (s *testBroker) follow(path string, headers ...string) (next func() []byte) {
	lines := bufio.NewReader(s.send("GET "+path, "", append(headers, "Accept", "text/event-stream")...).Body)
	return func() []byte {
		for {
			line, err := lines.ReadBytes('\n')
			if err == io.EOF {
				return nil
			}
			check(s.t, err)
			if data, ok := bytes.CutPrefix(line, []byte("data: ")); ok {
				return data
			}
		}
	}
}

// The test covers durable and in-memory streams, through each broker of a cluster.
func TestRecords(t *testing.T) {
	t.Parallel()
	brokers := []*testBroker{newTestBroker(t, secured(t))}
	for range 2 {
		token, err := brokers[0].Invite()
		check(t, err)
		brokers = append(brokers, newTestBroker(t, secured(t), func(c *broker.Config) { c.Cluster.Join = writeTempFile(t, token) }))
	}
	shop := as(brokers[0].key("shop", "publisher"))
	brokers[0].create("disk", 3, true)
	brokers[0].create("memory", 3, false)
	awaitNoComplaint(t, func() string {
		for _, s := range brokers {
			if _, err := unstable.Catalog(s).Streams.Get("default", "default", "memory"); err != nil ||
				!s.ClusterReport().Stable {
				return "the cluster is not stable"
			}
		}
		return ""
	})
	for _, name := range []string{"disk", "memory"} {
		for i, letter := range "ABCDEFGHIJKL" {
			body := fmt.Sprintf(`{"shard":%d,"payload":"%c","headers":{"half":"h%d"}}`, i%3, letter, i/6)
			brokers[i/4].want(201, "POST "+streams+name+"/records", body, shop...)
		}
		brokers[1].want(201, "POST "+streams+name+"/records", `{"key":"k","payload":"M"}`)
		all, _ := brokers[0].scan(name, "")
		if r := all[1]; r.Publisher != "key:shop" || r.Headers["half"] != "h1" || r.Shard != 2 {
			t.Errorf("%s: %+v", name, r)
		}
		for query, want := range map[string]string{
			"limit=5": "MLKJIHGFEDCBA", "find=h0&limit=4": "FEDCBA", "find=E": "E", "key=k": "M", "key=K": "",
			"limit=2&time=" + all[5].Time.Format(time.RFC3339Nano): "HIJKLM",
			fmt.Sprint("find=half&shard=2&offset=", all[7].Offset): "FIL",
			"time=2100-01-01T00:00:00Z":                            "",
		} {
			for i, s := range brokers {
				got := ""
				items, _ := s.scan(name, query)
				for _, r := range items {
					got += *r.Payload
				}
				if got != want {
					t.Errorf("%s?%s at broker %d: %q, want %q", name, query, i, got, want)
				}
			}
		}
	}
}

// Kafka producers and publishers that name a shard do not use the stream's routing.
func TestKeySearchCoversAllShards(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t)
	s.create("orders", 3, true)
	for i := range 3 {
		s.want(201, "POST "+streams+"orders/records", fmt.Sprintf(`{"shard":%d,"key":"k","payload":"x"}`, i))
	}
	for query, want := range map[string]int{"key=k": 3, "key=k&limit=1": 3, "key=k&shard=1": 1} {
		if items, _ := s.scan("orders", query); len(items) != want {
			t.Errorf("%s: %d records, want %d", query, len(items), want)
		}
	}
	s.want(400, "GET "+streams+"orders/records?key=k&offset=0", "")
}

func TestScanPositionsOfARecreatedStreamAreRejected(t *testing.T) {
	t.Parallel()
	s, list := newTestBroker(t), "GET "+streams+"orders/records?limit=1"
	s.create("orders", 1, true)
	s.fill("orders", 5, "old")
	cursor := decode[api.RecordPage](t, s.want(200, list, "")).NextCursor
	forwardCursor := decode[api.RecordPage](t, s.want(200, list+"&offset=0", "")).NextCursor
	wantStatus := func(status int) {
		t.Helper()
		s.want(status, list+"&cursor="+cursor, "")
		s.want(status, list+"&offset=0&cursor="+forwardCursor, "")
		s.want(status, list, "", "Last-Event-ID", cursor)
	}
	wantStatus(200)
	s.want(204, "DELETE "+streams+"orders", "")
	s.create("orders", 1, true)
	s.fill("orders", 8, "new")
	wantStatus(400)
}

func TestScanCursorKeepsItsDirection(t *testing.T) {
	t.Parallel()
	s, list := newTestBroker(t), "GET "+streams+"orders/records?limit=2"
	s.create("orders", 1, true)
	s.fill("orders", 10, "x")
	get := func(query string) api.RecordPage { return decode[api.RecordPage](t, s.want(200, list+query, "")) }
	for _, start := range []string{"&offset=0", "&time=1999-01-01T00:00:00Z"} {
		if page := get("&cursor=" + get(start).NextCursor); page.Items[0].Offset != 2 || page.RemainingRecords != 6 {
			t.Errorf("second page of %s: %+v", start, page)
		}
		s.want(400, list+start+"&cursor="+get("").NextCursor, "")
	}
}

func TestSearchStopsAtScanLimits(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t)
	s.create("hay", 1, true)
	for range 25 {
		s.fill("hay", 1, "needle")
		s.fill("hay", 9_999, "hay")
	}
	for _, query := range []string{"find=needle", "find=needle&offset=0"} {
		if items, pages := s.scan("hay", query); len(items) != 25 || pages < 3 {
			t.Errorf("%s: %d needles in %d pages", query, len(items), pages)
		}
	}
	s.want(200, "POST "+streams+"hay/trim", `{"before_offset":10000}`)
	page := decode[api.RecordPage](t, s.want(200, "GET "+streams+"hay/records?offset=1&limit=1", ""))
	if page.TrimmedRecords != 9_999 || page.ScannedRecords != 1 || page.RemainingRecords != 239_999 {
		t.Errorf("after a trim: %+v", page)
	}
}

// largestPayload returns nearly 12 MiB of terminal escape codes and invalid UTF-8.
func largestPayload() []byte {
	return bytes.Repeat([]byte("\x1b[2J\xff\x00<b"), service.MaxDurableRecordBytes/8-32)
}

func TestLargeRecords(t *testing.T) {
	t.Parallel()
	s, big := newTestBroker(t), largestPayload()
	s.create("big", 1, true)
	c := s.Client(client.WithTransport(client.TCP))
	for _, payload := range [][]byte{big, nil, big, bytes.Repeat([]byte("€"), 5000), nil} {
		_, err := c.Publish(t.Context(), "big", payload, client.Key("\xff"))
		check(t, err)
	}
	items, pages := s.scan("big", "key=%ff")
	if len(items) != 5 || pages < 2 {
		t.Fatalf("%d records in %d pages", len(items), pages)
	}
	if r := items[2]; !r.Truncated || r.Bytes != len(big) || len(r.PayloadBase64) > 4096 || string(r.KeyBase64) != "\xff" {
		t.Errorf("%d of %d bytes, key %q", len(r.PayloadBase64), r.Bytes, r.KeyBase64)
	}
	if items[1].Payload == nil {
		t.Error("text was truncated inside a character")
	}
	if !bytes.Equal(s.want(200, "GET "+streams+"big/records/0/2/payload", ""), big) {
		t.Error("the download differs")
	}
	s.want(404, "GET "+streams+"big/records/0/5/payload", "")
}

func TestLargeKeysEndAPage(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t)
	s.create("keys", 1, true)
	c := s.Client()
	for range 50 {
		_, err := c.Publish(t.Context(), "keys", nil, client.Key(strings.Repeat("k", 32_000)))
		check(t, err)
	}
	if items, pages := s.scan("keys", "limit=200"); len(items) != 50 || pages != 3 {
		t.Errorf("%d records in %d pages", len(items), pages)
	}
}

func TestRecordRoutesEnforcePermissionsAndQuotas(t *testing.T) {
	t.Parallel()
	s, path := newTestBroker(t, secured(t)), " "+streams+"orders/records"
	body := fmt.Sprintf(`{"payload":%q}`, strings.Repeat("secret", 200))
	s.create("orders", 1, true)
	s.want(403, "POST"+path, body, as(s.key("reader", "subscriber"))...)
	s.want(403, "GET"+path, "", as(s.key("shop", "publisher"))...)
	s.want(403, "GET"+path+"/0/0/payload", "", as(s.key("ops", "operator"))...)
	s.want(200, "PUT "+tenant+"/quota", `{"bytes_per_sec":1,"delivered_bytes_per_sec":1}`)
	s.want(201, "POST"+path, body)
	s.want(429, "POST"+path, body)
	s.want(200, "GET"+path, "")
	s.want(429, "GET"+path, "")
	s.want(429, "GET"+path+"/0/0/payload", "")
	if bytes.Contains(s.want(200, "GET /v1/audit", ""), []byte("secretsecret")) {
		t.Error("the audit trail has a payload")
	}
}

func TestSearchWithoutHitsIsCharged(t *testing.T) {
	t.Parallel()
	s, search := newTestBroker(t), "GET "+streams+"orders/records?find=absent"
	s.create("orders", 1, false)
	s.fill("orders", 10, strings.Repeat("x", 100))
	s.want(200, "PUT "+tenant+"/quota", `{"delivered_bytes_per_sec":1}`)
	if page := decode[api.RecordPage](t, s.want(200, search, "")); page.ScannedRecords != 1 || page.NextCursor == "" {
		t.Errorf("the search did not stop at the quota: %+v", page)
	}
	s.want(429, search, "")
}

func TestSearchIsChargedForWholeBatches(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t)
	s.create("orders", 1, true)
	s.fill("orders", 2000, strings.Repeat("x", 400))
	s.want(200, "PUT "+tenant+"/quota", `{"delivered_bytes_per_sec":10000}`)
	page := decode[api.RecordPage](t, s.want(200, "GET "+streams+"orders/records?find=absent", ""))
	if page.ScannedRecords != 1 {
		t.Errorf("the search read a batch again after it had used up the quota: %+v", page)
	}
}

func TestSecondTenantActivatesDefaultQuotas(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, func(c *broker.Config) { c.Quotas.Shared.Keys = 7 })
	s.create("orders", 1, false)
	get := func() api.Quota { return decode[api.Quota](t, s.want(200, "GET "+tenant+"/quota", "")) }
	if q := get(); q.QuotaLimits != (rbac.Quota{}) {
		t.Errorf("with one tenant: %+v", q)
	}
	s.want(201, "POST /v1/tenants", `{"tenant_id":"other"}`)
	s.want(200, "PUT "+tenant+"/quota", `{"streams":-1}`)
	q := get()
	for name, limit := range rbac.QuotaFields(&q.QuotaLimits) {
		isUnlimited := strings.HasSuffix(name, "bytes_per_sec") || name == "msgs_per_sec" || name == "stored_bytes" || name == "streams"
		if isUnlimited != (*limit == 0) {
			t.Errorf("%s is %d", name, *limit)
		}
	}
	if q.Keys != 7 || q.Sources["streams"] != "set" || q.Sources["stored_bytes"] != "fair_share" || q.Used.Streams != 1 {
		t.Errorf("with two tenants: %+v", q)
	}
}

func TestRecordsShowInTheStatus(t *testing.T) {
	t.Parallel()
	s, path := newTestBroker(t, secured(t)), " "+streams+"orders/records"
	s.create("orders", 1, false)
	s.want(200, "PUT "+tenant+"/quota", `{"delivered_bytes_per_sec":1}`)
	awaitNoComplaint(t, func() string {
		s.want(201, "POST"+path, `{"payload":"more than a second's worth"}`)
		s.send("GET"+path, "").Body.Close()
		got := decode[health.Status](t, s.want(200, "GET /v1/status?stream=orders", ""))
		if len(got.Streams) == 0 || got.Streams[0].InRecordsPerSec == 0 || len(got.Brokers[0].ThrottledTenants) == 0 {
			return fmt.Sprintf("streams %+v, quotas %+v", got.Streams, got.Brokers[0].ThrottledTenants)
		}
		return ""
	})
}

func TestRejectedRequestsAreReportedAsAProblem(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, secured(t))
	shop := s.key("shop", "publisher")
	awaitNoComplaint(t, func() string {
		s.want(403, "GET "+streams+"orders/records", "", as(shop)...)
		s.want(401, "GET /metrics", "", as("forged")...)
		problems := ""
		for _, p := range s.Problems() {
			problems += fmt.Sprintln(p, p.Impact, p.SuggestedCommand)
		}
		if !strings.Contains(problems, "subscribe stream:default/default/orders") || !strings.Contains(problems, "GET /metrics") {
			return "the problems are " + problems
		}
		return ""
	})
}

func TestLiveTail(t *testing.T) {
	t.Parallel()
	s, path := newTestBroker(t, secured(t)), streams+"orders/records?limit=10"
	s.create("orders", 1, false)
	s.fill("orders", 3, "old")
	next := s.follow(path, as(s.key("ann", "subscriber"))...)
	next()
	s.fill("orders", 25, "new")
	var page api.RecordPage
	for len(page.Items) == 0 {
		page = decode[api.RecordPage](t, next())
	}
	if len(page.Items) != 10 || page.Items[0].Offset != 27 || page.RemainingRecords != 15 {
		t.Errorf("%+v", page)
	}
	s.follow(path)
	s.follow(path)
	fourth := s.follow(path, "Last-Event-ID", "q") // 26
	if page = decode[api.RecordPage](t, fourth()); len(page.Items) != 2 || fourth() != nil {
		t.Errorf("the fourth stream of a host stays open, or does not resume: %+v", page)
	}
	s.want(204, "DELETE "+tenant+"/keys/ann", "")
	for next() != nil { // fails after testTimeout if the stream stays open
	}
}

func TestEventsOutlastTheTimeouts(t *testing.T) {
	if !*heavy {
		t.Skip("slow test; run it with -heavy, as the nightly step system does at its end")
	}
	t.Parallel()
	next := newTestBroker(t).follow("/v1/status")
	for began := time.Now(); time.Since(began) < 34*time.Second; {
		if next() == nil {
			t.Fatalf("the stream has ended after %v", time.Since(began))
		}
	}
}

// No malformed request may cause a server error, and no cross-origin request may change anything.
func TestEveryRouteSurvivesMalformedInput(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, secured(t))
	s.create("default", 2, true)
	names := regexp.MustCompile(`\{\w+\}`)
	for _, route := range rest.Routes() {
		method, pattern, _ := strings.Cut(strings.TrimSuffix(route.Pattern, "{$}"), " ")
		path := names.ReplaceAllString(pattern, "default")
		s.want(405, "BREW "+path, "")
		s.want(403, "OPTIONS "+path, "", "Origin", "https://evil.example", "Access-Control-Request-Method", method)
		if method != "GET" {
			s.want(403, method+" "+path, "{}", "Origin", "http://127.0.0.1:1")
			s.want(403, method+" "+path, "{}", "Sec-Fetch-Site", "same-site")
		}
		for _, junk := range []string{"-1", "%00%ff%3Cb%3E", "18446744073709551615", strings.Repeat("z", 300)} {
			query := strings.ReplaceAll("?at=&cursor=&find=&from=&key=&limit=&offset=&shard=&tenant=&time=", "=", "="+junk)
			targets := []string{names.ReplaceAllString(pattern, junk)}
			if method != "DELETE" {
				targets = append(targets, path+query)
			}
			for _, target := range targets {
				r := s.send(method+" "+target, `{"payload":`+junk)
				if text, _ := io.ReadAll(r.Body); r.StatusCode >= 500 {
					t.Errorf("%s %.200s: %d %s", method, target, r.StatusCode, text)
				}
			}
		}
	}
	const records = " " + streams + "default/records"
	for query := range strings.FieldsSeq("offset=1 shard=2 shard=0&offset=x cursor=1 cursor=1.! limit=201 time=now") {
		s.want(400, "GET"+records+"?"+query, "")
	}
	for body := range strings.FieldsSeq(`{} {"payload":"","shard":2} {"payload":"","payload_base64":""} {"paylod":""}`) {
		s.want(400, "POST"+records, body)
	}
	body := string(s.want(400, "POST"+records, `{"payload_base64":"!"}`))
	if !strings.Contains(body, "payload_base64 has illegal base64 data") {
		t.Errorf("bad base64: got %s", body)
	}
	s.want(413, "POST"+records, `{"payload":"`+strings.Repeat("x", 70_000)+`"}`)
	s.want(404, "GET /console/..%2fconsole.go", "")
}
