package service

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/wal/record"
)

const (
	// MaxQuotaRate is the highest rate that a quota can have.
	MaxQuotaRate = 1 << 40
	// minDiskShareBytes is the disk space that a tenant may always use. On a nearly full disk, small
	// tenants get the error for a full disk instead of being named as offenders.
	minDiskShareBytes = 16 << 20
	// maxConfiguredQuotas limits the size of QuotaConfig.Tenants.
	maxConfiguredQuotas = 10_000
)

// The sources of a tenant's limits, as Service.Quota reports them.
const (
	QuotaFromDefault = "default"    // QuotaConfig.Default or QuotaConfig.Shared
	QuotaFromConfig  = "configured" // QuotaConfig.Tenants
	QuotaFromCatalog = "set"        // the catalog
	// QuotaFromShare means that only the tenant's fair share of the disk limits its stored bytes.
	QuotaFromShare = "fair_share"
)

// SharedQuota holds the limits that apply to each tenant while the broker has more than one tenant,
// unless the catalog has a limit for the tenant. The fields correspond to those of rbac.Quota.
// Package broker replaces zero fields with its defaults, and -1 means no limit.
type SharedQuota struct {
	Connections, Subscriptions                      int64
	Namespaces, Streams, Shards, AutoCreatedStreams int64
	Groups, Keys, RecordsInFlight, TransactionalIDs int64
	CatalogChangesPerSec                            int64
	// StoredBytes has no default. Without it, a tenant may use as much disk space as is still free.
	StoredBytes int64
}

// applyTo makes q the default limits of a table.
func (q SharedQuota) applyTo(table *quota.Table) {
	table.SetDefaultLimit(quota.Connections, q.Connections)
	table.SetDefaultLimit(quota.Subscriptions, q.Subscriptions)
	table.SetDefaultLimit(quota.Namespaces, q.Namespaces)
	table.SetDefaultLimit(quota.Streams, q.Streams)
	table.SetDefaultLimit(quota.Shards, q.Shards)
	table.SetDefaultLimit(quota.AutoCreatedStreams, q.AutoCreatedStreams)
	table.SetDefaultLimit(quota.Groups, q.Groups)
	table.SetDefaultLimit(quota.Keys, q.Keys)
	table.SetDefaultLimit(quota.RecordsInFlight, q.RecordsInFlight)
	table.SetDefaultLimit(quota.TransactionalIDs, q.TransactionalIDs)
	table.SetDefaultLimit(quota.CatalogChanges, q.CatalogChangesPerSec)
	table.SetDefaultLimit(quota.StoredBytes, q.StoredBytes)
}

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

// QuotaConfig holds the quotas from the broker's configuration.
type QuotaConfig struct {
	// Default applies to tenants that are not in Tenants. The zero value means no limit.
	Default Quota
	// Tenants holds the quotas of individual tenants. A zero Quota exempts a tenant from Default.
	Tenants map[string]Quota
	// Burst is how much unused rate an idle tenant can accumulate, expressed as a duration at that
	// rate. It ranges from 1 ms to 1 h. Zero means 1 s.
	Burst time.Duration
	// Shared holds the default limits on everything except the publish and delivery rates.
	Shared SharedQuota
}

// Validate returns an error that names every invalid value of c.
func (c QuotaConfig) Validate() error {
	var problems []error
	if c.Burst < 0 || c.Burst > time.Hour || c.Burst != 0 && c.Burst < time.Millisecond {
		problems = append(problems,
			fmt.Errorf("the burst of the publish quotas is %v; it must be from 1 ms to 1 h", c.Burst))
	}
	if err := c.Default.validate(); err != nil {
		problems = append(problems,
			fmt.Errorf("the publish rates of tenant_quota are %w", err))
	}
	if len(c.Tenants) > maxConfiguredQuotas {
		problems = append(problems, fmt.Errorf("Quotas.Tenants names %d tenants; the limit is %d",
			len(c.Tenants), maxConfiguredQuotas))
	}
	for name, q := range c.Tenants {
		if err := q.validate(); err != nil {
			problems = append(problems, fmt.Errorf("Quotas.Tenants gives tenant %q %w", name, err))
		}
		if record.CheckName("tenant", name) != nil {
			problems = append(problems,
				fmt.Errorf("Quotas.Tenants names %q, which is not a valid tenant name", name))
		}
	}
	return errors.Join(problems...)
}

// Usage is a tenant's current use of the resources whose quotas apply to all brokers together.
// Brokers exchange it as JSON.
type Usage struct {
	// The rates are per second and cover the last second. A rate is measured only if it has a limit.
	PublishBytesPerSec   int64 `json:"bytes_per_sec,omitempty"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec,omitempty"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec,omitempty"`

	Connections   int64 `json:"connections,omitempty"`
	Subscriptions int64 `json:"subscriptions,omitempty"`
	StoredBytes   int64 `json:"stored_bytes,omitempty"`
}

// plus returns u with the usage on another broker added.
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
	used := a.usedRates()
	used.Connections = a.Usage.Used(quota.Connections)
	used.Subscriptions = a.Usage.Used(quota.Subscriptions)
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

// A QuotaReport describes the limits and the usage of a tenant.
type QuotaReport struct {
	Stored    rbac.Quota // the quota in the catalog
	Effective rbac.Quota // the limits that apply; 0 means unlimited
	// Sources holds the source of each effective limit, keyed as in rbac.Quota.Fields.
	Sources map[string]string
	// Used holds the usage of each limit. The rate of catalog changes is not measured.
	Used rbac.Quota
}

// ByteRates returns the bytes per second that a tenant may publish and receive on all brokers together. Zero means no
// limit. Unlike Quota, it does not visit the tenant's shards.
func (s *Service) ByteRates(tenant string) (publishBytesPerSec, deliverBytesPerSec int64) {
	t := &s.accounts
	stored := t.storedQuota(tenant)
	t.mu.Lock()
	defer t.mu.Unlock()
	publish, deliver := t.effectiveRates(tenant, stored)
	return publish.Bytes, deliver.Bytes
}

// Quota returns a tenant's limits and usage.
func (s *Service) Quota(tenant string) QuotaReport {
	a := s.acquireAccount(tenant)
	t := &s.accounts
	defer t.release(a)
	report := QuotaReport{Stored: t.storedQuota(tenant), Sources: map[string]string{}}
	t.mu.Lock()
	publish, deliver := t.effectiveRates(tenant, report.Stored)
	_, isConfigured := t.config.Tenants[tenant]
	t.mu.Unlock()

	report.Effective = rbac.Quota{
		PublishBytesPerSec: publish.Bytes, PublishRecordsPerSec: publish.Records, DeliverBytesPerSec: deliver.Bytes,
	}
	for r, limit := range catalog.QuotaFields(&report.Effective) {
		*limit = a.Usage.Limit(r)
	}
	for name, limit := range rbac.QuotaFields(&report.Stored) {
		isPublishRate := limit == &report.Stored.PublishBytesPerSec || limit == &report.Stored.PublishRecordsPerSec
		switch {
		case *limit != 0:
			report.Sources[name] = QuotaFromCatalog
		case isPublishRate && isConfigured:
			report.Sources[name] = QuotaFromConfig
		case limit == &report.Stored.StoredBytes && a.hasDiskShare():
			report.Sources[name] = QuotaFromShare
		default:
			report.Sources[name] = QuotaFromDefault
		}
	}

	for r, used := range catalog.QuotaFields(&report.Used) {
		*used = a.Usage.Used(r)
	}
	total := a.localUsage().plus(a.remoteUsage())
	s.addStorageUsage(map[string]*Usage{tenant: &total})
	report.Used.PublishBytesPerSec = total.PublishBytesPerSec
	report.Used.PublishRecordsPerSec = total.PublishRecordsPerSec
	report.Used.DeliverBytesPerSec = total.DeliverBytesPerSec
	report.Used.Connections = total.Connections
	report.Used.Subscriptions = total.Subscriptions
	report.Used.StoredBytes = total.StoredBytes
	return report
}

// addStorageUsage adds the bytes that each tenant in usage stores in the shards that this broker serves to its entry.
// It returns the part of them that the object store has, and that therefore needs no space on the disk.
func (s *Service) addStorageUsage(usage map[string]*Usage) (uploadedBytes map[string]int64) {
	uploadedBytes = make(map[string]int64)
	for tenant, used := range usage {
		used.StoredBytes += s.config.Tenants.Tenant(tenant).Used(quota.StoredBytes) // its Kafka groups
	}
	for _, d := range []*catalog.Directory{&s.catalog.Streams, &s.catalog.Caches} {
		d.Each(func(stream *shard.Stream) bool {
			if used := usage[stream.Config.Tenant]; used != nil {
				for _, sh := range stream.Shards() {
					used.StoredBytes += inspect.StoredBytes(sh) + sh.KeyedStateBytesOffCore()
					if stream.Tiering().IsUsed() && sh.ServedLocally() {
						tiering := inspect.LocalTiering(sh)
						used.StoredBytes += tiering.RemoteBytes
						uploadedBytes[stream.Config.Tenant] += tiering.RemoteBytes + tiering.DroppableBytes
					}
				}
			}
			return true
		})
	}
	return uploadedBytes
}

// MeasureUsage samples the rates of all tenants and checks their storage quotas. The broker calls it
// once per second, so a storage quota is lifted up to a second late. See also admitStorage.
func (s *Service) MeasureUsage() {
	t := &s.accounts
	var limited []*Account
	t.mu.Lock()
	for _, a := range t.byTenant {
		a.sample()
		a.sampleIdentities()
		wasLimited := a.storageQuotaReached.Load() || a.diskShareReached.Load() ||
			a.Usage.Limit(quota.DeadLetterBytes) > 0
		if a.hasStorageQuota() || a.hasDiskShare() || wasLimited {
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
	if a.hasStorageQuota() {
		a.initialStorageCheck.Do(func() { s.updateStorageQuotaState(a) })
	}
	return a
}

const (
	// minStorageCheckBytes is the least that a tenant must write to cause an early check, which visits all streams.
	minStorageCheckBytes = 1 << 20
	// maxCountedStorageBytes is about the most that a broker writes between two periodic checks. The writes of a
	// tenant with more space left are not counted, so that the cores do not contend for the counter.
	maxCountedStorageBytes = 4 << 30
	// minHoldDivisor gives the part of a storage limit that a tenant's open transactions may always hold back.
	minHoldDivisor = 16
)

// updateStorageQuotaState compares the stored bytes of each account with its quota, or with
// the free disk space.
func (s *Service) updateStorageQuotaState(accounts ...*Account) {
	if len(accounts) == 0 {
		return
	}
	usage := make(map[string]*Usage)
	for _, a := range accounts {
		usage[a.tenant] = new(Usage)
	}
	uploadedBytes := s.addStorageUsage(usage)
	var freeBytes int64
	var freeIsKnown bool
	if s.config.FreeDiskBytes != nil {
		freeBytes, freeIsKnown = s.config.FreeDiskBytes()
	}
	// The lock keeps an account from being marked as full just after its quota was removed.
	s.accounts.mu.Lock()
	defer s.accounts.mu.Unlock()
	for _, a := range accounts {
		limit, local := a.Usage.Limit(quota.StoredBytes), usage[a.tenant].StoredBytes
		left := limit - local - a.remoteUsage().StoredBytes
		a.storageQuotaReached.Store(limit > 0 && left <= 0)
		if limit > 0 && left < maxCountedStorageBytes {
			a.bytesUntilStorageCheck.Store(max(left, minStorageCheckBytes))
		} else {
			a.bytesUntilStorageCheck.Store(0)
		}
		var shareBytes int64 // 0 means unlimited
		if freeIsKnown && a.hasDiskShare() {
			shareBytes = max(freeBytes, minDiskShareBytes)
		}
		a.diskShareReached.Store(shareBytes > 0 && local-uploadedBytes[a.tenant] > shareBytes)
		a.Usage.SetLimit(quota.DeadLetterBytes, shareBytes)
		if limit == 0 {
			limit, left = shareBytes, shareBytes-local+uploadedBytes[a.tenant]
		}
		if limit > 0 {
			a.holdLimitBytes.Store(max(left, limit/minHoldDivisor, 1))
		} else {
			a.holdLimitBytes.Store(0)
		}
	}
}

// ExchangeUsageWithPeers makes quotas apply to the cluster as a whole. exchange sends this broker's
// usage report to the other brokers and returns their reports. Call it after MeasureUsage.
func (s *Service) ExchangeUsageWithPeers(exchange func(report []byte) [][]byte) {
	t := &s.accounts
	local := map[string]*Usage{}
	t.mu.Lock()
	for tenant, a := range t.byTenant {
		// Idle tenants are left out, because the report is sent with every heartbeat.
		if used := a.localUsage(); used != (Usage{}) || a.hasStorageQuota() {
			local[tenant] = &used
		}
	}
	t.mu.Unlock()
	var ownReport []byte
	if len(local) > 0 {
		s.addStorageUsage(local)
	}
	t.addIdentityUsage(local)
	if len(local) > 0 {
		ownReport, _ = json.Marshal(local) // cannot fail for a map of integer fields
	}

	reports := exchange(ownReport)
	remote := map[string]Usage{}
	for _, report := range reports {
		var byTenant map[string]Usage
		_ = json.Unmarshal(report, &byTenant) // an empty report has no tenants
		for tenant, used := range byTenant {
			remote[tenant] = remote[tenant].plus(used)
			if isIdentity := strings.Contains(tenant, "/"); !isIdentity && local[tenant] == nil {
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
		a.updateShares(used, brokers)
		for _, r := range a.ratesByPrincipal {
			r.updateShares(remote[r.reportKey()], brokers)
		}
	}
}

// IsAtStorageLimit reports whether a tenant's publishes are rejected because of its storage quota or its fair share of
// the disk. It is safe for concurrent use.
func (s *Service) IsAtStorageLimit(tenant string) bool {
	s.accounts.mu.Lock()
	defer s.accounts.mu.Unlock()
	a := s.accounts.byTenant[tenant]
	return a != nil && (a.storageQuotaReached.Load() || a.diskShareReached.Load())
}

// HoldLimitBytes implements diskguard.Config.TenantLimitBytes. A limit is the space that the tenant had left at the
// last check, but at least a sixteenth of its quota or share. It is safe for concurrent use.
func (s *Service) HoldLimitBytes(tenant string) (quotaBytes, shareBytes int64) {
	s.accounts.mu.Lock()
	defer s.accounts.mu.Unlock()
	switch a := s.accounts.byTenant[tenant]; {
	case a == nil:
	case a.hasStorageQuota():
		return cmp.Or(a.holdLimitBytes.Load(), math.MaxInt64), math.MaxInt64
	case a.hasDiskShare():
		return math.MaxInt64, cmp.Or(a.holdLimitBytes.Load(), math.MaxInt64)
	}
	return math.MaxInt64, math.MaxInt64
}
