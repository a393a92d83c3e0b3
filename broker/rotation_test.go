package broker

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/membership"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// call sends a request to the admin port of a broker.
func (f *testCluster) call(name, token, method, path string, body, out any) error {
	c := &api.Client{
		BaseURL: "http://" + f.brokers[name].AdminAddr().String(), Token: api.StaticToken(token),
		Transport: &http.Transport{DialContext: f.brokers[name].network.DialContext}, DisableKeepAlives: true,
	}
	return errorOf(c.Do(f.ctx, method, path, body, out))
}

func (f *testCluster) awaitRotation(what string, condition func(api.CAStatus) bool) {
	f.t.Helper()
	f.await(what, func() bool {
		for _, b := range f.brokers {
			status, err := b.membership.CAStatus()
			if f.must(err); !condition(status) {
				return false
			}
		}
		return true
	})
}

func TestCARotation(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	old := f.brokers["c"].membership.Identity()
	oldTrust := f.writeTempFile(string(f.brokers["a"].CertificatePEM()))
	unusedToken := f.invite()
	c := f.dial("a")
	f.publishRange(c, 0, 1)

	// The rotation waits for a broker that is down, and is not affected by a repeat or a restart.
	f.stop("c")
	var first, repeated api.CAStatus
	f.must(f.call("a", "", http.MethodPost, "/v1/cluster/rotate-ca", nil, &first))
	f.must(f.call("b", "", http.MethodPost, "/v1/cluster/rotate-ca", nil, &repeated))
	if first.Fingerprint != repeated.Fingerprint || first.Fingerprint == peer.Fingerprint(old.CACert) {
		t.Fatalf("the first request returned %+v, and the second %+v", first, repeated)
	}
	f.awaitRotation("only c is awaited", func(s api.CAStatus) bool {
		return s.Phase == "trust" && len(s.WaitingFor) == 1 &&
			strings.Contains(s.WaitingFor[0].Obstacle, "cluster nodes rm c")
	})
	f.stop("b")
	f.must(f.start("b"))
	f.must(f.start("c"))
	published := 1
	f.awaitRotation("the rotation ends", func(s api.CAStatus) bool {
		f.publishRange(c, published, published+1)
		published++
		return s.Phase == api.CAPhaseDone
	})
	f.wantError(f.join("x", unusedToken), "CA was rotated")

	// A client with the old file can connect, and the new file excludes all old keys.
	oldClient, err := client.Dial(f.ctx, f.brokers["b"].Addr().String(), client.WithCAFile(oldTrust))
	f.must(err)
	defer oldClient.Close()
	f.wantRecords(oldClient, published)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(f.brokers["a"].CertificatePEM())
	forged, err := f.brokers["a"].credentials.issueServerCertificate(peer.Authority{Cert: old.CACert, Key: old.CAKey},
		"")
	f.must(err)
	standalone, err := tls.X509KeyPair(old.PreClusterCertPEM, old.PreClusterCertPEM)
	f.must(err)
	for _, leaf := range []*x509.Certificate{forged.Leaf, standalone.Leaf} {
		if errorOf(leaf.Verify(x509.VerifyOptions{Roots: roots})) == nil {
			t.Errorf("the new cert.pem accepts a certificate from %s", leaf.Issuer)
		}
	}

	// A member restarts although its join token names the old CA. With the old CA it is rejected, even
	// though it has a member's node key.
	f.stop("c")
	f.must(f.start("c"))
	f.awaitStable()
	f.must(f.brokers["c"].dir.WriteClusterIdentity(old))
	f.stop("c")
	f.must(f.start("c"))
	f.awaitLog("missed a rotation of the CA")
}

func TestRemovedBrokerDoesNotReceiveTheNewCAKey(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b")
	b := f.brokers["b"]
	old, err := os.ReadFile(b.dir.MetaPath(datadir.ClusterIdentityFile))
	f.must(err)
	f.must(f.runCommand((*placement.View).RemoveNode, "b"))
	f.must(errorOf(f.brokers["a"].membership.RotateCA(f.ctx)))
	f.await("the rotation ends", func() bool {
		layout := f.brokers["a"].catalog.Layout()
		if layout.CARotation.SealedKeys[2] != nil || len(layout.FormerMembersWithCAKey()) > 0 {
			t.Fatal("the key was sent to b")
		}
		return !layout.CARotation.InProgress()
	})
	if now, _ := os.ReadFile(b.dir.MetaPath(datadir.ClusterIdentityFile)); !slices.Equal(now, old) {
		t.Error("the identity of b has changed")
	}
	f.stop("b")
	f.addNodes("c")
}

func TestInvitationsAreRecheckedListedAndRevoked(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b")
	a := f.brokers["a"]
	change := func(c rbac.Change) { f.must(errorOf(a.catalog.Access.Change(f.ctx, root, DefaultName, c))) }
	mayInvite := func(name string) *rbac.Rule {
		return &rbac.Rule{Subject: "key:" + name, Object: "cluster:*", Action: "cluster.manage"}
	}
	newOperator := func(name string) string {
		key := rbac.FormatKey(DefaultName, name, [32]byte{1})
		hash := sha256.Sum256([]byte(key))
		change(rbac.Change{Key: &rbac.APIKey{Name: name, Hash: hash[:]}})
		change(rbac.Change{Rule: mayInvite(name)})
		return key
	}
	const path = "/v1/cluster/invitations"
	operator := newOperator("operator")
	cases := []struct {
		creator, want string
		revoke        func(id string)
	}{
		{"deleted", "no longer valid", func(string) { change(rbac.Change{Key: &rbac.APIKey{Name: "deleted"}, Remove: true}) }},
		{"rotated", "key:rotated was rotated", func(string) {
			change(rbac.Change{Key: &rbac.APIKey{Name: "rotated", Hash: make([]byte, 32), PreviousExpiresUnix: 1 << 32}})
		}},
		{"denied", "key:denied is denied", func(string) { change(rbac.Change{DenySubject: "key:denied"}) }},
		{"local", "denied on this broker", func(string) { f.must(a.membership.SetDenied(DefaultName, "key:local", true)) }},
		{"demoted", "no longer has the permission", func(string) {
			change(rbac.Change{Rule: mayInvite("demoted"), Remove: true})
		}},
		{"revoked", "the invitation was revoked", func(id string) {
			f.must(f.brokers["b"].catalog.CatchUp(f.ctx))
			f.must(f.call("b", operator, http.MethodDelete, path+"/"+id, nil, nil))
		}},
	}
	var v api.Invitation
	for _, tt := range cases {
		f.must(f.call("a", newOperator(tt.creator), http.MethodPost, path, api.InvitationRequest{AutoApprove: true}, &v))
		tt.revoke(v.ID)
		f.wantError(f.join("x", f.writeTempFile(v.Token)), tt.want, "felix cluster invite")
	}
	var list api.InvitationList
	f.must(f.call("b", operator, http.MethodGet, path, nil, &list))
	if len(list.Items) != 1+len(cases) {
		t.Fatalf("the list is %+v", list)
	}
	for i, tt := range cases {
		got := list.Items[1+i]
		if got.State != api.InvitationRevoked || got.Creator != "key:"+tt.creator || got.Broker != "a" || got.Token != "" {
			t.Errorf("%s: %+v", tt.creator, got)
		}
	}
	f.must(f.call("a", operator, http.MethodPost, path, api.InvitationRequest{AutoApprove: true}, &v))
	f.must(f.join("x", f.writeTempFile(v.Token)))
	f.wantError(f.call("b", operator, http.MethodDelete, path+"/"+v.ID, nil, nil), "x has already joined")
}

func TestSigningSecretRotatesOnAllBrokers(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testSigningSecretRotatesOnAllBrokers)
}

func testSigningSecretRotatesOnAllBrokers(t *testing.T) {
	f := newTestCluster(t, "a")
	key := newKey(t, f.brokers["a"])
	rule := rbac.Rule{Subject: "key:ann", Action: "cluster.manage", Object: "cluster:*"}
	f.must(errorOf(f.brokers["a"].catalog.Access.Change(f.ctx, root, DefaultName, rbac.Change{Rule: &rule})))
	f.addNodes("b", "c")
	newToken := func() string {
		var tokens api.Tokens
		f.must(f.call("c", key, http.MethodPost, "/v1/tenants/default/token/exchange", api.ExchangeRequest{}, &tokens))
		return tokens.FelixToken
	}
	rotate := func(request api.RotateSecretRequest) {
		f.must(f.call("b", key, http.MethodPost, "/v1/cluster/rotate-secret", request, nil))
		memnet.Advance(time.Second) // Every broker applies the change.
	}
	wantDialResult := func(token string, want error) {
		t.Helper()
		for name, b := range f.brokers {
			c, err := client.Dial(f.ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), client.WithToken(token))
			if err == nil {
				f.must(c.Close())
			}
			if !errors.Is(err, want) {
				t.Errorf("dial %s: got %v, want %v", name, err, want)
			}
		}
	}
	first := newToken()
	rotate(api.RotateSecretRequest{})
	second := newToken()
	wantDialResult(first, nil)
	wantDialResult(second, nil)
	rotate(api.RotateSecretRequest{Leaked: true})
	wantDialResult(first, client.ErrUnauthenticated)
	wantDialResult(second, client.ErrUnauthenticated)
	wantDialResult(newToken(), nil)
}

// Brokers enter a phase at different times, and a client may have copied cert.pem from any of them.
func TestCertificateFileAcceptsBrokersInAdjacentPhases(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.invite()
	b := f.brokers["a"]
	old := b.membership.Identity()
	next, err := peer.NewAuthority(old.ClusterID, time.Now())
	f.must(err)
	crossCert, err := peer.Authority{Cert: old.CACert, Key: old.CAKey}.CrossSign(next, time.Now())
	f.must(err)
	rotation := &placement.CARotation{Cert: next.Cert, CrossCert: crossCert}
	before, identity := b.credentials.cert.Load(), old
	for _, phase := range []placement.CAPhase{placement.CATrust, placement.CAReissue, placement.CARetire} {
		rotation.Phase = phase
		identity = membership.IdentityInPhase(identity, rotation, next.Key)
		after, err := b.credentials.newClusterCertificate(identity, "")
		f.must(err)
		if err := verifyPresentedChain(before, after.trustPEM); err != nil {
			t.Errorf("the file of phase %s rejects a broker in the previous phase: %v", phase, err)
		}
		if err := verifyPresentedChain(after, before.trustPEM); err != nil {
			t.Errorf("the file of the previous phase rejects a broker in phase %s: %v", phase, err)
		}
		before = after
	}
}

// verifyPresentedChain verifies the chain that a client of localhost receives against the roots in trustPEM.
func verifyPresentedChain(c *certificate, trustPEM []byte) error {
	conn, _ := net.Pipe()
	defer conn.Close()
	presented := c.selectForHandshake(&tls.ClientHelloInfo{ServerName: "localhost", Conn: conn})
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AppendCertsFromPEM(trustPEM)
	options.Intermediates.AppendCertsFromPEM(chainPEM(*presented))
	return errorOf(presented.Leaf.Verify(options))
}
