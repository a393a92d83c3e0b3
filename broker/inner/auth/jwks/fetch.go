package jwks

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/rbac"
)

const (
	fetchTimeout     = 5 * time.Second
	maxResponseBytes = 1 << 20
	maxKeys          = 64
)

var (
	// cloudMetadataAddrs are the cloud metadata services that are not on link-local addresses. They
	// serve the machine's credentials.
	cloudMetadataAddrs = []netip.Addr{
		netip.MustParseAddr("fd00:ec2::254"), netip.MustParseAddr("100.100.100.200"), netip.MustParseAddr("168.63.129.16"),
	}
	carrierNAT = netip.MustParsePrefix("100.64.0.0/10")
	nat64      = netip.MustParsePrefix("64:ff9b::/96")
)

// An addressError reports an address that must not be dialed.
type addressError string

func (e addressError) Error() string { return string(e) }

// checkAddress returns an addressError if ip is not permitted for a provider. It protects against
// server-side request forgery.
func (c *Config) checkAddress(ip netip.Addr) error {
	ip = ip.Unmap().WithZone("")
	if nat64.Contains(ip) {
		ip = netip.AddrFrom4([4]byte(ip.AsSlice()[12:]))
	}
	switch {
	case !ip.IsGlobalUnicast() && !ip.IsLoopback() || slices.Contains(cloudMetadataAddrs, ip):
		return addressError(fmt.Sprintf("%s is a reserved address; use the provider's public address", ip))
	case !c.AllowPrivate && (ip.IsPrivate() || carrierNAT.Contains(ip) || ip.IsLoopback() && !c.AllowLoopback):
		return addressError(fmt.Sprintf("%s is a private address; the operator can allow these with oidc_allow_private", ip))
	}
	return nil
}

func (c *Cache) newClient() *http.Client {
	dialer := net.Dialer{Control: func(_, address string, _ syscall.RawConn) error {
		to, err := netip.ParseAddrPort(address)
		return cmp.Or(err, c.config.checkAddress(to.Addr()))
	}}
	dialer.Timeout = fetchTimeout
	return &http.Client{
		Transport: &http.Transport{
			DialContext: dialer.DialContext, TLSHandshakeTimeout: fetchTimeout, DisableKeepAlives: true,
			MaxResponseHeaderBytes: 64 << 10,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

func (s source) invalidf(format string, args ...any) error {
	return fmt.Errorf("%w issuer %q: %s", rbac.ErrInvalid, s.issuer, fmt.Sprintf(format, args...))
}

// fetch downloads a provider's keys. If the source has no key set URL, it finds the URL through
// OpenID Connect discovery.
func (c *Cache) fetch(s source) ([]jose.JSONWebKey, error) {
	ctx, cancel := context.WithTimeout(c.ctx, fetchTimeout)
	defer cancel()
	url := s.keysURL
	if url == "" {
		document, err := c.discover(ctx, s)
		if err != nil {
			return nil, err
		}
		url = document.JWKSURL
	}
	body, err := c.get(ctx, s, url)
	if err != nil {
		return nil, err
	}
	return s.parseKeys(body)
}

// A discoveryDocument holds the fields that felix uses from a provider's OpenID Connect metadata.
type discoveryDocument struct {
	Issuer           string `json:"issuer"`
	JWKSURL          string `json:"jwks_uri"`
	AuthorizationURL string `json:"authorization_endpoint"`
	TokenURL         string `json:"token_endpoint"`
}

func (c *Cache) discover(ctx context.Context, s source) (document discoveryDocument, err error) {
	url := cmp.Or(s.discoveryURL, strings.TrimSuffix(s.issuer, "/")+"/.well-known/openid-configuration")
	body, err := c.get(ctx, s, url)
	if err == nil && (json.Unmarshal(body, &document) != nil || document.Issuer != s.issuer) {
		err = s.invalidf("%s describes the issuer %.200q; set the issuer to the exact iss claim of its tokens",
			url, document.Issuer)
	}
	return document, err
}

func (c *Cache) get(ctx context.Context, s source, url string) ([]byte, error) {
	fetchError := func(cause any) error {
		return fmt.Errorf("fetch keys of issuer %q: %v", s.issuer, cause)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err := cmp.Or(rbac.CheckURL(url), err); err != nil {
		return nil, s.invalidf("%v", err)
	}
	response, err := c.http.Do(request)
	if rejection, ok := errors.AsType[addressError](err); ok {
		return nil, s.invalidf("%v", rejection)
	}
	if err != nil {
		return nil, fetchError(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes+1))
	switch status := response.StatusCode; {
	case status/100 == 3:
		return nil, s.invalidf("%s redirects, which is not followed; set the final URL as discovery_url or jwks_url", url)
	case status == http.StatusNotFound:
		return nil, s.invalidf("%s returned 404; check the URL", url)
	case status != http.StatusOK:
		return nil, fetchError(fmt.Sprintf("%s returned status %d", url, status))
	case err != nil:
		return nil, fetchError(err)
	case len(body) > maxResponseBytes:
		return nil, s.invalidf("%s returned more than %d bytes; check the URL", url, maxResponseBytes)
	}
	return body, nil
}

// parseKeys parses a JSON Web Key Set. In a fetched set it skips private keys and, as RFC 7517
// recommends, unknown key types. In an inline set these are errors. An empty set is valid, because
// a provider may withdraw all its keys.
func (s source) parseKeys(text []byte) ([]jose.JSONWebKey, error) {
	var set struct{ Keys []json.RawMessage }
	if json.Unmarshal(text, &set) != nil || set.Keys == nil || len(set.Keys) > maxKeys {
		return nil, s.invalidf(`the key set must be {"keys": [...]} with at most %d keys; check jwks or jwks_url`, maxKeys)
	}
	keys := []jose.JSONWebKey{}
	for i, raw := range set.Keys {
		var k jose.JSONWebKey
		switch {
		case k.UnmarshalJSON(raw) == nil && k.IsPublic():
			keys = append(keys, jose.JSONWebKey{Key: k.Key, KeyID: k.KeyID, Algorithm: k.Algorithm, Use: k.Use})
		case s.inline != "": // a secret would be stored in the catalog and the audit log
			return nil, s.invalidf("key %d of jwks is a secret or is malformed; provide public keys only", i+1)
		}
	}
	return keys, nil
}
