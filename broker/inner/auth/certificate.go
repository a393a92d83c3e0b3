package auth

import (
	"crypto/x509"
	"errors"
	"sync/atomic"
	"time"

	"felix/broker/rbac"
)

// verifyCertificate takes a client for its certificate: its URIs and DNS names, exactly, and not its subject.
func (c *Config) verifyCertificate(chain []*x509.Certificate, now time.Time) (*Credential, error) {
	leaf, cred := chain[0], &Credential{Expires: chain[0].NotAfter}
	for _, uri := range leaf.URIs {
		cred.Groups = append(cred.Groups, "cert:"+uri.String())
	}
	for _, name := range leaf.DNSNames {
		cred.Groups = append(cred.Groups, "cert:"+name)
	}
	if len(cred.Groups) == 0 {
		return nil, unauthenticatedf("the certificate has no URI and no DNS name; its subject %q names nobody", leaf.Subject)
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
	var verifiedRoots atomic.Pointer[x509.CertPool] // by which it is good
	verify := func() (err error) {
		options := options
		if c.ClientCAs != nil {
			options.Roots = c.ClientCAs()
		}
		switch options.Roots {
		case nil: // which would mean those of the system
			return errors.New("certificates of clients are not taken here (tls_client_ca); give an API key")
		case verifiedRoots.Load():
			return nil
		}
		if _, err = leaf.Verify(options); err == nil {
			verifiedRoots.Store(options.Roots)
		}
		return err
	}
	if err := verify(); err != nil {
		return nil, unauthenticatedf("the certificate of %s: %v", cred.Principal, err)
	}
	cred.stillValid = func(*rbac.Tenant) bool { return verify() == nil }
	return cred, nil
}
