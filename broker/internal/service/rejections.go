package service

import (
	"fmt"
	"net/netip"
	"sync"
	"time"

	"felix/broker/health"
)

const (
	// maxRejectedClients limits the clients whose rejections are tracked separately. A tenant may add
	// a client only while it has fewer entries than are still free. Its further clients share one entry.
	maxRejectedClients = 256
	// maxRejectionReasonRunes limits the stored reason of a rejection, which may quote a client's
	// text.
	maxRejectionReasonRunes = 256
	// Clients with fewer than frequentRejections in a minute raise no problem of their own. Those of
	// one tenant are reported together once they have scatteredRejections in total.
	frequentRejections, scatteredRejections = 10, 50
	// Rejections are counted over a sliding window of one minute, which is divided into
	// rejectionBucketCount buckets of equal length.
	rejectionBucketCount    = 12
	rejectionBucketDuration = time.Minute / rejectionBucketCount
)

// A rejectionTable counts each client's authentication and authorization failures in the last minute.
type rejectionTable struct {
	mu            sync.Mutex
	byClient      map[clientKey]*rejectionHistory
	countByTenant map[string]int // number of entries in byClient
}

type clientKey struct{ tenant, name string }

// A rejectionHistory is a sliding window over the rejections of one client.
type rejectionHistory struct {
	latest        health.AuthRejection
	latestTime    time.Duration
	bucketCounts  [rejectionBucketCount]int // a ring, indexed by bucket number
	currentBucket int64                     // number of the current bucket
}

// advanceWindow moves the window to now and clears the buckets that have left it.
func (h *rejectionHistory) advanceWindow(now time.Duration) {
	current := int64(now / rejectionBucketDuration)
	h.currentBucket = max(h.currentBucket, current-rejectionBucketCount)
	for h.currentBucket < current {
		h.currentBucket++
		h.bucketCounts[h.currentBucket%rejectionBucketCount] = 0
	}
}

// RecordRejection counts a request that failed authentication or authorization.
func (s *Service) RecordRejection(r health.AuthRejection) {
	t := &s.rejections
	t.mu.Lock()
	defer t.mu.Unlock()
	r.Reason = health.Sanitize(fmt.Sprintf("%.*s", maxRejectionReasonRunes, r.Reason))
	key := clientKey{r.Tenant, r.Client}
	if t.byClient[key] == nil && t.countByTenant[r.Tenant] >= maxRejectedClients-len(t.byClient) {
		key = clientKey{tenant: r.Tenant}
		r = health.AuthRejection{Tenant: r.Tenant, Client: "other clients", Reason: r.Reason}
	}
	h := t.byClient[key]
	if h == nil {
		if t.byClient == nil {
			t.byClient = make(map[clientKey]*rejectionHistory)
			t.countByTenant = make(map[string]int)
		}
		t.countByTenant[key.tenant]++
		h = new(rejectionHistory)
		t.byClient[key] = h
	}
	h.latest = r
	h.latestTime = s.config.Cores.NowOffCore()
	h.advanceWindow(h.latestTime)
	h.bucketCounts[h.currentBucket%rejectionBucketCount]++
}

// RecordEviction counts a connection from addr that had not authenticated and was closed to admit
// another connection. port is "client", "admin" or "peer".
func (s *Service) RecordEviction(port string, addr netip.Addr) {
	s.RecordRejection(health.AuthRejection{
		Client:  fmt.Sprintf("%s on the %s port", addr, port),
		Reason:  "its connections do not authenticate, so they are closed to admit other connections",
		Evicted: true,
	})
}

// Rejections returns the latest rejection of each client that was rejected more than once in the
// last minute, with the number of its rejections. It also removes the entries of clients that were
// not rejected in that minute.
func (s *Service) Rejections() []health.AuthRejection {
	t, now := &s.rejections, s.config.Cores.NowOffCore()
	t.mu.Lock()
	defer t.mu.Unlock()
	var list []health.AuthRejection
	scattered := make(map[string]health.AuthRejection) // by tenant
	for key, h := range t.byClient {
		h.advanceWindow(now)
		r := h.latest
		r.SinceLastRejection = health.SecondsOf(now - h.latestTime)
		for _, n := range h.bucketCounts {
			r.Count += n
		}
		if key.tenant != "" && 0 < r.Count && r.Count < frequentRejections {
			scattered[key.tenant] = addToSummary(scattered[key.tenant], r)
		}
		switch {
		case r.Count == 0:
			delete(t.byClient, key)
			t.countByTenant[key.tenant]--
			if t.countByTenant[key.tenant] == 0 {
				delete(t.countByTenant, key.tenant)
			}
		case r.Count > 1:
			list = append(list, r)
		}
	}
	for _, summary := range scattered {
		if summary.Count >= scatteredRejections {
			list = append(list, summary)
		}
	}
	return list
}

// addToSummary adds the rejections of one client to the summary for its tenant.
func addToSummary(summary, r health.AuthRejection) health.AuthRejection {
	if summary.Count == 0 || r.SinceLastRejection < summary.SinceLastRejection {
		summary.Reason, summary.SinceLastRejection = r.Reason, r.SinceLastRejection
	}
	summary.Tenant = r.Tenant
	summary.Client = "a set of clients of tenant " + r.Tenant
	summary.Count += r.Count
	return summary
}
