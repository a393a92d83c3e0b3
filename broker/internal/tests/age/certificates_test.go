package age

import (
	"crypto/x509"
	"encoding/pem"
	"testing"

	"felix/broker"
	"felix/broker/health"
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
	encode := func(kind string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	config.TLSCert = f.secretFile(encode("CERTIFICATE", pair.Leaf.Raw) + encode("CERTIFICATE", issuer.Cert))
	config.TLSKey = f.secretFile(encode("EC PRIVATE KEY", key))
}
