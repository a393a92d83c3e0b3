package kafka_test

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/subtle"
	"crypto/tls"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	felixbroker "felix/broker"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

const testSalt = "1x8kq0f3m9z7c5v2b6n4l1j0h"

func upsertion(name, password string, mechanism int8) kmsg.AlterUserSCRAMCredentialsRequestUpsertion {
	newHash := []func() hash.Hash{1: sha256.New, 2: sha512.New}[mechanism]
	salt := fmt.Append([]byte(testSalt), mechanism)
	salted, err := pbkdf2.Key(newHash, password, salt, 4096, newHash().Size())
	if err != nil {
		panic(err)
	}
	return kmsg.AlterUserSCRAMCredentialsRequestUpsertion{
		Name: name, Mechanism: mechanism, Iterations: 4096, Salt: salt, SaltedPassword: salted,
	}
}

func (c *rawConn) upsert(upsertions ...kmsg.AlterUserSCRAMCredentialsRequestUpsertion) int16 {
	response := c.do(&kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: upsertions})
	return response.(*kmsg.AlterUserSCRAMCredentialsResponse).Results[0].ErrorCode
}

func (c *rawConn) setPassword(name, password string, mechanism int8) {
	c.t.Helper()
	must(c.t, kerr.ErrorForCode(c.upsert(upsertion(name, password, mechanism))))
}

func (c *rawConn) deleteCredential(name string, mechanism int8) int16 {
	deletions := []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: name, Mechanism: mechanism}}
	response := c.do(&kmsg.AlterUserSCRAMCredentialsRequest{Deletions: deletions})
	return response.(*kmsg.AlterUserSCRAMCredentialsResponse).Results[0].ErrorCode
}

// logIn runs an exchange with one of franz-go's mechanisms, and returns the broker's error message or "".
func (c *rawConn) logIn(mechanism sasl.Mechanism, handshakeVersion int16) string {
	c.t.Helper()
	c.do(&kmsg.SASLHandshakeRequest{Version: handshakeVersion, Mechanism: mechanism.Name()})
	session, message, err := mechanism.Authenticate(c.t.Context(), "")
	for isDone := false; !isDone; {
		must(c.t, err)
		var challenge []byte
		if handshakeVersion == 0 {
			c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(message))), message...))
			challenge, err = c.readFrame()
			must(c.t, err)
		} else {
			response := c.do(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: message}).(*kmsg.SASLAuthenticateResponse)
			if response.ErrorCode != 0 {
				return *response.ErrorMessage
			}
			challenge = response.SASLAuthBytes
		}
		isDone, message, err = session.Challenge(challenge)
	}
	must(c.t, err)
	return ""
}

func scram256(user, password string) sasl.Mechanism {
	return scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
}

func TestUsersLogInWithTheirPasswords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testUsersLogInWithTheirPasswords)
}

func testUsersLogInWithTheirPasswords(t *testing.T) {
	b := startBroker(t)
	b.createTopic("orders", 1)
	admin := b.createAdministrator()
	wantCode(t, "both mechanisms", admin.upsert(upsertion("alice", "secret ", 1), upsertion("alice", "secret ", 2)), nil)
	admin.setPassword("bob", "other", 1)
	for _, user := range []string{"user:alice", "user:bob"} {
		b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: user, Role: "role:publisher"}})
	}
	const wrong = "unauthenticated: the user name or the password is wrong"
	for _, test := range []struct {
		user, password, wantErr string
		wantTopics              int
	}{
		{"alice", "secret ", "", 1},
		{"default/other/alice", "secret ", "", 0},
		{"alice", "secret", wrong, 0},
		{"alice", "other", wrong, 0},
		{"unknown", "secret ", wrong, 0},
		{"acme/default/alice", "secret ", wrong, 0},
	} {
		credentials := scram.Auth{User: test.user, Pass: test.password}
		for _, mechanism := range []sasl.Mechanism{credentials.AsSha256Mechanism(), credentials.AsSha512Mechanism(),
			plain.Auth{User: test.user, Pass: test.password}.AsMechanism()} {
			c := b.dialRaw()
			if got := c.logIn(mechanism, 1); got != test.wantErr {
				t.Errorf("%s of %+v: %q", mechanism.Name(), test, got)
			} else if got != "" {
				c.awaitClose()
			} else if topics := c.metadata(false).Topics; len(topics) != test.wantTopics {
				t.Errorf("%s of %+v: the topics are %+v", mechanism.Name(), test, topics)
			}
		}
	}

	// An unknown user has a constant salt of its own, in the form of the real salts.
	challenge := func(user string) string {
		response := b.dialRaw().authenticate("SCRAM-SHA-256", "n,,n="+user+",r=x")
		_, text, _ := strings.Cut(string(response.SASLAuthBytes), ",")
		return text
	}
	decoy := challenge("unknown")
	salt, _ := base64.StdEncoding.DecodeString(strings.TrimSuffix(decoy[len("s="):], ",i=4096"))
	number, isNumber := new(big.Int).SetString(string(salt), 36)
	if decoy != challenge("unknown") || decoy == challenge("unknown2") || !isNumber || number.BitLen() > 130 {
		t.Errorf("the challenge of an unknown user is %q, and that of a user %q", decoy, challenge("alice"))
	}
	for _, message := range []string{"", "n,a=bob,n=alice,r=x", "n,,n=alice,r=" + strings.Repeat("x", 3000)} {
		wantCode(t, "first message", b.dialRaw().authenticate("SCRAM-SHA-256", message).ErrorCode,
			kerr.SaslAuthenticationFailed)
	}
	wantCode(t, "old librdkafka", b.dialRaw().logInWithRepeatedNonce("alice", "secret "), nil)
	wantCode(t, "old librdkafka", b.dialRaw().logInWithRepeatedNonce("alice", "wrong"), kerr.SaslAuthenticationFailed)

	c := b.dialRaw()
	if failure := c.logIn(scram256("bob", "other"), 0) + c.logIn(scram256("bob", "other"), 1); failure != "" {
		t.Fatalf("authenticate without headers, and then again: %s", failure)
	}
	admin.setPassword("bob", "other", 2) // revokes nothing
	c.metadata(false)
	if c.logIn(scram256("alice", "secret "), 1) == "" {
		t.Error("the connection changed its principal")
	}

	c = b.dialRaw()
	c.logIn(scram256("bob", "other"), 1)
	admin.setPassword("bob", "new", 1)
	c.awaitClose()
	c = b.dialRaw()
	if b.dialRaw().logIn(scram256("bob", "other"), 1) != wrong || c.logIn(scram256("bob", "new"), 1) != "" {
		t.Error("the password has not changed")
	}
	if b.dialRaw().logIn(scram.Auth{User: "bob", Pass: "other"}.AsSha512Mechanism(), 1) != wrong ||
		b.dialRaw().logIn(plain.Auth{User: "bob", Pass: "other"}.AsMechanism(), 1) != wrong {
		t.Error("the old password is still valid with another mechanism")
	}
	admin.setPassword("bob", "new", 2)
	c = b.dialRaw()
	c.logIn(scram256("bob", "new"), 1)
	wantCode(t, "deletion", admin.deleteCredential("bob", 1), nil)
	c.awaitClose()
	wantCode(t, "repeated deletion", admin.deleteCredential("bob", 1), kerr.ResourceNotFound)
	wantCode(t, "deletion of the last credential", admin.deleteCredential("bob", 2), nil)

	b.restart()
	users := b.createAdministrator().do(&kmsg.DescribeUserSCRAMCredentialsRequest{})
	results := users.(*kmsg.DescribeUserSCRAMCredentialsResponse).Results
	if len(results) != 1 || results[0].User != "alice" || len(results[0].CredentialInfos) != 2 {
		t.Errorf("the users are %+v", results)
	}
}

// logInWithRepeatedNonce imitates SCRAM-SHA-256 of librdkafka before version 2.6.1.
func (c *rawConn) logInWithRepeatedNonce(user, password string) int16 {
	sign := func(key []byte, text string) []byte {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(text))
		return mac.Sum(nil)
	}
	first := "n=" + user + ",r=abc"
	challenge := string(c.authenticate("SCRAM-SHA-256", "n,,"+first).SASLAuthBytes)
	nonce, _, _ := strings.Cut(challenge[len("r="):], ",")
	final := "c=biws,r=abc" + nonce
	proof := sign(upsertion(user, password, 1).SaltedPassword, "Client Key")
	storedKey := sha256.Sum256(proof)
	subtle.XORBytes(proof, proof, sign(storedKey[:], first+","+challenge+","+final))
	message := fmt.Appendf(nil, "%s,p=%s", final, base64.StdEncoding.EncodeToString(proof))
	return c.do(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: message}).(*kmsg.SASLAuthenticateResponse).ErrorCode
}

func TestUserChangesAreAuthorizedAndValidated(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	alice := upsertion("alice", "secret", 1)
	wantCode(t, "without authentication", b.dialRaw().upsert(alice), kerr.SecurityDisabled)
	wantCode(t, "without the permission", b.dialRawWithKey(b.createKey("shop", publishToOrders)).upsert(alice),
		kerr.ClusterAuthorizationFailed)
	helpdesk := b.dialRawWithKey(b.createKey("helpdesk", "rbac.assignment.manage tenant:default"))
	wantCode(t, "a user without permissions", helpdesk.upsert(alice), nil)

	weak, short, misnamed := alice, alice, alice
	weak.Iterations, short.SaltedPassword, misnamed.Name = 4095, []byte("x"), "a/b"
	for _, invalid := range []kmsg.AlterUserSCRAMCredentialsRequestUpsertion{weak, short, misnamed} {
		wantCode(t, fmt.Sprint(invalid), helpdesk.upsert(invalid), kerr.UnacceptableCredential)
	}
	wantCode(t, "a repeated mechanism", helpdesk.upsert(alice, alice), kerr.DuplicateResource)

	b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:publisher"}})
	wantCode(t, "a user with more permissions", helpdesk.upsert(upsertion("alice", "mine", 2)),
		kerr.ClusterAuthorizationFailed)
	wantCode(t, "its deletion", helpdesk.deleteCredential("alice", 1), kerr.ClusterAuthorizationFailed)
}

func TestTLS12IsOptionalAndHasOnlyModernCiphers(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Plaintext = false })
	handshake := func(addr string, ciphers ...uint16) error {
		config := b.tlsConfig()
		config.MaxVersion, config.CipherSuites = tls.VersionTLS12, ciphers
		conn, err := (&tls.Dialer{Config: config}).DialContext(testContext(t), "tcp", addr)
		if err != nil {
			return err
		}
		defer conn.Close()
		(&rawConn{Conn: conn, t: t}).metadata(false)
		return nil
	}
	if handshake(b.addr()) == nil {
		t.Error("TLS 1.2 is accepted by default")
	}
	waitFor(t, "a hint", func() bool { return strings.Contains(b.log.String(), "set kafka_tls to allow_tls12") })
	b.config.Kafka.AllowTLS12 = true
	b.restart()
	must(t, handshake(b.addr()))
	if handshake(b.addr(), tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA, tls.TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA) == nil {
		t.Error("a CBC cipher is accepted")
	}
	if handshake(b.Addr().String()) == nil {
		t.Error("the native listener accepts TLS 1.2")
	}
}

func TestChangedPasswordAppliesToEveryBroker(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testChangedPasswordAppliesToEveryBroker)
}

func testChangedPasswordAppliesToEveryBroker(t *testing.T) {
	brokers := startCluster(t)
	admin := brokers[0].createAdministrator()
	admin.setPassword("alice", "old", 1)
	brokers[0].changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:publisher"}})
	memnet.Advance(time.Second)
	connected := brokers[1].dialRaw()
	wantText(t, "the first login", connected.logIn(scram256("alice", "old"), 1), "")

	// The third broker misses the change.
	must(t, brokers[2].Close())
	admin.setPassword("alice", "new", 1)
	connected.awaitClose()
	brokers[2].start()
	waitFor(t, "the new password", func() bool { return brokers[2].dialRaw().logIn(scram256("alice", "new"), 1) == "" })
	for _, b := range brokers {
		wantText(t, "the new password", b.dialRaw().logIn(scram256("alice", "new"), 1), "")
		wantText(t, "the old password", b.dialRaw().logIn(scram256("alice", "old"), 1),
			"unauthenticated: the user name or the password is wrong")
	}
}

func TestLoginsEndWithTheirClients(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLoginsEndWithTheirClients)
}

func testLoginsEndWithTheirClients(t *testing.T) {
	b := startBroker(t)
	b.createAdministrator().setPassword("alice", "right", 1)
	b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:publisher"}})
	for range 40 {
		c := b.dialRaw()
		c.do(&kmsg.SASLHandshakeRequest{Mechanism: "PLAIN"})
		c.Write([]byte("\x00\x00\x00\x0c\x00alice\x00wrong"))
		c.Close()
	}
	memnet.Advance(200 * time.Millisecond)
	start := time.Now()
	if failure := b.dialRaw().logIn(scram256("alice", "right"), 1); failure != "" || time.Since(start) > 0 {
		t.Errorf("the login took %v, with the error %q", time.Since(start), failure)
	}
}

func TestMechanismsCanBeSwitchedOff(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.SASLMechanisms = "oauthbearer, SCRAM-SHA-256" })
	credentials, err := auth.SaltPassword("right")
	must(t, err)
	b.changeAccess(rbac.Change{User: &rbac.User{Name: "alice", Credentials: credentials}},
		rbac.Change{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:publisher"}})
	handshake := b.dialRaw().do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "PLAIN"})
	wantCode(t, "PLAIN", handshake.(*kmsg.SASLHandshakeResponse).ErrorCode, kerr.UnsupportedSaslMechanism)
	bearer := "n,,\x01auth=Bearer " + rbac.FormatPassword("alice", "right") + "\x01\x01"
	wantCode(t, "a password as a token", b.dialRaw().authenticate("OAUTHBEARER", bearer).ErrorCode,
		kerr.SaslAuthenticationFailed)
	if failure := b.dialRaw().logIn(scram256("alice", "right"), 1); failure != "" {
		t.Error(failure)
	}

	other := map[string]rbac.SCRAMCredential{rbac.SCRAMSHA512: {}}
	b.changeAccess(rbac.Change{User: &rbac.User{Name: "alice", Credentials: other}, Remove: true})
	if b.dialRaw().logIn(scram256("alice", "right"), 1) == "" {
		t.Error("a removed password is still valid with the other mechanism")
	}
}

func TestQuotasOfUsers(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	admin := b.createAdministrator()
	type op = kmsg.AlterClientQuotasRequestEntryOp
	alter := func(c *rawConn, kind string, name *string, ops ...op) int16 {
		entity := []kmsg.AlterClientQuotasRequestEntryEntity{{Type: kind, Name: name}}
		request := &kmsg.AlterClientQuotasRequest{
			Entries: []kmsg.AlterClientQuotasRequestEntry{{Entity: entity, Ops: ops}},
		}
		return c.do(request).(*kmsg.AlterClientQuotasResponse).Entries[0].ErrorCode
	}
	produce, consume := op{Key: "producer_byte_rate", Value: 1000}, op{Key: "consumer_byte_rate", Value: 2000}
	wantCode(t, "a user", alter(admin, "user", new("bob"), produce, consume), nil)
	wantCode(t, "a removal", alter(admin, "user", new("bob"), op{Key: produce.Key, Remove: true}), nil)
	wantCode(t, "the default", alter(admin, "user", nil, produce), nil)
	wantCode(t, "a client ID", alter(admin, "client-id", new("app"), produce), kerr.InvalidRequest)
	wantCode(t, "another key", alter(admin, "user", nil, op{Key: "request_percentage", Value: 5}), kerr.InvalidRequest)
	wantCode(t, "a rate of 0", alter(admin, "user", nil, op{Key: produce.Key}), kerr.InvalidRequest)
	key := b.createKey("app")
	b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:app", Role: "role:developer"}})
	wantCode(t, "a developer", alter(b.dialRawWithKey(key), "user", nil, consume), kerr.ClusterAuthorizationFailed)

	defaultUser := quotaFilter{EntityType: "user", MatchType: kmsg.QuotasMatchTypeDefault}
	wantReport(t, "the default quota", admin.clientQuotas(true, defaultUser), "producer_byte_rate=1000")
	request := &kmsg.DescribeClientQuotasRequest{Components: []quotaFilter{{EntityType: "user", Match: new("bob")}}}
	entries := admin.do(request).(*kmsg.DescribeClientQuotasResponse).Entries
	if len(entries) != 1 || len(entries[0].Values) != 1 || entries[0].Values[0].Value != consume.Value {
		t.Errorf("the quotas of bob are %+v", entries)
	}
}
