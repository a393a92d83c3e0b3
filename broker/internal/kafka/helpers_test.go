package kafka_test

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/brokertest"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/client"
	"felix/core/await"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

// testTimeout limits every wait of a test. It is generous, because it only ends tests that hang.
const testTimeout = time.Minute

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(memnet.Context(t), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// waitFor polls a condition until it holds, and ends the test at the timeout.
var waitFor = await.Poller{Interval: 5 * time.Millisecond, Timeout: testTimeout}.Until

// A testBroker is a broker with a Kafka listener. By default it has no TLS and no authentication.
type testBroker struct {
	*felixbroker.Broker
	t       testing.TB
	network sockets.Network
	config  felixbroker.Config
	log     logBuffer
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// startBroker starts a broker with two cores, which is closed when the test ends.
func startBroker(t testing.TB, configure ...func(*felixbroker.Config)) *testBroker {
	t.Helper()
	b := &testBroker{t: t, network: memnet.For(t)}
	b.config = felixbroker.Config{
		DataDir: t.TempDir(),
		Cores:   2,
		Kafka:   felixbroker.KafkaConfig{Listen: sockets.RandomLoopbackHost() + ":0", Plaintext: true},
		Logger:  slog.New(slog.NewTextHandler(&b.log, nil)),
	}
	b.config.Log.SegmentBytes = 1 << 20
	for _, change := range configure {
		change(&b.config)
	}
	b.start()
	b.config.Cluster.Join = ""
	b.config.Kafka.Listen = b.addr()
	t.Cleanup(func() {
		b.Close()
		if t.Failed() {
			t.Logf("log of the broker at %s:\n%s", b.addr(), &b.log)
		}
	})
	return b
}

// start starts a broker that is new or closed. A closed broker gets its data and its Kafka port again.
func (b *testBroker) start() {
	b.t.Helper()
	started, err := brokertest.Start(testContext(b.t), b.config)
	must(b.t, err)
	b.Broker = started
}

func (b *testBroker) restart() {
	b.t.Helper()
	must(b.t, b.Close())
	b.start()
}

// startCluster starts three brokers with one core each, and waits until their cluster is stable. The broker at
// index i has the ID i+1.
func startCluster(t testing.TB, configure ...func(*felixbroker.Config)) (brokers []*testBroker) {
	t.Helper()
	for i := range 3 {
		brokers = append(brokers, startBroker(t, func(c *felixbroker.Config) {
			c.Cores = 1
			c.Cluster.Name = fmt.Sprint("node", i+1)
			if i > 0 {
				token, err := brokers[0].Invite()
				must(t, err)
				c.Cluster.Join = filepath.Join(t.TempDir(), "token")
				must(t, os.WriteFile(c.Cluster.Join, []byte(token), 0o600))
			}
			for _, change := range configure {
				change(c)
			}
		}))
	}
	waitFor(t, "a stable cluster", func() bool {
		for _, b := range brokers {
			if r := b.ClusterReport(); r == nil || !r.Stable || len(r.Nodes) != len(brokers) {
				return false
			}
		}
		return true
	})
	return brokers
}

func (b *testBroker) addr() string { return b.KafkaAddr().String() }

// createTopic creates a durable stream in the default namespace.
func (b *testBroker) createTopic(name string, partitions uint32) {
	b.t.Helper()
	must(b.t, b.CreateStream(testContext(b.t), felixbroker.StreamConfig{Name: name, Shards: partitions, Durable: true}))
}

// changeAccess applies changes to the keys and rules of the default tenant.
func (b *testBroker) changeAccess(changes ...rbac.Change) {
	b.t.Helper()
	root := rbac.Identity{Root: true, Principal: "root"}
	for _, change := range changes {
		_, err := unstable.Catalog(b).Access.Change(testContext(b.t), root, felixbroker.DefaultName, change)
		must(b.t, err)
	}
}

// createKey creates an API key, which enables authentication, and returns its text. Each permission has the
// form "stream.publish stream:default/default/orders".
func (b *testBroker) createKey(name string, permissions ...string) string {
	b.t.Helper()
	text := rbac.FormatKey(felixbroker.DefaultName, name, sha256.Sum256([]byte(name)))
	hash := sha256.Sum256([]byte(text))
	b.changeAccess(rbac.Change{Key: &rbac.APIKey{Name: name, Hash: hash[:]}})
	for _, permission := range permissions {
		action, object, _ := strings.Cut(permission, " ")
		b.changeAccess(rbac.Change{Rule: &rbac.Rule{Subject: "key:" + name, Action: action, Object: object}})
	}
	return text
}

// tlsConfig returns a client configuration that trusts the broker, or nil if its listener has no TLS.
func (b *testBroker) tlsConfig() *tls.Config {
	if b.config.Kafka.Plaintext {
		return nil
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(b.CertificatePEM())
	return &tls.Config{RootCAs: roots, ServerName: "localhost"}
}

// dial connects to a Kafka listener on the network of the test, with TLS if the listener of b uses it.
func (b *testBroker) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := b.network.DialContext(ctx, network, addr)
	if err != nil || b.config.Kafka.Plaintext {
		return conn, err
	}
	return tls.Client(conn, b.tlsConfig()), nil
}

// httpTransport returns a transport that reaches admin listeners on the network of the test.
func (b *testBroker) httpTransport() *http.Transport {
	return &http.Transport{DialContext: b.network.DialContext, DisableKeepAlives: true}
}

// newClient returns a franz-go client that retries quickly. It is closed when the test ends.
func (b *testBroker) newClient(options ...kgo.Opt) *kgo.Client {
	b.t.Helper()
	defaults := []kgo.Opt{
		kgo.SeedBrokers(b.addr()),
		kgo.MetadataMinAge(10 * time.Millisecond),
		kgo.RetryBackoffFn(func(int) time.Duration { return 20 * time.Millisecond }),
		kgo.Dialer(b.dial),
	}
	c, err := kgo.NewClient(append(defaults, options...)...)
	must(b.t, err)
	b.t.Cleanup(c.Close)
	return c
}

// dialNative returns an FLX1 client. It is closed when the test ends.
func (b *testBroker) dialNative(options ...client.Option) *client.Client {
	b.t.Helper()
	c, err := client.Dial(testContext(b.t), b.Addr().String(), append(options, client.WithCAFile(b.CAFile()))...)
	must(b.t, err)
	b.t.Cleanup(func() { c.Close() })
	return c
}

// A rawConn sends requests exactly as the test has built them. The test sets each request's Version.
type rawConn struct {
	net.Conn
	t              testing.TB
	sent, received int32
}

func (b *testBroker) dialRaw() *rawConn {
	b.t.Helper()
	conn, err := b.dial(testContext(b.t), "tcp", b.addr())
	must(b.t, err)
	b.t.Cleanup(func() { conn.Close() })
	must(b.t, conn.SetDeadline(time.Now().Add(testTimeout)))
	return &rawConn{Conn: conn, t: b.t}
}

// dialRawWithKey is like dialRaw, and authenticates with SASL PLAIN for the default namespace.
func (b *testBroker) dialRawWithKey(key string) *rawConn {
	b.t.Helper()
	c := b.dialRaw()
	if response := c.authenticate("PLAIN", "\x00default/default\x00"+key); response.ErrorCode != 0 {
		b.t.Fatalf("authentication failed: %s", *response.ErrorMessage)
	}
	return c
}

func (c *rawConn) authenticate(mechanism, message string) *kmsg.SASLAuthenticateResponse {
	c.t.Helper()
	c.do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: mechanism})
	return c.do(&kmsg.SASLAuthenticateRequest{Version: 2, SASLAuthBytes: []byte(message)}).(*kmsg.SASLAuthenticateResponse)
}

// send writes a request without waiting for its response.
func (c *rawConn) send(request kmsg.Request) {
	c.t.Helper()
	c.sent++
	_, err := c.Write(kmsg.NewRequestFormatter(kmsg.FormatterClientID("test")).AppendRequest(nil, request, c.sent))
	must(c.t, err)
}

// receive reads the next response, which must belong to request.
func (c *rawConn) receive(request kmsg.Request) kmsg.Response {
	c.t.Helper()
	frame, err := c.readFrame()
	must(c.t, err)
	correlationID := int32(binary.BigEndian.Uint32(frame))
	if correlationID <= c.received || correlationID > c.sent {
		c.t.Fatalf("got the response to request %d after that to request %d", correlationID, c.received)
	}
	c.received = correlationID
	body := frame[4:]
	if request.IsFlexible() && request.Key() != int16(kmsg.ApiVersions) {
		body = body[1:]
	}
	response := request.ResponseKind()
	must(c.t, response.ReadFrom(body))
	return response
}

func (c *rawConn) readFrame() ([]byte, error) {
	var size [4]byte
	if _, err := io.ReadFull(c, size[:]); err != nil {
		return nil, err
	}
	frame := make([]byte, binary.BigEndian.Uint32(size[:]))
	_, err := io.ReadFull(c, frame)
	return frame, err
}

// do sends a request and returns its response.
func (c *rawConn) do(request kmsg.Request) kmsg.Response {
	c.t.Helper()
	c.send(request)
	return c.receive(request)
}

// awaitClose fails the test unless the broker closes the connection without a further response.
func (c *rawConn) awaitClose() {
	c.t.Helper()
	if _, err := c.readFrame(); err == nil || os.IsTimeout(err) {
		c.t.Fatalf("the connection is still open (error %v)", err)
	}
}
