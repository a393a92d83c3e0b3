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
	own, found := chain[0], &Credential{Expires: chain[0].NotAfter}
	for _, uri := range own.URIs {
		found.Groups = append(found.Groups, "cert:"+uri.String())
	}
	for _, name := range own.DNSNames {
		found.Groups = append(found.Groups, "cert:"+name)
	}
	if len(found.Groups) == 0 {
		return nil, refuse("the certificate has no URI and no DNS name; its subject %q names nobody", own.Subject)
	}
	found.Principal, found.Groups = found.Groups[0], found.Groups[1:]

	options := x509.VerifyOptions{Intermediates: x509.NewCertPool(), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, other := range chain[1:] {
		options.Intermediates.AddCert(other)
		if other.NotAfter.After(now) && other.NotAfter.Before(found.Expires) {
			found.Expires = other.NotAfter
		}
	}
	var known atomic.Pointer[x509.CertPool] // by which it is good
	verify := func() (err error) {
		options := options
		if c.ClientCAs != nil {
			options.Roots = c.ClientCAs()
		}
		switch options.Roots {
		case nil: // which would mean those of the system
			return errors.New("certificates of clients are not taken here (tls_client_ca); give an API key")
		case known.Load():
			return nil
		}
		if _, err = own.Verify(options); err == nil {
			known.Store(options.Roots)
		}
		return err
	}
	if err := verify(); err != nil {
		return nil, refuse("the certificate of %s: %v", found.Principal, err)
	}
	found.stands = func(*rbac.Tenant) bool { return verify() == nil }
	return found, nil
}
