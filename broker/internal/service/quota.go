package service

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/wal/record"
)

const (
	// MaxQuotaRate is the highest rate that a quota can have.
	MaxQuotaRate = 1 << 40
	// maxConfiguredQuotas limits the size of QuotaConfig.Tenants.
	maxConfiguredQuotas = 10_000
)

// The sources of a tenant's quota, as Service.Quota reports them.
const (
	QuotaFromDefault = "default"    // QuotaConfig.Default
	QuotaFromConfig  = "configured" // QuotaConfig.Tenants
	QuotaFromCatalog = "set"        // the catalog; publish rates that are 0 there come from QuotaConfig
)

// A Quota limits a tenant's publish rate, counting publishes whether or not they request an ack. It
// applies unless the catalog has a rate for the tenant. A zero field means no limit.
type Quota struct {
	BytesPerSec int64 // bytes of publish requests per second
	MsgsPerSec  int64 // records per second
}

func (q Quota) validate() error {
	if q.BytesPerSec < 0 || q.BytesPerSec > MaxQuotaRate || q.MsgsPerSec < 0 || q.MsgsPerSec > MaxQuotaRate {
		return fmt.Errorf("%d bytes and %d records per second; each must be from 0 (unlimited) to %d",
			q.BytesPerSec, q.MsgsPerSec, int64(MaxQuotaRate))
	}
	return nil
}

// QuotaConfig holds the publish quotas from the broker's configuration.
type QuotaConfig struct {
	// Default applies to tenants that are not in Tenants. The zero value means no limit.
	Default Quota
	// Tenants holds the quotas of individual tenants. A zero Quota exempts a tenant from Default.
	Tenants map[string]Quota
	// Burst is how much unused rate an idle tenant can accumulate, expressed as a duration at that
	// rate. It ranges from 1 ms to 1 h. Zero means 1 s.
	Burst time.Duration
}

// Validate returns an error that names every invalid value of c.
func (c QuotaConfig) Validate() error {
	var problems []error
	if c.Burst < 0 || c.Burst > time.Hour || c.Burst != 0 && c.Burst < time.Millisecond {
		problems = append(problems, fmt.Errorf("tenant_publish_burst_ms is %v; it must be from 1 ms to 1 h", c.Burst))
	}
	if err := c.Default.validate(); err != nil {
		problems = append(problems,
			fmt.Errorf("tenant_publish_bytes_per_sec and tenant_publish_msgs_per_sec are %w", err))
	}
	if len(c.Tenants) > maxConfiguredQuotas {
		problems = append(problems, fmt.Errorf("tenant_publish_quotas names %d tenants; the limit is %d",
			len(c.Tenants), maxConfiguredQuotas))
	}
	for name, q := range c.Tenants {
		if err := q.validate(); err != nil {
			problems = append(problems, fmt.Errorf("tenant_publish_quotas gives tenant %q %w", name, err))
		}
		if record.CheckName("tenant", name) != nil {
			problems = append(problems,
				fmt.Errorf("tenant_publish_quotas names %q, which is not a valid tenant name", name))
		}
	}
	return errors.Join(problems...)
}

// Usage is a tenant's current use of the resources that quotas limit. Brokers exchange it as JSON.
type Usage struct {
	// The rates are per second and cover the last second. A rate is measured only if it has a limit.
	PublishBytesPerSec   int64 `json:"bytes_per_sec,omitempty"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec,omitempty"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec,omitempty"`

	Connections   int64 `json:"connections"`
	Subscriptions int64 `json:"subscriptions"`
	Streams       int64 `json:"streams"` // includes caches
	Shards        int64 `json:"shards"`
	StoredBytes   int64 `json:"stored_bytes"`
}

// plus returns u with the usage on another broker added. It does not add streams and shards,
// because every broker counts all of them.
func (u Usage) plus(other Usage) Usage {
	u.PublishBytesPerSec += other.PublishBytesPerSec
	u.PublishRecordsPerSec += other.PublishRecordsPerSec
	u.DeliverBytesPerSec += other.DeliverBytesPerSec
	u.Connections += other.Connections
	u.Subscriptions += other.Subscriptions
	u.StoredBytes += other.StoredBytes
	return u
}

// localUsage returns the tenant's rates, connections and subscriptions on this broker.
func (a *Account) localUsage() Usage {
	used := Usage{Connections: a.connections.Load(), Subscriptions: a.subscriptions.Load()}
	if rate := a.publishLimiter.Load(); rate != nil {
		used.PublishBytesPerSec, used.PublishRecordsPerSec = rate.UsedLastSecond().Bytes, rate.UsedLastSecond().Records
	}
	if rate := a.deliveryLimiter.Load(); rate != nil {
		used.DeliverBytesPerSec = rate.UsedLastSecond().Bytes
	}
	return used
}

// remoteUsage returns the tenant's usage on the other brokers, as of the last ExchangeUsageWithPeers.
func (a *Account) remoteUsage() Usage {
	if used := a.peerUsage.Load(); used != nil {
		return *used
	}
	return Usage{}
}

// SetQuotas replaces the configured quotas. c must be valid.
func (s *Service) SetQuotas(c QuotaConfig) { s.accounts.configure(c) }

// ReloadQuota reloads a tenant's quota from the catalog. Sessions that were waiting for a rate that
// has changed continue immediately.
func (s *Service) ReloadQuota(tenant string) {
	t := &s.accounts
	t.mu.Lock()
	defer t.mu.Unlock()
	if a := t.byTenant[tenant]; a != nil {
		t.applyQuota(a)
	}
}

// Quota returns a tenant's effective quota, the source of that quota, and the tenant's usage.
func (s *Service) Quota(tenant string) (quota rbac.Quota, source string, used Usage) {
	t := &s.accounts
	t.mu.Lock()
	quota, source = t.effectiveQuota(tenant)
	if a := t.byTenant[tenant]; a != nil {
		used = a.localUsage().plus(a.remoteUsage())
	}
	t.mu.Unlock()
	s.addStorageUsage(map[string]*Usage{tenant: &used})
	return quota, source, used
}

// TakeQuotaHits returns, by tenant, how often a quota has delayed or rejected a request since the
// previous call.
func (s *Service) TakeQuotaHits() map[string]uint64 {
	t := &s.accounts
	t.mu.Lock()
	defer t.mu.Unlock()
	hits := map[string]uint64{}
	for tenant, a := range t.byTenant {
		c := &a.counters
		total := c.quotaRejected.Load() + c.quotaWaits.Load() + c.quotaShed.Load() + c.otherQuotaHits.Load()
		if total > a.reportedQuotaHits {
			hits[tenant] = total - a.reportedQuotaHits
			a.reportedQuotaHits = total
		}
	}
	return hits
}

// addStorageUsage adds the streams, shards and stored bytes of each tenant in usage to its entry.
func (s *Service) addStorageUsage(usage map[string]*Usage) {
	for _, c := range []*catalog.Catalog{s.streamCatalog, s.cacheCatalog} {
		c.EachStream(func(stream *shard.Stream) bool {
			if used := usage[stream.Config.Tenant]; used != nil {
				used.Streams++
				used.Shards += int64(len(stream.Shards))
				for _, sh := range stream.Shards {
					used.StoredBytes += sh.StoredBytesOffCore()
				}
			}
			return true
		})
	}
}

// MeasureUsage samples the rates of all tenants and checks their storage quotas. The broker calls it
// once per second, so a storage quota takes effect, and is lifted, up to a second late.
func (s *Service) MeasureUsage() {
	t := &s.accounts
	var limited []*Account
	t.mu.Lock()
	for _, a := range t.byTenant {
		for _, rate := range []*flow.Quota{a.publishLimiter.Load(), a.deliveryLimiter.Load()} {
			if rate != nil {
				rate.SampleUsage()
			}
		}
		if a.quota.Load().StoredBytes > 0 {
			limited = append(limited, a)
		}
	}
	t.mu.Unlock()
	s.updateStorageQuotaState(limited...)
}

// acquireAccount returns the account of a tenant, which the caller must release. It checks the
// storage quota of a new account immediately, so that the first publish cannot bypass it.
func (s *Service) acquireAccount(tenant string) *Account {
	a := s.accounts.acquire(tenant)
	if a.quota.Load().StoredBytes > 0 {
		a.initialStorageCheck.Do(func() { s.updateStorageQuotaState(a) })
	}
	return a
}

// updateStorageQuotaState compares the stored bytes of each account with its quota.
func (s *Service) updateStorageQuotaState(accounts ...*Account) {
	if len(accounts) == 0 {
		return
	}
	usage := make(map[string]*Usage)
	for _, a := range accounts {
		usage[a.tenant] = new(a.remoteUsage())
	}
	s.addStorageUsage(usage)
	// The lock keeps an account from being marked as full just after its quota was removed.
	s.accounts.mu.Lock()
	defer s.accounts.mu.Unlock()
	for _, a := range accounts {
		limit := a.quota.Load().StoredBytes
		a.storageQuotaReached.Store(limit > 0 && usage[a.tenant].StoredBytes >= limit)
	}
}

// ExchangeUsageWithPeers makes quotas apply to the cluster as a whole. exchange sends this broker's
// usage report to the other brokers and returns their reports. Call it after MeasureUsage.
func (s *Service) ExchangeUsageWithPeers(exchange func(report []byte) [][]byte) {
	t := &s.accounts
	local := map[string]*Usage{}
	t.mu.Lock()
	for tenant, a := range t.byTenant {
		if *a.quota.Load() != (rbac.Quota{}) {
			local[tenant] = new(a.localUsage())
		}
	}
	t.mu.Unlock()
	var ownReport []byte
	if len(local) > 0 {
		s.addStorageUsage(local)
		ownReport, _ = json.Marshal(local) // cannot fail for a map of integer fields
	}

	reports := exchange(ownReport)
	remote := map[string]Usage{}
	for _, report := range reports {
		var byTenant map[string]Usage
		_ = json.Unmarshal(report, &byTenant) // an empty report has no tenants
		for tenant, used := range byTenant {
			remote[tenant] = remote[tenant].plus(used)
			if local[tenant] == nil {
				// Create the account, so that future reports include the tenant's storage on this
				// broker.
				t.release(t.acquire(tenant))
			}
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	brokers := 1 + len(reports)
	for tenant, a := range t.byTenant {
		used := remote[tenant]
		a.peerUsage.Store(&used)
		if rate := a.publishLimiter.Load(); rate != nil {
			rate.UpdateLocalShare(flow.Volume{Bytes: used.PublishBytesPerSec, Records: used.PublishRecordsPerSec}, brokers)
		}
		if rate := a.deliveryLimiter.Load(); rate != nil {
			rate.UpdateLocalShare(flow.Volume{Bytes: used.DeliverBytesPerSec}, brokers)
		}
	}
}
