package kafka_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	felixbroker "felix/broker"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

const publishToOrders = "stream.publish stream:default/default/orders"

// newClientCertificate returns a self-signed certificate for a DNS name, and the path of its PEM file.
func newClientCertificate(t *testing.T, name string) (tls.Certificate, string) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	must(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{name}, IsCA: true, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	must(t, err)
	file := filepath.Join(t.TempDir(), "ca.pem")
	must(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, file
}

func TestAuthenticationOverTLS(t *testing.T) {
	t.Parallel()
	certificate, caFile := newClientCertificate(t, "shop.example")
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Plaintext, c.TLSClientCA = false, caFile })
	b.createTopic("orders", 1)
	key := b.createKey("shop", publishToOrders)
	b.changeAccess(rbac.Change{
		Rule: &rbac.Rule{Subject: "cert:shop.example", Action: "stream.publish", Object: "stream:default/default/orders"},
	})
	withCertificate := b.tlsConfig()
	withCertificate.Certificates = []tls.Certificate{certificate}
	otherNamespace := oauth.Auth{Token: key, Extensions: map[string]string{"namespace": "other"}}

	for _, test := range []struct {
		name       string
		option     kgo.Opt
		wantTopics int
		wantErr    error
	}{
		{"PLAIN", kgo.SASL(plain.Auth{User: "default/default", Pass: key}.AsMechanism()), 1, nil},
		{"OAUTHBEARER", kgo.SASL(oauth.Auth{Token: key}.AsMechanism()), 1, nil},
		{"OAUTHBEARER in another namespace", kgo.SASL(otherNamespace.AsMechanism()), 0, nil},
		{"certificate", kgo.Dialer((&tls.Dialer{Config: withCertificate}).DialContext), 1, nil},
		{"wrong key", kgo.SASL(plain.Auth{User: "default/default", Pass: key + "x"}.AsMechanism()), 0,
			kerr.SaslAuthenticationFailed},
		{"wrong tenant", kgo.SASL(plain.Auth{User: "acme/default", Pass: key}.AsMechanism()), 0,
			kerr.SaslAuthenticationFailed},
	} {
		ctx, cancel := context.WithCancel(testContext(t))
		response, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, b.newClient(test.option, kgo.RequestRetries(0)))
		cancel()
		if !errors.Is(err, test.wantErr) || err == nil && len(response.Topics) != test.wantTopics {
			t.Errorf("%s: got %+v and error %v", test.name, response, err)
		}
	}

	anonymous := b.dialRaw()
	anonymous.send(metadataRequest(false))
	anonymous.awaitClose()
	if !strings.Contains(b.log.String(), "does not use SASL") {
		t.Error("the log does not explain why the connection was closed")
	}
}

func TestSASLErrors(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	key := b.createKey("shop", publishToOrders)

	c := b.dialRaw()
	handshake := c.do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "GSSAPI"}).(*kmsg.SASLHandshakeResponse)
	if handshake.ErrorCode != kerr.UnsupportedSaslMechanism.Code || len(handshake.SupportedMechanisms) != 4 {
		t.Errorf("GSSAPI: %+v", handshake)
	}
	c.awaitClose()

	c = b.dialRaw()
	response := c.authenticate("PLAIN", "\x00shop\x00"+key)
	if text := *response.ErrorMessage; !strings.Contains(text, "tenant/namespace") {
		t.Errorf("a user name without a namespace: %s", text)
	}
	c.awaitClose()

	c = b.dialRaw()
	c.do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "PLAIN"})
	c.send(metadataRequest(false))
	c.awaitClose()
}

func TestKeyInTheUserNameIsNotLogged(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	key := b.createKey("shop", publishToOrders)
	secret := key[len(key)-20:]
	for _, user := range []string{key, "default/" + key} {
		for _, c := range []*rawConn{b.dialRaw(), b.dialRawWithKey(key)} {
			response := c.authenticate("PLAIN", "\x00"+user+"\x00"+key)
			if response.ErrorCode == 0 || strings.Contains(*response.ErrorMessage+b.log.String(), secret) {
				t.Errorf("the login has succeeded, or its error reveals the key: %+v", response)
			}
		}
	}
}

func TestSASLWithoutRequestHeaders(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	message := "\x00default/default\x00" + b.createKey("shop", publishToOrders)
	c := b.dialRaw()
	c.do(&kmsg.SASLHandshakeRequest{Version: 0, Mechanism: "PLAIN"})
	_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(message))), message...))
	must(t, err)
	_, err = c.readFrame()
	must(t, err)
	if response := c.metadata(false); len(response.Brokers) != 1 {
		t.Errorf("brokers = %+v", response.Brokers)
	}
}

func TestReauthenticationKeepsThePrincipal(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	key, otherKey := b.createKey("shop", publishToOrders), b.createKey("other", publishToOrders)
	c := b.dialRawWithKey(key)
	if response := c.authenticate("PLAIN", "\x00default/default\x00"+key); response.ErrorCode != 0 {
		t.Fatalf("the same key was rejected: %s", *response.ErrorMessage)
	}
	c.metadata(false)
	if response := c.authenticate("PLAIN", "\x00default/default\x00"+otherKey); response.ErrorCode == 0 {
		t.Error("the connection changed its principal")
	}
	c.awaitClose()
}

func TestSessionLifetimeIsReported(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testSessionLifetimeIsReported)
}

func testSessionLifetimeIsReported(t *testing.T) {
	expiry := time.Now().Add(time.Hour)
	certificate, caFile := newClientCertificate(t, "shop.example")
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Plaintext, c.TLSClientCA = false, caFile })
	b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "cert:shop.example", Role: "role:admin"}})
	config := b.tlsConfig()
	config.Certificates = []tls.Certificate{certificate}
	c := b.dialRaw()
	c.Conn = tls.Client(c.Conn.(*tls.Conn).NetConn(), config)
	response := c.authenticate("PLAIN", "\x00default/default\x00")
	lifetime := time.Duration(response.SessionLifetimeMillis) * time.Millisecond
	if response.ErrorCode != 0 || lifetime != time.Until(expiry) {
		t.Errorf("code %d and lifetime %v for a certificate that expires in an hour", response.ErrorCode, lifetime)
	}
}

func TestSessionLifetimeFitsInATimerOfNodeJS(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		key := rbac.FormatKey(felixbroker.DefaultName, "shop", [32]byte{1})
		hash, expiry := sha256.Sum256([]byte(key)), time.Now().Add(90*24*time.Hour)
		b.changeAccess(rbac.Change{Key: &rbac.APIKey{Name: "shop", Hash: hash[:], ExpiresUnix: expiry.Unix()}},
			rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:shop", Role: "role:admin"}})
		response := b.dialRaw().authenticate("PLAIN", "\x00default/default\x00"+key)
		if response.ErrorCode != 0 || response.SessionLifetimeMillis != 1<<31-1 {
			t.Errorf("got %+v for a key that expires in 90 days", response)
		}
	})
}

func TestRevocationClosesIdleConnections(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRevocationClosesIdleConnections)
}

func testRevocationClosesIdleConnections(t *testing.T) {
	b := startBroker(t)
	b.createKey("other", publishToOrders)
	c := b.dialRawWithKey(b.createKey("shop", publishToOrders))
	b.changeAccess(rbac.Change{Key: &rbac.APIKey{Name: "shop"}, Remove: true})
	c.awaitClose()
}

func TestIdleClientWithoutSASLOutlivesTheAuthTimeout(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testIdleClientWithoutSASLOutlivesTheAuthTimeout)
}

func testIdleClientWithoutSASLOutlivesTheAuthTimeout(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.Limits.AuthTimeout = 2 * time.Second })
	idle := b.dialRaw()
	idle.do(&kmsg.ApiVersionsRequest{})
	start := time.Now()
	b.dialRaw().awaitClose() // a later connection that sends nothing reaches the timeout
	memnet.CheckElapsed(t, "the silent connection was closed", start, 2*time.Second)
	idle.metadata(false)
}

func TestConnectionClosesWhenItsKeyExpires(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConnectionClosesWhenItsKeyExpires)
}

func testConnectionClosesWhenItsKeyExpires(t *testing.T) {
	b := startBroker(t)
	key := rbac.FormatKey(felixbroker.DefaultName, "shop", [32]byte{1})
	hash := sha256.Sum256([]byte(key))
	expiry := time.Now().Add(20 * time.Second).Truncate(time.Second)
	b.changeAccess(
		rbac.Change{Key: &rbac.APIKey{Name: "shop", Hash: hash[:], ExpiresUnix: expiry.Unix()}},
		rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:shop", Role: "role:publisher"}})
	b.dialRawWithKey(key).awaitClose()
	if late := time.Since(expiry); late < 0 || late > 5*time.Second {
		t.Errorf("the connection closed %v after its key expired", late)
	}
}
