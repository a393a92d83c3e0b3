package client

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
)

// A caFile is a PEM file of trusted certificates that may be replaced at any time. It is safe for
// concurrent use.
type caFile struct {
	path string

	mu   sync.Mutex
	pem  []byte         // the last valid content; guarded by mu
	pool *x509.CertPool // parsed from pem; guarded by mu
}

// load reads the file. It returns the same pool for as long as the content is unchanged.
func (f *caFile) load() (*x509.CertPool, error) {
	pem, err := os.ReadFile(f.path)
	if err != nil {
		return nil, fmt.Errorf("CA file: %w", err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.pool != nil && bytes.Equal(pem, f.pem) {
		return f.pool, nil
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("CA file %s holds no PEM certificate", f.path)
	}
	f.pem = pem
	f.pool = pool
	return pool, nil
}

// tlsConfig returns the configuration for one new connection to addr, with the current CA file.
func (c *Client) tlsConfig(addr string) (*tls.Config, error) {
	roots := c.config.rootCAs
	if c.config.caFile != nil {
		var err error
		roots, err = c.config.caFile.load()
		if err != nil {
			return nil, err
		}
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: roots, ServerName: c.serverName(addr),
		NextProtos: []string{"felix/1"}, GetClientCertificate: c.config.getCertificate,
	}, nil
}

// serverName returns the name that the certificate at addr must contain. An advertised IP address
// is verified with the DNS name through which the client reached the cluster, if there is one.
func (c *Client) serverName(addr string) string {
	if c.config.serverName != "" {
		return c.config.serverName
	}
	host, _, _ := net.SplitHostPort(addr)
	if !isIP(host) {
		return host
	}
	_, origin := c.pin.get()
	if origin == "" {
		return host
	}
	originHost, _, _ := net.SplitHostPort(origin)
	if isIP(originHost) || slices.Contains(c.dialAddrs, addr) {
		return host
	}
	return originHost
}

func isIP(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}

// A tlsTicketCache holds the TLS session ticket for one broker. A resumed session keeps the
// certificates of its first handshake, so the ticket is discarded when the CA file or the client
// certificate has changed. It is safe for concurrent use.
type tlsTicketCache struct {
	mu          sync.Mutex
	tickets     tls.ClientSessionCache // guarded by mu
	roots       *x509.CertPool         // the CA pool that the tickets were obtained with; guarded by mu
	certificate []byte                 // the certificate file's content at that time; guarded by mu
}

// validTickets returns the tickets that are valid for roots and for the content of certificateFile,
// which is empty for a client without a certificate.
func (t *tlsTicketCache) validTickets(roots *x509.CertPool, certificateFile string) (tls.ClientSessionCache, error) {
	var certificate []byte
	if certificateFile != "" {
		var err error
		certificate, err = os.ReadFile(certificateFile)
		if err != nil {
			return nil, fmt.Errorf("client certificate: %w", err)
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.tickets == nil || roots != t.roots || !bytes.Equal(certificate, t.certificate) {
		t.tickets = tls.NewLRUClientSessionCache(1)
		t.roots = roots
		t.certificate = certificate
	}
	return t.tickets, nil
}
