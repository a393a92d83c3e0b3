package broker

import (
	"crypto/x509"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

var certTime = time.Date(2026, 11, 29, 12, 0, 0, 0, time.UTC)

func mustCertificate(t *testing.T, dir string, names devCertNames, now time.Time) *certificate {
	t.Helper()
	c, err := loadOrCreateDevCertificate(dir, names, now)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestDevelopmentCertificate(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "tls")
	names := certNamesFor("Box.example", "10.1.2.3")
	c := mustCertificate(t, dir, names, certTime)
	leaf := c.keyPair.Leaf
	if leaf.IsCA || !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageServerAuth) || leaf.PublicKeyAlgorithm != x509.ECDSA {
		t.Errorf("CA %v, usage %v, key %v", leaf.IsCA, leaf.ExtKeyUsage, leaf.PublicKeyAlgorithm)
	}
	// Verify the certificate as a client would, using the exported file.
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(c.trustPEM) {
		t.Fatal("the PEM holds no certificate")
	}
	for _, name := range []string{"localhost", "127.0.0.1", "::1", "box.example", "10.1.2.3"} {
		if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: name, CurrentTime: certTime, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: "elsewhere", CurrentTime: certTime}); err == nil {
		t.Error("verified for a name it is not for")
	}
	info, err := os.Stat(filepath.Join(dir, "key.pem"))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("key: mode %v, %v", info.Mode(), err)
	}
	if content, err := os.ReadFile(c.file); err != nil || string(content) != string(c.trustPEM) {
		t.Errorf("%s does not hold the PEM: %v", c.file, err)
	}
}

func TestDevelopmentCertificateLifecycle(t *testing.T) {
	names := certNamesFor("box", "")
	listening := names
	listening.addListenIP(netip.MustParseAddr("10.0.0.9"))
	expiry := certTime.Add(devCertLifetime)
	corrupt := func(file string) func(dir string) {
		return func(dir string) {
			if err := os.WriteFile(filepath.Join(dir, file), []byte("nonsense"), 0o600); err != nil {
				panic(err)
			}
		}
	}
	tests := []struct {
		name  string
		names devCertNames
		now   time.Time
		do    func(dir string)
		kept  bool
	}{
		{"at once", names, certTime, nil, true},
		{"years later", names, expiry.Add(-devCertRenewalMargin - time.Second), nil, true},
		{"in its last month", names, expiry.Add(-devCertRenewalMargin + time.Second), nil, false},
		{"expired", names, expiry.Add(time.Hour), nil, false},
		{"before it was made", names, certTime.Add(-2 * time.Hour), nil, false},
		{"another host name", certNamesFor("barrel", ""), certTime, nil, false},
		{"an advertised host", certNamesFor("box", "broker.example"), certTime, nil, false},
		{"an advertised address", certNamesFor("box", "10.0.0.9"), certTime, nil, false},
		{"the host name advertised", certNamesFor("box", "box"), certTime, nil, true},
		{"a listen address", listening, certTime, nil, true},
		{"a lost key", names, certTime, func(dir string) { os.Remove(filepath.Join(dir, "key.pem")) }, false},
		{"a corrupt key", names, certTime, corrupt("key.pem"), false},
		{"a corrupt certificate", names, certTime, corrupt("cert.pem"), false},
	}
	for _, test := range tests {
		dir := t.TempDir()
		first := mustCertificate(t, dir, names, certTime)
		if test.do != nil {
			test.do(dir)
		}
		second := mustCertificate(t, dir, test.names, test.now)
		if kept := first.keyPair.Leaf.Equal(second.keyPair.Leaf); kept != test.kept {
			t.Errorf("%s: kept %v, want %v", test.name, kept, test.kept)
		}
		if !isDevCertReusable(second.keyPair.Leaf, test.names, test.now) {
			t.Errorf("%s: the current certificate is not valid", test.name)
		}
	}
}

func TestCertNamesFor(t *testing.T) {
	loopback := []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("::1")}
	tests := []struct {
		host, advertise string
		dns             []string
		ips             []string
	}{
		{"", "", []string{"localhost"}, nil},
		{"localhost", "localhost", []string{"localhost"}, nil},
		{"Box", "", []string{"box", "localhost"}, nil},
		{"under_score", "a..b", []string{"localhost"}, nil},
		{"box", "127.0.0.1", []string{"box", "localhost"}, nil},
		{"box", "::ffff:10.0.0.1", []string{"box", "localhost"}, []string{"10.0.0.1"}},
	}
	for _, test := range tests {
		want := slices.Clone(loopback)
		for _, ip := range test.ips {
			want = append(want, netip.MustParseAddr(ip))
		}
		slices.SortFunc(want, netip.Addr.Compare)
		if got := certNamesFor(test.host, test.advertise); !slices.Equal(got.dns, test.dns) || !slices.Equal(got.ips, want) {
			t.Errorf("%q %q: %+v, want %v %v", test.host, test.advertise, got, test.dns, want)
		}
	}
}

func TestConfiguredCertificate(t *testing.T) {
	names := certNamesFor("box", "")
	one, two := t.TempDir(), t.TempDir()
	mustCertificate(t, one, names, certTime)
	mustCertificate(t, two, names, certTime)
	cert, key := filepath.Join(one, "cert.pem"), filepath.Join(one, "key.pem")
	if c, err := loadConfiguredCertificate(cert, key, certTime); err != nil || c.file != cert {
		t.Errorf("a pair: %+v, %v", c, err)
	}
	tests := []struct{ cert, key, want string }{
		{cert, filepath.Join(two, "key.pem"), "do not form a key pair (private key does not match public key); give the certificate's own key"},
		{key, cert, "do not form a key pair ("},
		{filepath.Join(one, "none"), key, "which cannot be read: no such file or directory"},
		{cert, filepath.Join(one, "none"), "tls_key is"},
	}
	for _, test := range tests {
		_, err := loadConfiguredCertificate(test.cert, test.key, certTime)
		if err == nil || !strings.Contains(err.Error(), test.want) || strings.Contains(err.Error(), "\n") {
			t.Errorf("%s, %s: %v, want %q in it", test.cert, test.key, err, test.want)
		}
	}
}

func TestExportCertificate(t *testing.T) {
	file := filepath.Join(t.TempDir(), "ca.pem")
	for range 2 {
		if err := exportCertificate(file, []byte("PEM")); err != nil {
			t.Fatal(err)
		}
	}
	if content, _ := os.ReadFile(file); string(content) != "PEM" {
		t.Errorf("exported %q", content)
	}
	err := exportCertificate(filepath.Join(file, "below"), []byte("PEM"))
	if err == nil || !strings.Contains(err.Error(), "tls_cert_export is") || !strings.Contains(err.Error(), "not a directory") {
		t.Errorf("below a file: %v", err)
	}
}

func TestStartExplainsWhyTheCertificateCannotBeStored(t *testing.T) {
	f := newTestCluster(t, "a")
	dir := filepath.Dir(f.brokers["a"].CAFile())
	f.stop("a")
	f.must(os.RemoveAll(dir))
	f.must(os.WriteFile(dir, nil, 0o600))
	f.wantError(f.start("a"), "store the development certificate in "+dir+": not a directory", "set tls_cert")
}
