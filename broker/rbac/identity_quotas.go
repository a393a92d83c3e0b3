package rbac

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// DefaultIdentity is the key in Tenant.IdentityQuotas whose rates apply to each principal that has no rate of its own.
const DefaultIdentity = "*"

// MaxIdentityQuotas limits the entries of Tenant.IdentityQuotas.
const MaxIdentityQuotas = 2_000

// An IdentityQuota limits the bytes per second of one principal on all brokers together, within its tenant's Quota.
// Each field is a limit, Unlimited, or zero for the rate of DefaultIdentity.
type IdentityQuota struct {
	PublishBytesPerSec int64 `json:"bytes_per_sec,omitempty"`
	DeliverBytesPerSec int64 `json:"delivered_bytes_per_sec,omitempty"`
}

// An IdentityQuotaChange sets the rates of a principal that are not nil. An entry ends when both of its rates are zero.
type IdentityQuotaChange struct {
	Principal          string `json:"principal"`
	PublishBytesPerSec *int64 `json:"bytes_per_sec,omitempty"`
	DeliverBytesPerSec *int64 `json:"delivered_bytes_per_sec,omitempty"`
}

// QuotaOf returns the rates that apply to a principal. In the result, zero means no limit.
func (t *Tenant) QuotaOf(principal string) IdentityQuota {
	own, fallback := t.IdentityQuotas[principal], t.IdentityQuotas[DefaultIdentity]
	return IdentityQuota{
		PublishBytesPerSec: max(cmp.Or(own.PublishBytesPerSec, fallback.PublishBytesPerSec), 0),
		DeliverBytesPerSec: max(cmp.Or(own.DeliverBytesPerSec, fallback.DeliverBytesPerSec), 0),
	}
}

// resultIn returns the principal's entry in t after the change.
func (c *IdentityQuotaChange) resultIn(t *Tenant) IdentityQuota {
	old := t.IdentityQuotas[c.Principal]
	return IdentityQuota{
		PublishBytesPerSec: *cmp.Or(c.PublishBytesPerSec, &old.PublishBytesPerSec),
		DeliverBytesPerSec: *cmp.Or(c.DeliverBytesPerSec, &old.DeliverBytesPerSec),
	}
}

func (c *IdentityQuotaChange) check(t *Tenant) error {
	kind, _, hasKind := strings.Cut(c.Principal, ":")
	if !isProviderUser(c.Principal) && c.Principal != DefaultIdentity && c.Principal != "root" &&
		!(hasKind && slices.Contains([]string{"user", "key", "cert"}, kind)) {
		return fmt.Errorf("%w principal %.80q: give it as felix whoami shows it, such as user:NAME or key:NAME, "+
			"or give * for the default", ErrInvalid, c.Principal)
	}
	q := c.resultIn(t)
	if rate := min(q.PublishBytesPerSec, q.DeliverBytesPerSec); rate < Unlimited {
		return fmt.Errorf("%w quota of %.80q: a rate is %d; give a limit, 0 for the default, or -1 for unlimited",
			ErrInvalid, c.Principal, rate)
	}
	return checkSubject(c.Principal)
}

// IsQuota reports whether the change concerns only a quota. Such a change does not turn authentication on.
func (c *Change) IsQuota() bool { return c.Quota != nil || c.IdentityQuota != nil }
