package catalog

import (
	"fmt"
	"unicode/utf8"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
)

// The defaults of the limits on object counts in Config.
const (
	defaultMaxTenants            = 4096
	defaultMaxNamespaces         = 16384
	defaultMaxStreams            = 65536
	defaultMaxAutoCreatedStreams = 1024
	defaultMaxTotalShards        = 131072
)

// Limits on individual text fields, in bytes. Longer text is rejected with ErrInvalid.
const (
	maxDisplayNameBytes = 256
	maxRegionBytes      = 128
)

// Limits on the size of the whole catalog, in bytes of JSON. They are needed because every broker
// holds the catalog in memory, and the limits on object counts and field lengths alone would allow
// a far larger catalog. A command that would exceed one of these limits is rejected with a
// *LimitError.
const (
	// maxTotalTextBytes limits all display names, regions, topic settings and lists of settled groups together.
	maxTotalTextBytes = 8 << 20
	// maxAccessControlBytesPerTenant limits the rules, groupings, keys, issuers and denylist of one
	// tenant, and maxAccessControlBytesAllTenants limits their total over all tenants. Revocations
	// may exceed these limits by a quarter, so that an administrator can lock out a leaked credential
	// even if the catalog is full.
	maxAccessControlBytesPerTenant  = 8 << 20
	maxAccessControlBytesAllTenants = 32 << 20
	revocationReserveDivisor        = 4
)

// accessChangeOverheadBytes is the most by which an access change can grow a tenant's JSON beyond
// the size of the change itself. It covers added revisions and field names.
const accessChangeOverheadBytes = 256

// checkTextField returns an error that wraps ErrInvalid if a text field is too long or is not UTF-8,
// which the journal's JSON would change silently.
func checkTextField(field, text string, limitBytes int) error {
	if len(text) > limitBytes {
		return fmt.Errorf("%w %s %.32q...: it has %d bytes; use at most %d",
			ErrInvalid, field, text, len(text), limitBytes)
	}
	if !utf8.ValidString(text) {
		return fmt.Errorf("%w %s %q: use valid UTF-8", ErrInvalid, field, text)
	}
	return nil
}

func checkDisplayName(name string) error {
	return checkTextField("display name", name, maxDisplayNameBytes)
}

// encodedTextBytes returns the number of bytes that the given fields count towards maxTotalTextBytes.
func encodedTextBytes(fields ...string) (n int) {
	for _, field := range fields {
		if field != "" {
			n += len(mustMarshalJSON(field))
		}
	}
	return n
}

func streamTextBytes(cfg *model.StreamConfig, settings model.Settings) int {
	return encodedTextBytes(cfg.Region, settings.DisplayName, settings.Retention.SettledGroups,
		string(settings.TopicConfig))
}

// checkSizeLimits returns a *LimitError if e would take the catalog over a limit in bytes, or its
// tenant over a fair share of that limit. An entry that adds nothing always passes.
func (q *Quotas) checkSizeLimits(e *entry) error {
	st, tenant, added := q.catalog.state, e.Tenant, 0
	switch e.Op {
	case opChangeAccess:
		return st.checkAccessStateSize(st.tenants.byName[e.Tenant], e.AccessChange)
	case opCreateTenant, opCreateNamespace:
		added = encodedTextBytes(e.DisplayName)
	case opCreateStream:
		tenant = e.Config.Tenant
		added = streamTextBytes(e.Config, e.Config.Settings())
	case opPatchStream:
		s := st.streams[e.StreamID]
		tenant = s.Config.Tenant
		added = streamTextBytes(&s.Config, *e.Settings) - streamTextBytes(&s.Config, s.Settings())
	}
	if added <= 0 {
		return nil
	}
	const resource = "bytes of display names, regions, topic settings and settled groups"
	const hint = "omit this text, or delete objects that have such text"
	free := maxTotalTextBytes - st.totalTextBytes
	if added > free {
		return &LimitError{Resource: resource, Limit: maxTotalTextBytes, Hint: hint}
	}
	if t := st.tenants.byName[tenant]; t != nil && st.isShared() && t.textBytes+added > free {
		q.catalog.cfg.Tenants.Tenant(tenant).RecordHit(quota.CatalogText)
		return &LimitError{Resource: resource + " in the tenant's fair share", Limit: max(t.textBytes, free), Hint: hint}
	}
	return nil
}

// An accessStateSize is an upper bound on the size of a tenant's access state as JSON. Measuring takes
// time in proportion to the size, so it is done only when the bound reaches a limit.
type accessStateSize struct {
	bytes   int
	isExact bool
	// measuredBytes is the result of the latest measurement, or 0 if there was none.
	measuredBytes int
	// measurementCount keeps concurrent measurements from correcting the same bound twice.
	measurementCount int
}

// estimateAccessChangeBytes returns an upper bound on the growth of a tenant's access state caused
// by c.
func estimateAccessChangeBytes(c *rbac.Change) int {
	return len(mustMarshalJSON(c)) + accessChangeOverheadBytes
}

// measureStates replaces upper bounds with exact sizes if the bounds would reject a change to
// the tenant. It encodes the access states without holding a lock.
func (a *Access) measureStates(target *tenant, change *rbac.Change) {
	c := a.catalog
	type measurement struct {
		tenant *tenant
		access *rbac.Tenant
		size   accessStateSize
	}
	var pending []measurement
	c.stateMu.RLock()
	if c.state.checkAccessStateSize(target, change) != nil {
		free := maxAccessControlBytesAllTenants - c.state.totalAccessStateBytes()
		nearTotalLimit := target.accessStateSize.bytes+estimateAccessChangeBytes(change) > free
		for _, t := range c.state.tenants.byName {
			if (t == target || nearTotalLimit) && t.access != nil && !t.accessStateSize.isExact {
				pending = append(pending, measurement{t, t.access, t.accessStateSize})
			}
		}
	}
	c.stateMu.RUnlock()
	for _, m := range pending {
		exactBytes := len(mustMarshalJSON(m.access))
		c.mu.Lock()
		c.stateMu.Lock()
		size := &m.tenant.accessStateSize
		if size.measurementCount == m.size.measurementCount {
			size.bytes += exactBytes - m.size.bytes // keeps the estimates of changes made in the meantime
			size.isExact = m.tenant.access == m.access
			size.measuredBytes = exactBytes
			size.measurementCount++
		}
		c.stateMu.Unlock()
		c.mu.Unlock()
	}
}

// totalAccessStateBytes returns an upper bound on the size of all tenants' access state.
func (st *State) totalAccessStateBytes() (n int) {
	for _, t := range st.tenants.byName {
		n += t.accessStateSize.bytes
	}
	return n
}

// measuredAccessStateBytes returns the size of all tenants' access state as it was last measured. The
// upper bounds are unfit for reports, because they also grow when entries are removed.
func (st *State) measuredAccessStateBytes() (n int) {
	for _, t := range st.tenants.byName {
		n += t.accessStateSize.measuredBytes
	}
	return n
}

// checkAccessStateSize implements checkSizeLimits for an access change. It uses the upper
// bounds, which Access.measureStates has made exact where that matters.
func (st *State) checkAccessStateSize(t *tenant, c *rbac.Change) error {
	if c.Remove || c.DenySubject == "*" || c.Quota != nil || c.SigningKeyGeneration != nil {
		return nil // these changes add at most a few numbers to a tenant
	}
	tenantLimit, totalLimit := maxAccessControlBytesPerTenant, maxAccessControlBytesAllTenants
	replacesKey := c.Key != nil && t.accessOrEmpty().APIKeys[c.Key.Name].Name != ""
	replacesPassword := c.User != nil && t.accessOrEmpty().Users[c.User.Name].Name != ""
	if c.DenySubject != "" || c.TokenReplay != nil || replacesKey || replacesPassword {
		tenantLimit += tenantLimit / revocationReserveDivisor
		totalLimit += totalLimit / revocationReserveDivisor
	}
	const resource = "bytes of rules, groupings, keys, issuers and denylist entries"
	const hint = "remove entries that are no longer needed"
	added := estimateAccessChangeBytes(c)
	if t.accessStateSize.bytes+added > tenantLimit {
		return &LimitError{Resource: fmt.Sprintf("%s of tenant %q", resource, t.Name), Limit: tenantLimit, Hint: hint}
	}
	free := totalLimit - st.totalAccessStateBytes()
	if added > free {
		return &LimitError{Resource: resource + " of all tenants", Limit: totalLimit, Hint: hint}
	}
	if held := t.accessStateSize.bytes; st.isShared() && held+added > free {
		return &LimitError{Resource: resource + " in the tenant's fair share", Limit: max(held, free), Hint: hint}
	}
	return nil
}

func (q *Quotas) checkTenantLimit() error {
	c := q.catalog
	if len(c.state.tenants.names) < c.cfg.MaxTenants {
		return nil
	}
	return &LimitError{Resource: "tenants", Limit: c.cfg.MaxTenants, Hint: "delete a tenant"}
}

func (q *Quotas) checkNamespaceLimit(tenant string) error {
	return q.checkCount(tenant, 1, countLimit{
		resource: quota.Namespaces, used: q.catalog.state.namespaceCount, max: q.catalog.cfg.MaxNamespaces,
		totalNoun: "namespaces", tenantNoun: "namespaces", hint: "delete a namespace",
	})
}

// checkStreamLimits returns a *LimitError if a new stream with cfg would exceed its tenant's quota,
// a limit of the catalog or the memory for state.
func (q *Quotas) checkStreamLimits(cfg *model.StreamConfig) error {
	c := q.catalog
	if err := checkStorageIDs(cfg, c.state.revision+1, cfg.Shards); err != nil {
		return err
	}
	err := q.checkCount(cfg.Tenant, 1, countLimit{
		resource: quota.Streams, used: len(c.state.streams), max: c.cfg.MaxStreams,
		totalNoun: "streams", tenantNoun: "streams and caches", hint: "delete a stream or cache",
	})
	if err != nil {
		return err
	}
	return q.checkShardLimits(cfg)
}

// checkShardLimits returns a *LimitError if cfg.Shards more shards would exceed a limit on their number or memory.
func (q *Quotas) checkShardLimits(cfg *model.StreamConfig) error {
	err := q.checkCount(cfg.Tenant, int(cfg.Shards), countLimit{
		resource: quota.Shards, used: q.catalog.state.shardCount, max: q.catalog.cfg.MaxTotalShards,
		totalNoun: "shards of all streams", tenantNoun: "shards",
		hint: "delete a stream or cache, or request fewer shards",
	})
	if err != nil {
		return err
	}
	return q.checkShardMemory(cfg)
}

// streamIDLimit returns the next limit of checkStorageIDs. The ID of a stream is the revision that has created it.
func streamIDLimit(revision uint64) health.ResourceLimit {
	limit := health.ResourceLimit{Resource: "stream IDs", Used: int64(revision), Max: model.MaxStreamID, IsNeverFreed: true}
	if revision < model.MaxWideStreamID {
		limit.Resource = fmt.Sprintf("IDs for streams with over %d shards", model.MaxNarrowShards)
		limit.Max = model.MaxWideStreamID
	}
	return limit
}

// Limits returns the current usage and the maximum of the broker-wide limits on the catalog and on
// the memory for state, for health reports.
func (q *Quotas) Limits() []health.ResourceLimit {
	c := q.catalog
	n := c.Counts()
	c.stateMu.RLock()
	textBytes, accessBytes := c.state.totalTextBytes, c.state.measuredAccessStateBytes()
	revision := c.state.revision
	c.stateMu.RUnlock()
	return []health.ResourceLimit{
		streamIDLimit(revision),
		{Resource: "tenants", Used: int64(n.Tenants), Max: int64(c.cfg.MaxTenants)},
		{Resource: "namespaces", Used: int64(n.Namespaces), Max: int64(c.cfg.MaxNamespaces)},
		{Resource: "streams and caches", Used: int64(n.Streams + n.Caches), Max: int64(c.cfg.MaxStreams)},
		{Resource: "auto-created streams", Used: int64(n.AutoCreatedStreams), Max: int64(c.cfg.MaxAutoCreatedStreams)},
		{Resource: "shards", Used: int64(n.Shards), Max: int64(c.cfg.MaxTotalShards)},
		{Resource: "bytes of display names and other text", Used: int64(textBytes), Max: maxTotalTextBytes},
		{Resource: "bytes of rules, keys and issuers", Used: int64(accessBytes), Max: maxAccessControlBytesAllTenants},
		{Resource: "bytes of shards, groups and keys", Setting: health.MemoryBudgetSetting,
			Used: c.cfg.Tenants.Memory.StateBytes(), Max: c.cfg.Tenants.StateLimitBytes()},
	}
}
