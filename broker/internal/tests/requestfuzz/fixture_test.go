package requestfuzz

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/metrics"
	"strings"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	// dataTenant serves FLX1 requests and GET requests. All other REST requests go to scratchTenant,
	// so that they cannot revoke the fuzzer's keys or restrict its quota.
	dataTenant    = broker.DefaultName
	scratchTenant = "scratch"

	namespace        = broker.DefaultName
	streamName       = "orders" // has the same records for the whole run
	writeStreamName  = "inbox"  // receives the fuzzer's publishes
	memoryStreamName = "updates"
	tableName        = "users" // is compacted by key
	cacheName        = "sessions"
	groupName        = "workers"
	newName          = "new" // a stream or cache that requests may create and delete
	streamShards     = 2

	// exchangeTimeout limits every wait. It is much longer than any request should take.
	exchangeTimeout = 30 * time.Second
	// feedIdleTime is the silence after which the fuzzer stops reading a subscription. If it is too
	// short on a busy machine, a smaller part of the subscription is measured.
	feedIdleTime = 5 * time.Millisecond
)

// A caller selects the credentials of a request.
type caller int

const (
	administrator caller = iota
	unprivileged         // a key whose only permission is for another stream
	anonymous
	numCallers
)

// A fixture is a running broker with streams, a cache, a consumer group and API keys.
type fixture struct {
	broker    *broker.Broker
	dir       string
	tlsConfig *tls.Config
	tokens    [numCallers]string
	probe     *tls.Conn // an authenticated connection for checkServing
	// buffer receives all responses, so that reading them allocates nothing.
	buffer []byte
}

var root = rbac.Identity{Root: true, Principal: "root"}

func startFixture() (f *fixture, err error) {
	f = &fixture{buffer: make([]byte, 128<<10)}
	f.dir, err = os.MkdirTemp("", "felix-fuzz-")
	if err != nil {
		return nil, err
	}
	f.broker, err = brokertest.Start(context.Background(), broker.Config{
		Cores: 2, Admin: "127.0.0.1:0", AdminSocket: filepath.Join(f.dir, "admin.sock"), MemoryBudget: 512 << 20,
		// With the default window, the first 64 KiB of a connection may wait for a retransmission.
		Limits: broker.Limits{HandshakesPerSecond: 100_000, InitialConnectionWindow: 1 << 20},
		Groups: broker.GroupLimits{MaxWait: time.Millisecond},
		Log:    broker.LogConfig{FsyncMode: broker.NoSync},
	})
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(f.dir))
	}
	f.tlsConfig = &tls.Config{RootCAs: x509.NewCertPool(), CurvePreferences: []tls.CurveID{tls.X25519}}
	f.tlsConfig.RootCAs.AppendCertsFromPEM(f.broker.CertificatePEM())
	if err := f.populate(); err != nil {
		return nil, errors.Join(err, f.close())
	}
	return f, nil
}

func (f *fixture) close() error {
	if f.probe != nil {
		f.probe.Close()
	}
	return errors.Join(f.broker.Close(), os.RemoveAll(f.dir))
}

func (f *fixture) populate() error {
	if err := f.createObjects(dataTenant); err != nil {
		return err
	}
	changes := []rbac.Change{
		f.newKey(administrator, "admin"),
		f.newKey(unprivileged, "guest"),
		{RoleBinding: &rbac.RoleBinding{User: "key:admin", Role: "role:admin"}},
		{Rule: &rbac.Rule{Subject: "key:admin", Object: "cluster:*", Action: "node.view"}},
		{Rule: &rbac.Rule{Subject: "key:guest", Object: "stream:default/default/other", Action: "stream.publish"}},
	}
	for _, change := range changes {
		_, err := unstable.Catalog(f.broker).Access.Change(context.Background(), root, dataTenant, change)
		if err != nil {
			return err
		}
	}
	var err error
	f.probe, err = f.dialFLX(administrator, false)
	if err != nil {
		return err
	}
	// Reads find a batch of many empty records, and then a batch of small records.
	return errors.Join(
		f.publish(streamName, nil, 20_000), f.publish(streamName, make([]byte, 100), 10_000),
		f.createObjects(scratchTenant))
}

func (f *fixture) newKey(c caller, name string) rbac.Change {
	f.tokens[c] = rbac.FormatKey(dataTenant, name, [32]byte{byte(c)})
	hash := sha256.Sum256([]byte(f.tokens[c]))
	return rbac.Change{Key: &rbac.APIKey{Name: name, Hash: hash[:]}}
}

// createObjects creates a tenant with the objects that valid requests name.
func (f *fixture) createObjects(tenant string) error {
	for _, config := range []broker.StreamConfig{
		{Name: streamName, Durable: true},
		{Name: writeStreamName, Durable: true},
		{Name: memoryStreamName, InMemory: true},
		{Name: tableName, Durable: true, Compaction: broker.Compaction{Policy: "compact"}},
		{Name: cacheName, Durable: true, Kind: broker.KindCache},
	} {
		config.Tenant, config.Namespace, config.Shards = tenant, namespace, streamShards
		if err := f.broker.CreateStream(context.Background(), config); err != nil {
			return err
		}
	}
	groups := fmt.Sprintf("/v1/tenants/%s/namespaces/%s/streams/%s/groups", tenant, namespace, streamName)
	_, err := f.admin("POST", groups, `{"group":"`+groupName+`"}`)
	return err
}

// resetScratchTenant undoes the effects of earlier REST requests.
func (f *fixture) resetScratchTenant() error {
	_, _ = f.admin("DELETE", "/v1/tenants/"+scratchTenant, "") // a request may have deleted it already
	return f.createObjects(scratchTenant)
}

// deleteNewStream deletes the stream that stream_create has created, so that it can be created again.
func (f *fixture) deleteNewStream() error {
	err := unstable.Catalog(f.broker).Streams.Delete(context.Background(), dataTenant, namespace, newName)
	if errors.Is(err, catalog.ErrNotFound) {
		return nil // the request was rejected, or has chosen another name
	}
	return err
}

// admin sends a request with all permissions, and returns the body of a successful response.
func (f *fixture) admin(method, path, body string) ([]byte, error) {
	transport := &http.Transport{
		DisableKeepAlives: true,
		DialContext:       func(context.Context, string, string) (net.Conn, error) { return f.dialREST(administrator) },
	}
	request, err := http.NewRequest(method, "http://localhost"+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s", method, path, content)
	}
	return content, err
}

// publish stores a batch of equal records in shard 0 of a stream, and waits for the ack.
func (f *fixture) publish(stream string, payload []byte, count int) error {
	f.probe.SetDeadline(time.Now().Add(exchangeTimeout))
	_, err := f.probe.Write(wire.AppendPublish(nil, &wire.Publish{
		Flags: wire.FlagPublishAcked, AckMode: wire.AckPerBatch,
		Tenant: []byte(dataTenant), Namespace: []byte(namespace), Stream: []byte(stream),
		Count: uint32(count), Records: bytes.Repeat(record.Append(nil, payload), count),
	}))
	if err != nil {
		return err
	}
	header, body, err := f.readFrame(f.probe)
	if err == nil && !header.Flags.Has(wire.FlagAckOffset) {
		err = fmt.Errorf("publish to %s: %q", stream, body)
	}
	return err
}

// checkServing returns an error unless the broker still accepts a publish.
func (f *fixture) checkServing() error { return f.publish(memoryStreamName, nil, 1) }

func (f *fixture) readFrame(conn net.Conn) (wire.Header, []byte, error) {
	if _, err := io.ReadFull(conn, f.buffer[:wire.HeaderBytes]); err != nil {
		return wire.Header{}, nil, err
	}
	header, err := wire.ParseHeader(f.buffer[:wire.HeaderBytes])
	if err != nil {
		return header, nil, err
	}
	_, err = io.ReadFull(conn, f.buffer[:header.Length])
	return header, f.buffer[:header.Length], err
}

// dialFLX connects over TCP and authenticates, unless the caller is anonymous. The client offers
// everything that changes how requests are served, or only the features of the published clients.
func (f *fixture) dialFLX(c caller, isPublishedClient bool) (*tls.Conn, error) {
	conn, err := tls.Dial("tcp", f.broker.Addr().String(), f.tlsConfig)
	if err != nil {
		return nil, err
	}
	conn.SetDeadline(time.Now().Add(exchangeTimeout))
	if c == anonymous {
		return conn, nil
	}
	auth := &wire.Auth{
		TenantID: dataTenant, Token: f.tokens[c], ClientFlags: wire.KnownFlags, HasClientFlags: true,
		ClientFeatures: math.MaxUint64 &^ (wire.FeatureHeartbeat | wire.FeatureInlineEvents), HasClientFeatures: true,
	}
	if isPublishedClient {
		auth.ClientFlags = wire.DefaultClientFlags
		auth.ClientFeatures = wire.FeatureExplicitShard<<1 - 1
	}
	var response []byte
	_, err = conn.Write(wire.AppendMessage(nil, auth))
	if err == nil {
		_, response, err = f.readFrame(conn)
	}
	if err == nil && !bytes.Contains(response, []byte(wire.TypeAuthOK)) {
		err = fmt.Errorf("authenticate: %s", response)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// dialREST connects to the admin socket for the administrator, and otherwise to the admin port.
func (f *fixture) dialREST(c caller) (net.Conn, error) {
	network, address := "tcp", f.broker.AdminAddr().String()
	if c == administrator {
		network, address = "unix", filepath.Join(f.dir, "admin.sock")
	}
	conn, err := net.Dial(network, address)
	if err == nil {
		conn.SetDeadline(time.Now().Add(exchangeTimeout))
	}
	return conn, err
}

// A measurement is the result of one exchange with the broker.
type measurement struct {
	requestBytes, responseBytes int
	allocatedBytes              int
	responseStart               string // the first bytes of the response
}

// allocatedBytes returns the total allocation of the process. The runtime counts small objects a span
// at a time, so the difference between two results can be off by some 100 KiB.
func allocatedBytes() int {
	sample := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(sample)
	return int(sample[0].Value.Uint64())
}

// exchange sends a request and reads until the connection is closed. It calls end, if that is not nil,
// after the request, or with waitUntilIdle once the broker has responded and stopped sending.
func (f *fixture) exchange(conn net.Conn, request []byte, end func() error, waitUntilIdle bool) (measurement, error) {
	m := measurement{requestBytes: len(request)}
	before := allocatedBytes()
	written := make(chan struct{})
	go func() {
		defer close(written)
		// The broker may close the connection before it has read an oversized request.
		_, _ = conn.Write(request)
		if end != nil && !waitUntilIdle {
			_ = end()
		}
	}()
	var err error
	for err == nil {
		var n int
		n, err = conn.Read(f.buffer)
		m.responseBytes += n
		m.responseStart += string(f.buffer[:min(n, 400-len(m.responseStart))])
		if waitUntilIdle && errors.Is(err, os.ErrDeadlineExceeded) && m.responseBytes > 0 {
			<-written
			waitUntilIdle = false
			conn.SetReadDeadline(time.Now().Add(exchangeTimeout))
			err = end()
		} else if waitUntilIdle {
			conn.SetReadDeadline(time.Now().Add(feedIdleTime))
		}
	}
	conn.Close()
	<-written
	m.allocatedBytes = allocatedBytes() - before
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return m, fmt.Errorf("the broker did not end the exchange within %v", exchangeTimeout)
	}
	return m, nil
}

func (f *fixture) sendFLX(c caller, isPublishedClient bool, r flxRequest) (measurement, error) {
	conn, err := f.dialFLX(c, isPublishedClient)
	if err != nil {
		return measurement{}, err
	}
	end := conn.CloseWrite
	if r.ending == abortWhenIdle {
		end = conn.Close
	}
	return f.exchange(conn, r.frames, end, r.ending != finishAtOnce)
}

func (f *fixture) sendREST(c caller, r restRequest) (measurement, error) {
	conn, err := f.dialREST(c)
	if err != nil {
		return measurement{}, err
	}
	request := fmt.Appendf(nil, "%s %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"+
		"Authorization: Bearer %s\r\nContent-Length: %d\r\n%s\r\n%s",
		r.method, r.url, f.tokens[c], len(r.body), r.headers, r.body)
	return f.exchange(conn, request, nil, false)
}
