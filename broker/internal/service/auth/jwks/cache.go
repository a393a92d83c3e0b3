package jwks

import (
	"context"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/internal/base/fair"
	"felix/broker/rbac"
)

const (
	refreshInterval               = 10 * time.Minute // between periodic fetches
	minFetchInterval              = 30 * time.Second // between retries, and between fetches that tokens trigger
	maxConcurrentFetches          = 8
	maxConcurrentFetchesPerTenant = 2
	// maxEntriesPerTenant leaves room for issuers that were tested but not added. Beyond it, the
	// tenant's oldest such entry is evicted.
	maxEntriesPerTenant = 2 * rbac.MaxIssuers
)

// Config configures a Cache.
type Config struct {
	Now func() time.Time
	// OnKeysChanged is called, with no lock held, when a fetch replaces a provider's keys with
	// different keys. The argument is the Tenant of the issuer.
	OnKeysChanged func(tenant string)
	// AllowLoopback permits providers on loopback addresses. AllowPrivate permits private and
	// loopback addresses.
	AllowLoopback, AllowPrivate bool
}

// A Cache fetches and caches the public keys of identity providers. It is safe for concurrent use.
type Cache struct {
	config     Config
	httpClient *http.Client
	ctx        context.Context // canceled by Close
	cancel     context.CancelFunc
	fetchSlots *fair.Semaphore // for running fetches, by tenant
	fetchers   sync.WaitGroup

	mu      sync.Mutex
	entries map[keyLocation]*cacheEntry
}

// A keyLocation identifies where an issuer's public keys come from. Tenants do not share cache
// entries, so that one tenant cannot delay or trigger the fetches of another tenant.
type keyLocation struct{ tenant, issuer, discoveryURL, jwksURL, inlineJWKS string }

func keyLocationOf(i *rbac.Issuer) keyLocation {
	return keyLocation{i.Tenant, i.URL, i.DiscoveryURL, i.JWKSURL, string(i.JWKS)}
}

// A cacheEntry holds the keys from one keyLocation and the state of their fetches. Cache.mu guards
// it.
type cacheEntry struct {
	keys                    []jose.JSONWebKey // replaced as a whole, never modified
	isConfigured            bool              // Refresh has seen the issuer in the catalog
	lastFetchErr            error
	lastFetchStart          time.Time
	lastTokenTriggeredFetch time.Time
	fetchDone               chan struct{} // closed when the running fetch ends; nil if none runs
}

// New returns an empty cache. The caller must call Close.
func New(config Config) *Cache {
	c := &Cache{config: config, entries: make(map[keyLocation]*cacheEntry)}
	c.fetchSlots = fair.NewSemaphore(fair.Limits{Slots: maxConcurrentFetches, SlotsPerOwner: maxConcurrentFetchesPerTenant})
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.httpClient = c.newHTTPClient()
	return c
}

// Close cancels all fetches and waits for them to end.
func (c *Cache) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.fetchers.Wait()
}

// Keys returns the issuer's cached keys without blocking. The caller must not modify them. If kid
// is not empty and matches no key, Keys starts a background fetch, at most once per
// minFetchInterval.
func (c *Cache) Keys(i *rbac.Issuer, kid string) []jose.JSONWebKey {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := keyLocationOf(i)
	p := c.getOrCreateEntry(s)
	if kid != "" && !slices.ContainsFunc(p.keys, func(k jose.JSONWebKey) bool { return k.KeyID == kid }) {
		now := c.config.Now()
		if now.Sub(p.lastTokenTriggeredFetch) < minFetchInterval {
			return p.keys
		}
		started := c.startFetch(s, p)
		if started {
			p.lastTokenTriggeredFetch = now
		}
	}
	return p.keys
}

// AwaitFetch waits for a running fetch of the issuer's keys, if any, and returns the error of the most
// recent fetch.
func (c *Cache) AwaitFetch(ctx context.Context, i *rbac.Issuer) error {
	c.mu.Lock()
	p := c.getOrCreateEntry(keyLocationOf(i))
	fetching := p.fetchDone
	c.mu.Unlock()
	if fetching != nil {
		select {
		case <-fetching:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return p.lastFetchErr
}

// FetchNow fetches the issuer's keys and waits for the result. The error wraps rbac.ErrInvalid if
// the issuer is misconfigured, but not if the provider is merely unreachable.
func (c *Cache) FetchNow(ctx context.Context, i *rbac.Issuer) ([]jose.JSONWebKey, error) {
	c.mu.Lock()
	c.evictUnconfigured(keyLocationOf(i))
	c.startFetch(keyLocationOf(i), c.getOrCreateEntry(keyLocationOf(i)))
	c.mu.Unlock()
	err := c.AwaitFetch(ctx, i)
	return c.Keys(i, ""), err
}

// evictUnconfigured makes room for an entry at the given location, if its tenant has
// maxEntriesPerTenant. The caller must hold mu.
func (c *Cache) evictUnconfigured(added keyLocation) {
	count := 0
	var oldest *cacheEntry
	var oldestLocation keyLocation
	for s, p := range c.entries {
		if s.tenant != added.tenant || s == added {
			continue
		}
		count++
		if !p.isConfigured && (oldest == nil || p.lastFetchStart.Before(oldest.lastFetchStart)) {
			oldest, oldestLocation = p, s
		}
	}
	if count >= maxEntriesPerTenant && oldest != nil {
		delete(c.entries, oldestLocation)
	}
}

// Refresh starts the periodic fetches that are due for the given issuers, and evicts all other
// issuers. The owner calls it every second.
func (c *Cache) Refresh(issuers []rbac.Issuer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.config.Now()
	wanted := make(map[keyLocation]bool, len(issuers))
	for i := range issuers {
		s := keyLocationOf(&issuers[i])
		wanted[s] = true
		p := c.getOrCreateEntry(s)
		if age := now.Sub(p.lastFetchStart); age >= refreshInterval || p.lastFetchErr != nil && age >= minFetchInterval {
			c.startFetch(s, p)
		}
	}
	for s, p := range c.entries {
		p.isConfigured = wanted[s]
		// a recently tested issuer may be added soon
		if !wanted[s] && now.Sub(p.lastFetchStart) >= minFetchInterval {
			delete(c.entries, s)
		}
	}
}

// DescribeFailedFetches returns a sorted description of each given issuer whose last fetch failed.
func (c *Cache) DescribeFailedFetches(issuers []rbac.Issuer) (list []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range issuers {
		if p := c.entries[keyLocationOf(&issuers[i])]; p != nil && p.lastFetchErr != nil {
			list = append(list, fmt.Sprintf("%v; its %d cached keys remain valid", p.lastFetchErr, len(p.keys)))
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// getOrCreateEntry returns the cache entry for a key location. For a new entry it parses the inline
// keys or starts a fetch. The caller must hold mu.
func (c *Cache) getOrCreateEntry(s keyLocation) *cacheEntry {
	p := c.entries[s]
	if p == nil {
		p = &cacheEntry{lastFetchStart: c.config.Now()}
		c.entries[s] = p
		if s.inlineJWKS != "" {
			p.keys, p.lastFetchErr = s.parseKeys([]byte(s.inlineJWKS))
		}
		c.startFetch(s, p)
	}
	return p
}

// startFetch starts a background fetch. It returns false if the keys are inline, a fetch is already
// running or the cache is closed. The caller must hold mu.
func (c *Cache) startFetch(s keyLocation, p *cacheEntry) bool {
	if s.inlineJWKS != "" || p.fetchDone != nil || c.ctx.Err() != nil {
		return false
	}
	done := make(chan struct{})
	p.fetchDone = done
	p.lastFetchStart = c.config.Now()
	c.fetchers.Go(func() {
		defer close(done)
		var keys []jose.JSONWebKey
		release, err := c.fetchSlots.Acquire(c.ctx, fair.Owner{Name: s.tenant})
		if err == nil {
			keys, err = c.fetch(s)
			release()
		}
		c.mu.Lock()
		changed := err == nil && p.keys != nil && !reflect.DeepEqual(keys, p.keys)
		p.fetchDone = nil
		p.lastFetchErr = err
		if err == nil {
			p.keys = keys
		}
		c.mu.Unlock()
		if changed {
			c.config.OnKeysChanged(s.tenant)
		}
	})
	return true
}
