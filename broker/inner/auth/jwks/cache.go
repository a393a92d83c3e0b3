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

	"felix/broker/rbac"
)

const (
	refreshInterval      = 10 * time.Minute
	minFetchInterval     = 30 * time.Second
	maxConcurrentFetches = 8
)

// Config is what a Cache is given.
type Config struct {
	Now func() time.Time
	// OnKeysChanged is called, without a lock, when a provider has other keys than before.
	OnKeysChanged func()
	// AllowLoopback and Private let providers have such addresses.
	AllowLoopback, AllowPrivate bool
}

// A Cache holds the keys of providers.
type Cache struct {
	config     Config
	http       *http.Client
	ctx        context.Context // ends with Close
	cancel     context.CancelFunc
	fetchSlots chan struct{} // one for each fetch that runs
	fetchers   sync.WaitGroup

	mu        sync.Mutex
	providers map[source]*provider
}

// A source is all that says where the keys of an issuer come from. Tenants that agree on it share them.
type source struct{ issuer, discoveryURL, keysURL, inline string }

func sourceOf(i *rbac.Issuer) source {
	return source{i.URL, i.DiscoveryURL, i.JWKSURL, string(i.JWKS)}
}

// A provider is what is known of a source. Cache.mu guards it.
type provider struct {
	keys                    []jose.JSONWebKey // replaced, never changed
	err                     error             // of the last fetch
	lastFetchStart          time.Time         // when that began
	lastTokenTriggeredFetch time.Time         // when a token has last caused one
	fetchDone               chan struct{}     // closed when the fetch ends that is under way; nil without one
}

// New returns an empty cache. Close must follow.
func New(config Config) *Cache {
	c := &Cache{config: config, fetchSlots: make(chan struct{}, maxConcurrentFetches), providers: make(map[source]*provider)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.http = c.newClient()
	return c
}

// Close ends the fetches and waits for them.
func (c *Cache) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.fetchers.Wait()
}

// Keys returns what is known of an issuer's keys. It has them fetched when they lack the one with the id kid, unless
// that is empty.
func (c *Cache) Keys(i *rbac.Issuer, kid string) []jose.JSONWebKey {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := sourceOf(i)
	p := c.getOrCreateProvider(s)
	if kid != "" && !slices.ContainsFunc(p.keys, func(k jose.JSONWebKey) bool { return k.KeyID == kid }) {
		if now := c.config.Now(); now.Sub(p.lastTokenTriggeredFetch) >= minFetchInterval && c.startFetch(s, p) {
			p.lastTokenTriggeredFetch = now
		}
	}
	return p.keys
}

// Await waits for a fetch of an issuer's keys that is under way, and returns the error of the last one.
func (c *Cache) Await(ctx context.Context, i *rbac.Issuer) error {
	c.mu.Lock()
	p := c.getOrCreateProvider(sourceOf(i))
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
	return p.err
}

// FetchNow fetches an issuer's keys now. The error wraps rights.ErrInvalid when the issuer has to be corrected, and does not
// when the provider is away.
func (c *Cache) FetchNow(ctx context.Context, i *rbac.Issuer) ([]jose.JSONWebKey, error) {
	c.mu.Lock()
	c.startFetch(sourceOf(i), c.getOrCreateProvider(sourceOf(i)))
	c.mu.Unlock()
	err := c.Await(ctx, i)
	return c.Keys(i, ""), err
}

// Refresh renews the keys of these issuers where that is due, and forgets those of others. It is called every second.
func (c *Cache) Refresh(issuers []rbac.Issuer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, wanted := c.config.Now(), make(map[source]bool, len(issuers))
	for i := range issuers {
		s := sourceOf(&issuers[i])
		wanted[s] = true
		p := c.getOrCreateProvider(s)
		if age := now.Sub(p.lastFetchStart); age >= refreshInterval || p.err != nil && age >= minFetchInterval {
			c.startFetch(s, p)
		}
	}
	for s, p := range c.providers {
		if !wanted[s] && now.Sub(p.lastFetchStart) >= minFetchInterval { // one that was just tried is about to be added
			delete(c.providers, s)
		}
	}
}

// FetchErrors names those of the issuers whose last fetch has failed.
func (c *Cache) FetchErrors(issuers []rbac.Issuer) (list []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range issuers {
		if p := c.providers[sourceOf(&issuers[i])]; p != nil && p.err != nil {
			list = append(list, fmt.Sprintf("%v; its last %d keys still count", p.err, len(p.keys)))
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// getOrCreateProvider returns that of a source; a new one has its keys on their way. The mutex is held.
func (c *Cache) getOrCreateProvider(s source) *provider {
	p := c.providers[s]
	if p == nil {
		p = &provider{lastFetchStart: c.config.Now()}
		c.providers[s] = p
		if s.inline != "" {
			p.keys, p.err = s.parseKeys([]byte(s.inline))
		}
		c.startFetch(s, p)
	}
	return p
}

// startFetch begins a fetch, and returns false when there is none to make or one under way. The mutex is held.
func (c *Cache) startFetch(s source, p *provider) bool {
	if s.inline != "" || p.fetchDone != nil || c.ctx.Err() != nil {
		return false
	}
	done := make(chan struct{})
	p.fetchDone, p.lastFetchStart = done, c.config.Now()
	c.fetchers.Go(func() {
		defer close(done)
		c.fetchSlots <- struct{}{}
		keys, err := c.fetch(s)
		<-c.fetchSlots
		c.mu.Lock()
		changed := err == nil && p.keys != nil && !reflect.DeepEqual(keys, p.keys)
		if p.fetchDone, p.err = nil, err; err == nil {
			p.keys = keys
		}
		c.mu.Unlock()
		if changed {
			c.config.OnKeysChanged()
		}
	})
	return true
}
