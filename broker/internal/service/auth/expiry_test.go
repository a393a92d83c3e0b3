package auth

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestCertificateExpiriesKeepTheEarliest(t *testing.T) {
	var expiries CertificateExpiries
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for minutes := 2 * maxWatchedPrincipals; minutes > 0; minutes-- {
		cert := &x509.Certificate{NotBefore: now.Add(-minWatchedLifetime), NotAfter: now.Add(time.Duration(minutes) * time.Minute)}
		expiries.Record(fmt.Sprint("cert:", minutes), [][]*x509.Certificate{{cert}})
	}
	warnings := expiries.Warnings(now)
	if len(warnings) != maxWatchedPrincipals {
		t.Fatalf("got %d warnings, want %d", len(warnings), maxWatchedPrincipals)
	}
	for i, text := range warnings {
		if !strings.Contains(text, fmt.Sprintf("cert:%d ", i+1)) {
			t.Fatalf("warning %d is %q", i+1, text)
		}
	}
}
