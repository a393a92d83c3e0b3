package age

import (
	"crypto/x509"
	"encoding/pem"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
	"felix/netio/memnet"
	"felix/replicate/peer"
)

// A cluster keeps presenting the certificate that its first broker had while it was standalone.
func TestExpiryOfTheStandaloneCertificateIsReportedInACluster(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		block, _ := pem.Decode(f.brokers[0].CertificatePEM())
		standalone, err := x509.ParseCertificate(block.Bytes)
		f.must(err)
		expiryAge := standalone.NotAfter.Sub(startDate)
		f.leapTo(expiryAge - 365*day)
		f.addBroker()
		f.leapTo(expiryAge - 15*day)
		f.awaitProblem(health.CertExpiring)
		f.leapTo(expiryAge - 13*day)
		f.awaitProblem(health.CertExpiring, health.SeveritySoon)
	})
}

func TestExpiryOfAnIssuerInTheConfiguredChainIsReported(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t, useChainWhoseIssuerExpiresFirst)
		f.leapTo(caLifetime - 15*day)
		f.awaitProblem(health.CertExpiring)
		f.leapTo(caLifetime - 13*day)
		f.awaitProblem(health.CertExpiring, health.SeveritySoon)
	})
}

func useChainWhoseIssuerExpiresFirst(f *fixture, config *broker.Config) {
	issuer, err := peer.NewAuthority("issuer", startDate)
	f.must(err)
	key, err := peer.NewKey()
	f.must(err)
	pair, err := issuer.Issue(key, startDate, &x509.Certificate{DNSNames: []string{"localhost"}})
	f.must(err)
	config.TLSCert = f.secretFile(encode("CERTIFICATE", pair.Leaf.Raw) + encode("CERTIFICATE", issuer.Cert))
	config.TLSKey = f.secretFile(encode("EC PRIVATE KEY", key))
}

func encode(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func TestExpiryOfClientCertificatesAndTheirCAIsReported(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		issuer, err := peer.NewAuthority("clients", startDate)
		f := newFixture(t, func(f *fixture, config *broker.Config) {
			f.must(err)
			config.TLSClientCA = f.secretFile(encode("CERTIFICATE", issuer.Cert))
		})
		f.grantAdmin("cert:worker")
		f.logInWithCertificate(issuer, time.Hour)
		f.leapTo(time.Minute)
		f.awaitProblem(health.CertExpiring)
		f.logInWithCertificate(issuer, 90*day)
		for _, expiry := range []time.Duration{90 * day, caLifetime} {
			f.leapTo(expiry - 15*day)
			f.awaitProblem(health.CertExpiring)
			f.leapTo(expiry - 13*day)
			f.awaitProblem(health.CertExpiring, health.SeveritySoon)
			f.logInWithCertificate(issuer, caLifetime)
			if expiry != caLifetime {
				f.awaitProblem(health.CertExpiring)
			}
		}
	})
}

func (f *fixture) logInWithCertificate(issuer peer.Authority, lifetime time.Duration) {
	key, err := peer.NewKey()
	f.must(err)
	pair, err := issuer.Issue(key, f.now(), &x509.Certificate{DNSNames: []string{"worker"}, NotAfter: f.now().Add(lifetime)})
	f.must(err)
	certFile, keyFile := f.secretFile(encode("CERTIFICATE", pair.Leaf.Raw)), f.secretFile(encode("EC PRIVATE KEY", key))
	c, err := client.Dial(f.ctx, f.brokers[0].Addr().String(), client.WithCAFile(f.brokers[0].CAFile()),
		client.WithTenant(tenant), client.WithCertificate(certFile, keyFile))
	f.must(err)
	f.must(c.Close())
}

func TestPeersReconnectAfterTheirFirstCertificatesHaveExpired(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.formCluster()
		f.leapTo(11 * 365 * day)
		f.must(f.brokers[2].Close())
		f.brokers = f.brokers[:2]
		f.addBroker()
	})
}
