package catalog

import (
	"fmt"
	"unicode/utf8"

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
func (c *Catalog) checkSizeLimits(e *entry) error {
	st, tenant, added := c.state, e.Tenant, 0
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
		c.cfg.Tenants.Tenant(tenant).RecordHit(quota.CatalogText)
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

// measureAccessStates replaces upper bounds with exact sizes if the bounds would reject a change to
// the tenant. It encodes the access states without holding a lock.
func (c *Catalog) measureAccessStates(target *tenant, change *rbac.Change) {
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
// bounds, which measureAccessStates has made exact where that matters.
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
