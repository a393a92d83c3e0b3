package broker

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog/datadir"
)

const credentialRefreshInterval = 30 * time.Second

// credentials holds the certificates and keys that the broker loads from files. The files are
// reread every credentialRefreshInterval. If a file has become invalid, its previous content stays
// in use and the broker reports a problem.
type credentials struct {
	*environment

	cert atomic.Pointer[certificate]
	// startupCert is presented while cert is nil. It is set before the admin listener starts.
	startupCert *certificate
	// clientCAs and adminKeyHash are nil unless their files are configured.
	clientCAs        atomic.Pointer[x509.CertPool]
	adminKeyHash     atomic.Pointer[[]byte]
	lastRefreshError atomic.Pointer[string] // error of the last refresh; nil after a success
}

// credentialFiles holds the result of reading the credential files once. A field is nil if its file
// is not configured or is invalid.
type credentialFiles struct {
	cert         *certificate
	clientCAs    *x509.CertPool
	adminKeyHash []byte
}

// readCredentials reads the certificate and key files that c names. Even if it returns an error,
// files holds the credentials that are valid.
func readCredentials(c *Config, now time.Time) (files credentialFiles, err error) {
	var problems []error
	if c.TLSCert != "" {
		files.cert, err = loadConfiguredCertificate(c.TLSCert, c.TLSKey, now)
		problems = append(problems, err)
	}
	if c.TLSClientCA != "" {
		text, err := os.ReadFile(c.TLSClientCA)
		pool := x509.NewCertPool()
		switch {
		case err != nil:
			err = fmt.Errorf("tls_client_ca is %q, which cannot be read: %w; give a PEM file that this user can read",
				c.TLSClientCA, datadir.UnwrapPathError(err))
		case !pool.AppendCertsFromPEM(text):
			err = fmt.Errorf("tls_client_ca is %q, which holds no certificate; "+
				"give a PEM file with the CAs that sign client certificates", c.TLSClientCA)
		default:
			files.clientCAs = pool
		}
		problems = append(problems, err)
	}
	if c.AdminKeyFile != "" {
		key, err := readSecretFile("admin_key_file", c.AdminKeyFile)
		if hash := sha256.Sum256(key); err == nil {
			files.adminKeyHash = hash[:]
		}
		problems = append(problems, err)
	}
	return files, errors.Join(problems...)
}

// update starts to use the non-nil credentials in files. It reports whether the client CAs or the
// admin key changed, which can revoke existing sessions.
func (k *credentials) update(files credentialFiles) (mayRevokeSessions bool) {
	if files.cert != nil {
		k.cert.Store(files.cert)
	}
	clientCAs, adminKey := k.detectAuthChanges(files)
	if clientCAs {
		k.clientCAs.Store(files.clientCAs)
	}
	if adminKey {
		k.adminKeyHash.Store(&files.adminKeyHash)
	}
	return clientCAs || adminKey
}

// detectAuthChanges reports whether files has new client CAs and whether it has a new admin key.
func (k *credentials) detectAuthChanges(files credentialFiles) (clientCAs, adminKey bool) {
	key := k.adminKeyHash.Load()
	return files.clientCAs != nil && !files.clientCAs.Equal(k.clientCAs.Load()),
		files.adminKeyHash != nil && (key == nil || !bytes.Equal(*key, files.adminKeyHash))
}

// listChanges lists the changes that update would make, for the result of a reload.
func (k *credentials) listChanges(files credentialFiles) []api.SettingChange {
	list := []api.SettingChange{}
	if have := k.cert.Load(); files.cert != nil && !bytes.Equal(have.trustPEM, files.cert.trustPEM) {
		until := func(c *certificate) string { return "valid until " + c.keyPair.Leaf.NotAfter.Format(time.DateTime) }
		list = append(list, api.SettingChange{Key: "tls_cert", From: until(have), To: until(files.cert)})
	}
	clientCAs, adminKey := k.detectAuthChanges(files)
	if clientCAs {
		list = append(list, api.SettingChange{Key: "tls_client_ca", From: "old CAs", To: "new CAs"})
	}
	if adminKey {
		list = append(list, api.SettingChange{Key: "admin_key_file", From: "old key", To: "new key"})
	}
	return list
}

// minSecretBytes is the minimum length of the admin key and of the cluster secret.
const minSecretBytes = 32

// readSecretFile returns the secret in file without surrounding white space, and checks its length and
// the file's permissions. key is the setting's name, for errors.
func readSecretFile(key, file string) ([]byte, error) {
	secret, err := os.ReadFile(file)
	secret = bytes.TrimSpace(secret)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%s is %q, which cannot be read: %w; give a file that this user can read",
			key, file, datadir.UnwrapPathError(err))
	case len(secret) < minSecretBytes:
		return nil, fmt.Errorf("%s is %q, which holds %d characters; "+
			"give at least %d random characters, for example from openssl rand -hex 32",
			key, file, len(secret), minSecretBytes)
	}
	return secret, checkFileIsPrivate(key, file)
}

// checkFileIsPrivate returns an error if users other than the file's owner and group can access it.
func checkFileIsPrivate(key, file string) error {
	if info, err := os.Stat(file); err == nil && info.Mode()&0o007 != 0 {
		return fmt.Errorf("%s is %q, which every user of this machine can read or change (mode %#o); "+
			"run `chmod o= '%s'`, or in Kubernetes set defaultMode: 0440", key, file, info.Mode().Perm(), file)
	}
	return nil
}

// loadConfiguredCertificate loads tls_cert and tls_key.
func loadConfiguredCertificate(certFile, keyFile string, now time.Time) (*certificate, error) {
	certPEM, err := os.ReadFile(certFile)
	if err != nil {
		return nil, fmt.Errorf("tls_cert is %q, which cannot be read: %w; give a PEM file that this user can read",
			certFile, datadir.UnwrapPathError(err))
	}
	keyPEM, err := os.ReadFile(keyFile)
	if err != nil {
		return nil, fmt.Errorf("tls_key is %q, which cannot be read: %w; give a PEM file that this user can read",
			keyFile, datadir.UnwrapPathError(err))
	}
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return nil, fmt.Errorf("tls_cert %q and tls_key %q do not form a key pair (%s); give the certificate's own key",
			certFile, keyFile, strings.TrimPrefix(err.Error(), "tls: "))
	}
	if err := checkFileIsPrivate("tls_key", keyFile); err != nil {
		return nil, err
	}
	if !now.Before(pair.Leaf.NotAfter) {
		return nil, fmt.Errorf("tls_cert %q has expired (%s), so clients cannot connect; renew it",
			certFile, pair.Leaf.NotAfter.Format(time.DateTime))
	}
	absolute, err := filepath.Abs(certFile)
	if err != nil {
		return nil, fmt.Errorf("tls_cert is %q: %w; give an absolute path", certFile, datadir.UnwrapPathError(err))
	}
	var issuersExpire []time.Time
	for _, der := range pair.Certificate[1:] {
		// Some public chains end with an expired certificate that clients do not need.
		if issuer, err := x509.ParseCertificate(der); err == nil && now.Before(issuer.NotAfter) {
			issuersExpire = append(issuersExpire, issuer.NotAfter)
		}
	}
	return &certificate{
		keyPair:       pair,
		issuersExpire: issuersExpire,
		trustPEM:      chainPEM(pair),
		file:          absolute,
		summary:       absolute + ", valid until " + pair.Leaf.NotAfter.Format(time.DateOnly),
	}, nil
}

// tlsConfig returns a server configuration that always presents the current certificate. It
// requests client certificates if client CAs are configured; package auth verifies them.
func (k *credentials) tlsConfig() *tls.Config {
	config := &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return cmp.Or(k.cert.Load(), k.startupCert).selectForHandshake(hello), nil
		},
	}
	if k.clientCAs.Load() != nil {
		config.ClientAuth = tls.RequestClientCert
	}
	return config
}
