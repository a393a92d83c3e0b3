package broker

import (
	"bytes"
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
	"felix/broker/inner/datadir"
)

const credentialRefreshInterval = 30 * time.Second

// credentials are the certificates and secrets that a broker is given as files. They are read again every
// credentialRefreshInterval; what cannot be used then leaves what was there, and is warned about.
type credentials struct {
	cert atomic.Pointer[certificate]
	// clientCAs are those of the certificates of clients, adminKey is a hash. Both are nil where there is no file.
	clientCAs    atomic.Pointer[x509.CertPool]
	adminKeyHash atomic.Pointer[[]byte]
	lastError    atomic.Pointer[string] // of the last reading, if it had some
}

// credentialFiles is one reading of the credentials. A field is nil where its file is not named or cannot be used.
type credentialFiles struct {
	cert         *certificate
	clientCAs    *x509.CertPool
	adminKeyHash []byte
}

// readCredentials reads the files that c names.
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
				c.TLSClientCA, datadir.Cause(err))
		case !pool.AppendCertsFromPEM(text):
			err = fmt.Errorf("tls_client_ca is %q, which holds no certificate; "+
				"give a PEM file with those that sign the certificates of clients", c.TLSClientCA)
		default:
			files.clientCAs = pool
		}
		problems = append(problems, err)
	}
	if c.AdminKeyFile != "" {
		key, err := readSecret("admin_key_file", c.AdminKeyFile)
		if hash := sha256.Sum256(key); err == nil {
			files.adminKeyHash = hash[:]
		}
		problems = append(problems, err)
	}
	return files, errors.Join(problems...)
}

// update puts files in force, and reports whether somebody's credential may have gone with what was there.
func (k *credentials) update(files credentialFiles) (revokes bool) {
	if files.cert != nil {
		k.cert.Store(files.cert)
	}
	clientCAs, adminKey := k.differs(files)
	if clientCAs {
		k.clientCAs.Store(files.clientCAs)
	}
	if adminKey {
		k.adminKeyHash.Store(&files.adminKeyHash)
	}
	return clientCAs || adminKey
}

func (k *credentials) differs(files credentialFiles) (clientCAs, adminKey bool) {
	key := k.adminKeyHash.Load()
	return files.clientCAs != nil && !files.clientCAs.Equal(k.clientCAs.Load()),
		files.adminKeyHash != nil && (key == nil || !bytes.Equal(*key, files.adminKeyHash))
}

// changes says what use would change.
func (k *credentials) changes(files credentialFiles) []api.SettingChange {
	list := []api.SettingChange{}
	if have := k.cert.Load(); files.cert != nil && !bytes.Equal(have.pem, files.cert.pem) {
		until := func(c *certificate) string { return "valid until " + c.pair.Leaf.NotAfter.Format(time.DateTime) }
		list = append(list, api.SettingChange{Key: "tls_cert", From: until(have), To: until(files.cert)})
	}
	clientCAs, adminKey := k.differs(files)
	if clientCAs {
		list = append(list, api.SettingChange{Key: "tls_client_ca", From: "old signers", To: "new signers"})
	}
	if adminKey {
		list = append(list, api.SettingChange{Key: "admin_key_file", From: "old key", To: "new key"})
	}
	return list
}

const minSecretBytes = 32

// readSecret reads the file of a setting.
func readSecret(key, file string) ([]byte, error) {
	secret, err := os.ReadFile(file)
	switch secret = bytes.TrimSpace(secret); {
	case err != nil:
		return nil, fmt.Errorf("%s is %q, which cannot be read: %w; give a file that this user can read",
			key, file, datadir.Cause(err))
	case len(secret) < minSecretBytes:
		return nil, fmt.Errorf("%s is %q, which holds %d characters; "+
			"give at least %d that nobody can guess, as openssl rand -hex 32 does", key, file, len(secret), minSecretBytes)
	}
	return secret, checkPrivate(key, file)
}

// checkPrivate refuses a secret that is open to users other than its owner and its group.
func checkPrivate(key, file string) error {
	if info, err := os.Stat(file); err == nil && info.Mode()&0o007 != 0 {
		return fmt.Errorf("%s is %q, which every user of this machine can read or change (mode %#o); "+
			"`chmod o= '%s'`, or in Kubernetes defaultMode: 0440", key, file, info.Mode().Perm(), file)
	}
	return nil
}

// loadConfiguredCertificate loads tls_cert and tls_key.
func loadConfiguredCertificate(certFile, keyFile string, now time.Time) (*certificate, error) {
	certPEM, err := os.ReadFile(certFile)
	if err != nil {
		return nil, fmt.Errorf("tls_cert is %q, which cannot be read: %w; give a PEM file that this user can read",
			certFile, datadir.Cause(err))
	}
	keyPEM, err := os.ReadFile(keyFile)
	if err != nil {
		return nil, fmt.Errorf("tls_key is %q, which cannot be read: %w; give a PEM file that this user can read",
			keyFile, datadir.Cause(err))
	}
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return nil, fmt.Errorf("tls_cert %q and tls_key %q are no pair (%s); give the key this certificate was made with",
			certFile, keyFile, strings.TrimPrefix(err.Error(), "tls: "))
	}
	if err := checkPrivate("tls_key", keyFile); err != nil {
		return nil, err
	}
	if !now.Before(pair.Leaf.NotAfter) {
		return nil, fmt.Errorf("tls_cert %q has expired (%s), so that no client would connect; have it renewed",
			certFile, pair.Leaf.NotAfter.Format(time.DateTime))
	}
	absolute, err := filepath.Abs(certFile)
	if err != nil {
		return nil, fmt.Errorf("tls_cert is %q: %w; give an absolute path", certFile, datadir.Cause(err))
	}
	return &certificate{
		pair:    pair,
		pem:     chainPEM(pair),
		file:    absolute,
		summary: absolute + ", valid until " + pair.Leaf.NotAfter.Format(time.DateOnly),
	}, nil
}

// tlsConfig serves the present certificate. Clients are asked for theirs where somebody can have signed them; package
// identity decides what they are good for.
func (k *credentials) tlsConfig() *tls.Config {
	config := &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return k.cert.Load().selectFor(hello), nil
		},
	}
	if k.clientCAs.Load() != nil {
		config.ClientAuth = tls.RequestClientCert
	}
	return config
}
