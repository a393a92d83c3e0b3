package jwks

import (
	"cmp"
	"context"
	"crypto/rsa"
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
	// maxRSAKeyBits limits the CPU time of a verification. Together with maxKeyLabelBytes, which
	// applies to a key's ID, algorithm and use together, it also limits the memory of a key.
	maxRSAKeyBits    = 8192
	maxKeyLabelBytes = 1 << 10
)

var (
	// cloudMetadataAddrs are the cloud metadata services that are not on link-local addresses. They
	// serve the machine's credentials.
	cloudMetadataAddrs = []netip.Addr{
		netip.MustParseAddr("fd00:ec2::254"), netip.MustParseAddr("100.100.100.200"), netip.MustParseAddr("168.63.129.16"),
	}
	carrierNATPrefix = netip.MustParsePrefix("100.64.0.0/10")
	nat64Prefix      = netip.MustParsePrefix("64:ff9b::/96")
)

// An forbiddenAddressError reports an address that must not be dialed.
type forbiddenAddressError string

func (e forbiddenAddressError) Error() string { return string(e) }

// checkAddress returns an forbiddenAddressError if ip is not permitted for a provider. It protects against
// server-side request forgery.
func (c *Config) checkAddress(ip netip.Addr) error {
	ip = ip.Unmap().WithZone("")
	if nat64Prefix.Contains(ip) {
		ip = netip.AddrFrom4([4]byte(ip.AsSlice()[12:]))
	}
	switch {
	case !ip.IsGlobalUnicast() && !ip.IsLoopback() || slices.Contains(cloudMetadataAddrs, ip):
		return forbiddenAddressError(fmt.Sprintf("%s is a reserved address; use the provider's public address", ip))
	case !c.AllowPrivate && (ip.IsPrivate() || carrierNATPrefix.Contains(ip) || ip.IsLoopback() && !c.AllowLoopback):
		return forbiddenAddressError(
			fmt.Sprintf("%s is a private address; the operator can allow these with oidc_allow_private", ip))
	}
	return nil
}

func (c *Cache) newHTTPClient() *http.Client {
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

func (s keyLocation) invalidIssuerError(format string, args ...any) error {
	return fmt.Errorf("%w issuer %q: %s", rbac.ErrInvalid, s.issuer, fmt.Sprintf(format, args...))
}

// fetch downloads a provider's keys. If the location has no key set URL, fetch finds the URL
// through OpenID Connect discovery.
func (c *Cache) fetch(s keyLocation) ([]jose.JSONWebKey, error) {
	ctx, cancel := context.WithTimeout(c.ctx, fetchTimeout)
	defer cancel()
	url := s.jwksURL
	if url == "" {
		document, err := c.fetchDiscoveryDocument(ctx, s)
		if err != nil {
			return nil, err
		}
		url = document.JWKSURL
	}
	body, err := c.httpGet(ctx, s, url)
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

func (c *Cache) fetchDiscoveryDocument(ctx context.Context, s keyLocation) (document discoveryDocument, err error) {
	url := cmp.Or(s.discoveryURL, strings.TrimSuffix(s.issuer, "/")+"/.well-known/openid-configuration")
	body, err := c.httpGet(ctx, s, url)
	if err == nil && (json.Unmarshal(body, &document) != nil || document.Issuer != s.issuer) {
		err = s.invalidIssuerError("%s describes the issuer %.200q; set the issuer to the exact iss claim of its tokens",
			url, document.Issuer)
	}
	return document, err
}

func (c *Cache) httpGet(ctx context.Context, s keyLocation, url string) ([]byte, error) {
	fetchError := func(cause any) error {
		return fmt.Errorf("fetch keys of issuer %q: %v", s.issuer, cause)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err := cmp.Or(rbac.CheckProviderURL(url), err); err != nil {
		return nil, s.invalidIssuerError("%v", err)
	}
	response, err := c.httpClient.Do(request)
	if rejection, ok := errors.AsType[forbiddenAddressError](err); ok {
		return nil, s.invalidIssuerError("%v", rejection)
	}
	if err != nil {
		return nil, fetchError(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes+1))
	switch status := response.StatusCode; {
	case status/100 == 3:
		return nil, s.invalidIssuerError(
			"%s redirects, which is not followed; set the final URL as discovery_url or jwks_url", url)
	case status == http.StatusNotFound:
		return nil, s.invalidIssuerError("%s returned 404; check the URL", url)
	case status != http.StatusOK:
		return nil, fetchError(fmt.Sprintf("%s returned status %d", url, status))
	case err != nil:
		return nil, fetchError(err)
	case len(body) > maxResponseBytes:
		return nil, s.invalidIssuerError("%s returned more than %d bytes; check the URL", url, maxResponseBytes)
	}
	return body, nil
}

// parseKeys parses a JSON Web Key Set. In a fetched set it skips private keys and, as RFC 7517
// recommends, unknown key types. In an inline set these are errors. An empty set is valid, because
// a provider may withdraw all its keys.
func (s keyLocation) parseKeys(text []byte) ([]jose.JSONWebKey, error) {
	// An array skips further elements. A slice of tiny elements would need 30 times the size of the text.
	var set struct{ Keys *[maxKeys + 1]json.RawMessage }
	if json.Unmarshal(text, &set) != nil || set.Keys == nil || set.Keys[maxKeys] != nil {
		return nil, s.invalidIssuerError(`the key set must be {"keys": [...]} with at most %d keys; check jwks or jwks_url`,
			maxKeys)
	}
	keys := []jose.JSONWebKey{}
	for i, raw := range set.Keys {
		if raw == nil {
			break
		}
		var k jose.JSONWebKey
		switch {
		case k.UnmarshalJSON(raw) == nil && k.IsPublic():
			public, isRSA := k.Key.(*rsa.PublicKey)
			if isRSA && public.N.BitLen() > maxRSAKeyBits || len(k.KeyID)+len(k.Algorithm)+len(k.Use) > maxKeyLabelBytes {
				return nil, s.invalidIssuerError("key %d is too large; use at most %d bits and an ID of less than %d bytes",
					i+1, maxRSAKeyBits, maxKeyLabelBytes)
			}
			keys = append(keys, jose.JSONWebKey{Key: k.Key, KeyID: k.KeyID, Algorithm: k.Algorithm, Use: k.Use})
		case s.inlineJWKS != "": // a secret would be stored in the catalog and the audit log
			return nil, s.invalidIssuerError("key %d of jwks is a secret or is malformed; provide public keys only", i+1)
		}
	}
	return keys, nil
}
