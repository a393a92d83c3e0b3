package catalog

import (
	"fmt"
	"unicode/utf8"

	"felix/broker/inner/shard"
	"felix/broker/rbac"
)

// Limits on individual text fields, in bytes. Longer text is rejected with ErrInvalid.
const (
	maxDisplayNameBytes = 256
	maxRegionBytes      = 128
)

// Limits of the whole catalog, in bytes of JSON. Every broker holds the catalog in memory, and the
// product of the limits on counts and on single fields is far more than a broker has. A command
// that would exceed one of these limits is rejected with a *LimitError.
const (
	// maxTextBytes limits all display names, regions and lists of settled groups together.
	maxTextBytes = 8 << 20
	// maxTenantAccessBytes limits the rules, groupings, keys, issuers and denylist of one tenant,
	// and maxAccessBytes limits their total over all tenants. Revocations may exceed these limits
	// by a quarter, so that an administrator can lock out a leaked credential even if the catalog
	// is full.
	maxTenantAccessBytes = 8 << 20
	maxAccessBytes       = 32 << 20
)

// changeOverheadBytes is an upper bound on the JSON (revisions and field names) that an access
// change adds to a tenant beyond the change's own encoding.
const changeOverheadBytes = 256

// checkText returns an error that wraps ErrInvalid if a text field is too long or is not UTF-8,
// which the journal's JSON would change silently.
func checkText(field, text string, limitBytes int) error {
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
	return checkText("display name", name, maxDisplayNameBytes)
}

// textBytes returns the number of bytes that the given fields count towards maxTextBytes.
func textBytes(fields ...string) (n int) {
	for _, field := range fields {
		if field != "" {
			n += len(encode(field))
		}
	}
	return n
}

func streamTextBytes(cfg *shard.StreamConfig, settings shard.Settings) int {
	return textBytes(cfg.Region, settings.DisplayName, settings.Retention.SettledGroups)
}

// checkSize returns a *LimitError if e would take the catalog over a limit in bytes. An entry that
// adds nothing always passes.
func (st *State) checkSize(e *entry) error {
	added := 0
	switch e.Op {
	case opAccess:
		return st.checkAccessSize(st.tenants.byName[e.Tenant], e.AccessChange)
	case opCreateTenant, opCreateNamespace:
		added = textBytes(e.DisplayName)
	case opCreateStream:
		added = streamTextBytes(e.Config, e.Config.Settings())
	case opPatchStream:
		s := st.streams[e.StreamID]
		added = streamTextBytes(&s.Config, *e.Settings) - streamTextBytes(&s.Config, s.Settings())
	}
	if added <= 0 || st.textBytes+added <= maxTextBytes {
		return nil
	}
	return &LimitError{
		Resource: "bytes of display names, regions and settled groups",
		Limit:    maxTextBytes,
		Hint:     "omit this text, or delete objects that have such text",
	}
}

// An accessSize is an upper bound on the size of a tenant's access state as JSON. Measuring takes
// time in proportion to the size, so it is done only when the bound reaches a limit.
type accessSize struct {
	bytes int
	exact bool
}

// changeBytes returns an upper bound on the growth of a tenant's access state caused by c.
func changeBytes(c *rbac.Change) int { return len(encode(c)) + changeOverheadBytes }

// measureAccess replaces the upper bound in t.accessSize with the exact size.
func (t *tenant) measureAccess() {
	if t.access != nil && !t.accessSize.exact {
		t.accessSize = accessSize{bytes: len(encode(t.access)), exact: true}
	}
}

// accessBytes returns an upper bound on the size of all tenants' access state.
func (st *State) accessBytes() (n int) {
	for _, t := range st.tenants.byName {
		n += t.accessSize.bytes
	}
	return n
}

// checkAccessSize implements checkSize for an access change. It may replace cached upper bounds
// with exact sizes.
func (st *State) checkAccessSize(t *tenant, c *rbac.Change) error {
	if c.Remove || c.Deny == "*" || c.Quota != nil || c.SigningGeneration != nil {
		return nil // these changes add at most a few numbers to a tenant
	}
	tenantLimit, totalLimit := maxTenantAccessBytes, maxAccessBytes
	replacesKey := c.Key != nil && t.accessOrEmpty().Keys[c.Key.Name].Name != ""
	if c.Deny != "" || c.Replay != nil || replacesKey {
		tenantLimit += tenantLimit / 4
		totalLimit += totalLimit / 4
	}
	const resource = "bytes of rules, groupings, keys, issuers and denylist entries"
	const hint = "remove entries that are no longer needed"
	added := changeBytes(c)
	if t.accessSize.bytes+added > tenantLimit {
		t.measureAccess()
	}
	if t.accessSize.bytes+added > tenantLimit {
		return &LimitError{Resource: fmt.Sprintf("%s of tenant %q", resource, t.Name), Limit: tenantLimit, Hint: hint}
	}
	if st.accessBytes()+added <= totalLimit {
		return nil
	}
	for _, other := range st.tenants.byName {
		other.measureAccess()
	}
	if st.accessBytes()+added > totalLimit {
		return &LimitError{Resource: resource + " of all tenants", Limit: totalLimit, Hint: hint}
	}
	return nil
}
