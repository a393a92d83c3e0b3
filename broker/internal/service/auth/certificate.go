package auth

import (
	"crypto/x509"
	"errors"
	"sync/atomic"
	"time"

	"felix/broker/rbac"
)

// verifyCertificate authenticates a client by its TLS certificate chain. The leaf's URI and DNS
// subject alternative names identify the client, without wildcard matching. The first name is the
// principal and the others act as groups. The certificate's subject is ignored.
func (c *Config) verifyCertificate(chain []*x509.Certificate, now time.Time) (*Credential, error) {
	leaf := chain[0]
	cred := &Credential{Expires: leaf.NotAfter, isCertificate: true}
	for _, uri := range leaf.URIs {
		cred.Groups = append(cred.Groups, "cert:"+uri.String())
	}
	for _, name := range leaf.DNSNames {
		cred.Groups = append(cred.Groups, "cert:"+name)
	}
	if len(cred.Groups) == 0 {
		return nil, unauthenticatedf("client certificate %q has no URI or DNS subject alternative name", leaf.Subject)
	}
	cred.Principal, cred.Groups = cred.Groups[0], cred.Groups[1:]

	options := x509.VerifyOptions{Intermediates: x509.NewCertPool(), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, other := range chain[1:] {
		options.Intermediates.AddCert(other)
		if other.NotAfter.After(now) && other.NotAfter.Before(cred.Expires) {
			cred.Expires = other.NotAfter
		}
	}
	var verifiedRoots atomic.Pointer[x509.CertPool] // the CA pool that last verified the chain
	verify := func() error {
		options := options
		if c.ClientCAs != nil {
			options.Roots = c.ClientCAs()
		}
		switch options.Roots {
		case nil: // x509 would fall back to the system roots
			return errors.New("client certificates are not enabled (tls_client_ca); use an API key")
		case verifiedRoots.Load():
			return nil
		}
		chains, err := leaf.Verify(options)
		if err != nil {
			return err
		}
		verifiedRoots.Store(options.Roots)
		if c.OnCertificateVerified != nil {
			c.OnCertificateVerified(cred.Principal, chains)
		}
		return nil
	}
	if err := verify(); err != nil {
		return nil, unauthenticatedf("verify certificate of %s: %v", cred.Principal, err)
	}
	cred.stillValid = func(*rbac.Tenant) bool { return verify() == nil }
	return cred, nil
}
