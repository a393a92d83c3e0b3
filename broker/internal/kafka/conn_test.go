package kafka_test

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/client"
	"felix/netio/memnet"
)

// requestPrefix returns the start of a request that claims to have size bytes and has no client ID.
func requestPrefix(size uint32, key kmsg.Key, version uint16) []byte {
	prefix := binary.BigEndian.AppendUint32(nil, size)
	prefix = binary.BigEndian.AppendUint16(prefix, uint16(key))
	prefix = binary.BigEndian.AppendUint16(prefix, version)
	return append(prefix, 0, 0, 0, 1, 0xff, 0xff)
}

func TestInvalidRequestsCloseTheConnection(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testInvalidRequestsCloseTheConnection)
}

func testInvalidRequestsCloseTheConnection(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.Limits.FrameTimeout = 100 * time.Millisecond })
	for _, test := range []struct {
		request []byte
		wantLog string
	}{
		{requestPrefix(200<<20, kmsg.Produce, 7), "a request has 209715200 bytes"},
		{requestPrefix(2<<20, kmsg.Metadata, 1), "a Metadata request has"},
		{requestPrefix(1<<20, kmsg.SASLAuthenticate, 1), "a SASLAuthenticate request has"},
		{requestPrefix(10, kmsg.Metadata, 99), "version 99 of the API Metadata"},
		{requestPrefix(10, kmsg.LeaderAndISR, 0), "of the API LeaderAndISR"},
		{requestPrefix(3, kmsg.Metadata, 1), "only 3 bytes remain"},
		{append(requestPrefix(14, kmsg.Metadata, 1), 0, 0, 0, 9), "cannot decode version 1 of a Metadata request"},
		{requestPrefix(100, kmsg.Metadata, 1), "did not arrive in time"},
	} {
		c := b.dialRaw()
		_, err := c.Write(test.request)
		must(t, err)
		c.awaitClose()
		waitFor(t, "the log line "+test.wantLog, func() bool { return strings.Contains(b.log.String(), test.wantLog) })
	}

	if err := tls.Client(b.dialRaw(), &tls.Config{ServerName: "localhost"}).Handshake(); err == nil {
		t.Error("the plain-text port completed a TLS handshake")
	}
	waitFor(t, "a hint about TLS", func() bool { return strings.Contains(b.log.String(), "kafka_tls is false") })
}

func TestNewerAPIVersionsRequestLearnsTheSupportedVersions(t *testing.T) {
	t.Parallel()
	c := startBroker(t).dialRaw()
	c.send(&kmsg.ApiVersionsRequest{Version: 99})
	rejected := c.receive(&kmsg.ApiVersionsRequest{Version: 0}).(*kmsg.ApiVersionsResponse)
	if rejected.ErrorCode != kerr.UnsupportedVersion.Code || len(rejected.ApiKeys) != 1 {
		t.Fatalf("response = %+v", rejected)
	}
	request := &kmsg.ApiVersionsRequest{Version: rejected.ApiKeys[0].MaxVersion}
	if response := c.do(request).(*kmsg.ApiVersionsResponse); response.ErrorCode != 0 || len(response.ApiKeys) < 2 {
		t.Errorf("response = %+v", response)
	}
}

func TestKafkaAndNativeClientsShareTheConnectionLimit(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Limits.Connections = 1 })
	b.dialRaw().metadata(false)

	second := b.dialRaw()
	second.send(metadataRequest(false))
	second.awaitClose()
	native, err := client.Dial(testContext(t), b.Addr().String(), client.WithCAFile(b.CAFile()))
	if err == nil {
		native.Close()
	}
	if !errors.Is(err, client.ErrOverloaded) {
		t.Errorf("a native client got the error %v", err)
	}
}

func TestDrainClosesConnections(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testDrainClosesConnections)
}

func testDrainClosesConnections(t *testing.T) {
	b := startBroker(t)
	c := b.dialRaw()
	c.metadata(false)
	must(t, b.Drain(testContext(t)))
	c.awaitClose()
	b.dialRaw().awaitClose()
}

func TestPlaintextIsLimitedToLoopback(t *testing.T) {
	config := felixbroker.Config{Kafka: felixbroker.KafkaConfig{Listen: "0.0.0.0:9092", Plaintext: true}}
	if err := config.Validate(); err == nil || !strings.Contains(err.Error(), "kafka_tls is false") {
		t.Errorf("error = %v", err)
	}
	config.Kafka.Plaintext, config.Auth = false, felixbroker.AuthAny
	if err := config.Validate(); err == nil || !strings.Contains(err.Error(), "0.0.0.0:9092") {
		t.Errorf("a public Kafka port without authentication: error = %v", err)
	}
}

func TestConnectionAtALimitIsNotReportedAsFailedAuthentication(t *testing.T) {
	t.Parallel()
	const credentials = "\x00default/default\x00token"
	for name, logIn := range map[string]func(*rawConn){
		"without SASL": func(c *rawConn) { c.send(metadataRequest(false)) },
		"idle":         func(c *rawConn) { c.do(&kmsg.ApiVersionsRequest{}) },
		"SASL": func(c *rawConn) {
			c.do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "PLAIN"})
			c.send(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte(credentials)})
		},
		"SASL without headers": func(c *rawConn) {
			c.do(&kmsg.SASLHandshakeRequest{Mechanism: "PLAIN"})
			_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(credentials))), credentials...))
			must(c.t, err)
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			b := startBroker(t, func(c *felixbroker.Config) { c.Limits.Connections = 1 })
			b.dialRaw().metadata(false)
			second := b.dialRaw()
			logIn(second)
			second.awaitClose()
			log := b.log.String()
			blamesLogin := strings.Contains(log, "authentication failed") || strings.Contains(log, "use SASL")
			if blamesLogin || !strings.Contains(log, "connection rejected") {
				t.Error("the log does not report the limit as the only cause")
			}
			var metrics strings.Builder
			b.WriteMetrics(&metrics)
			if !strings.Contains(metrics.String(), "felix_kafka_auth_failures_total 0\n") {
				t.Error("the connection counts as a failed authentication")
			}
		})
	}
}
