package membership

import (
	"fmt"
	"sync"

	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// maxLocalDenylistEntries limits the entries of the broker-local denylist, over all tenants. A
// subject has at most rbac.MaxSubjectBytes, so the list uses about 1 MiB at most.
const maxLocalDenylistEntries = 1000

// A denylist is the set of subjects that this broker rejects until it restarts. It is safe for concurrent use.
type denylist struct {
	entries sync.Map // the keys are [2]string{tenant, subject}

	mu    sync.Mutex // serializes changes of entries, and guards count
	count int
}

// SetDenied adds a subject to this broker's in-memory denylist, or removes it. It needs no quorum.
// It implements admin.Cluster.
func (m *Membership) SetDenied(tenant, subject string, denied bool) error {
	if err := m.denylist.update(tenant, subject, denied); err != nil {
		return err
	}
	m.config.Host.InvalidateSessions(tenant)
	return nil
}

func (d *denylist) update(tenant, subject string, denied bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	key := [2]string{tenant, subject}
	_, exists := d.entries.Load(key)
	switch {
	case !denied && !exists:
		return fmt.Errorf("denylist entry for %.100q in tenant %.100q %w on this broker; check the subject and the broker",
			subject, tenant, rbac.ErrNotFound)
	case !denied:
		d.entries.Delete(key)
		d.count--
	case exists:
	case d.count >= maxLocalDenylistEntries:
		return &rbac.LimitError{
			Resource: "local denylist entries of a broker",
			Limit:    maxLocalDenylistEntries,
			Hint:     "remove an entry with `felix cluster deny --remove SUBJECT`, or use `felix access deny`",
		}
	default:
		d.entries.Store(key, true)
		d.count++
	}
	return nil
}

// IsDenied reports whether a subject is on this broker's denylist. It implements admin.Cluster.
func (m *Membership) IsDenied(tenant, subject string) bool {
	_, denied := m.denylist.entries.Load([2]string{tenant, subject})
	return denied
}

// CheckCredential rejects a credential that is on this broker's denylist, or for which the catalog is too
// stale. It implements auth.Config.CheckCredentialLocally.
func (m *Membership) CheckCredential(c *auth.Credential) error {
	if m.isTooStaleFor(c) {
		return fmt.Errorf("%w: %s; %w", auth.ErrSessionExpired, staleCatalogMessage, auth.ErrBusy)
	}
	for _, subject := range append([]string{c.Principal}, c.Groups...) {
		if m.IsDenied(c.Tenant, subject) {
			return fmt.Errorf("%w: %s is denied on this broker", auth.ErrRevoked, subject)
		}
	}
	return nil
}
