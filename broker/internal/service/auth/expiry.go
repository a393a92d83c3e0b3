package auth

import (
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	// expiryWarningPeriod matches the period for API keys and for the broker's own certificate.
	expiryWarningPeriod = 14 * 24 * time.Hour
	// A certificate that is valid for less than minWatchedLifetime is assumed to be renewed automatically.
	minWatchedLifetime = 2 * expiryWarningPeriod
	// maxWatchedPrincipals limits a CertificateExpiries, which then keeps the earliest expiries.
	maxWatchedPrincipals = 256
)

// CertificateExpiries remembers when the latest certificate chain of each principal expires. The zero value is ready
// for use. It is safe for concurrent use.
type CertificateExpiries struct {
	mu          sync.Mutex
	byPrincipal map[string]chainExpiry
}

// A chainExpiry describes the certificate of a chain that expires first.
type chainExpiry struct {
	principal, description string
	at                     time.Time
}

func (e chainExpiry) compare(other chainExpiry) int { return e.at.Compare(other.at) }

// expiryOfChain returns the zero value if the chain has only short-lived certificates.
func expiryOfChain(principal string, chain []*x509.Certificate) (first chainExpiry) {
	for i, cert := range chain {
		isWatched := cert.NotAfter.Sub(cert.NotBefore) >= minWatchedLifetime
		if !isWatched || !first.at.IsZero() && !cert.NotAfter.Before(first.at) {
			continue
		}
		first = chainExpiry{principal: principal, description: "the client certificate", at: cert.NotAfter}
		if i > 0 {
			first.description = fmt.Sprintf("the CA %.100q", cert.Subject.CommonName)
		}
	}
	return first
}

// Record replaces the expiry of a principal. It takes the verified chains of a certificate, each with the leaf first.
func (x *CertificateExpiries) Record(principal string, chains [][]*x509.Certificate) {
	var latest chainExpiry // One valid chain is enough for a login.
	for _, chain := range chains {
		if e := expiryOfChain(principal, chain); e.at.After(latest.at) {
			latest = e
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.byPrincipal == nil {
		x.byPrincipal = make(map[string]chainExpiry)
	}
	if latest.at.IsZero() {
		delete(x.byPrincipal, principal)
		return
	}
	x.byPrincipal[principal] = latest
	if len(x.byPrincipal) > maxWatchedPrincipals {
		last := slices.MaxFunc(slices.Collect(maps.Values(x.byPrincipal)), chainExpiry.compare)
		delete(x.byPrincipal, last.principal)
	}
}

// Warnings describes the chains that expire within 14 days, starting with the earliest. It forgets the expired chains.
func (x *CertificateExpiries) Warnings(now time.Time) (texts []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	maps.DeleteFunc(x.byPrincipal, func(_ string, e chainExpiry) bool { return e.at.Before(now) })
	for _, e := range slices.SortedFunc(maps.Values(x.byPrincipal), chainExpiry.compare) {
		if e.at.Sub(now) <= expiryWarningPeriod {
			texts = append(texts, fmt.Sprintf("%s of %.200s expires on %s", e.description, e.principal, e.at.Format(time.DateOnly)))
		}
	}
	return texts
}
