package rbac

import (
	"fmt"
	"time"
)

// DescribeForAudit returns the audit log fields for a change that is about to be applied. The
// results before and after are the entry's old and new values; the old value is nil for a new
// entry, and the new value is nil for a removal. Neither contains the hash of an API key or
// of a password.
func (t *Tenant) DescribeForAudit(c *Change) (action, object string, before, after any) {
	verbs := [2]string{"add_", "remove_"}
	switch {
	case c.Rule != nil:
		action, object, after = "rule", c.Rule.Subject, c.Rule
	case c.RoleBinding != nil:
		action, object, after = "grouping", c.RoleBinding.User, c.RoleBinding
	case c.Key != nil:
		action, object, after = "key", keySubjectPrefix+c.Key.Name, c.Key.expiryTimes()
		if k, ok := t.APIKeys[c.Key.Name]; ok {
			verbs[0] = "rotate_"
			before = k.expiryTimes()
		}
	case c.User != nil:
		return t.describeUserChange(c)
	case c.Issuer != nil:
		action, object, after = "issuer", c.Issuer.URL, c.Issuer
		if i, ok := t.Issuers[c.Issuer.URL]; ok {
			verbs[0] = "change_"
			before = i
		}
	case c.DenySubject != "":
		verbs, object = [2]string{"deny", "undeny"}, c.DenySubject
	case c.SigningKeyGeneration != nil && *c.SigningKeyGeneration == 0:
		return "stage_signing_key", "", nil, nil
	case c.SigningKeyGeneration != nil:
		verbs, action, object = [2]string{"activate_", "retire_"}, "signing_key", fmt.Sprint(*c.SigningKeyGeneration)
	case c.Quota != nil:
		return "set_quota", t.Name, t.Quota, c.Quota
	case c.IdentityQuota != nil:
		principal := c.IdentityQuota.Principal
		return "set_identity_quota", principal, t.IdentityQuotas[principal], c.IdentityQuota.resultIn(t)
	case c.TokenReplay != nil:
		return "end_replayed_login", c.TokenReplay.ChainID, nil, nil
	}
	if !c.Remove {
		return verbs[0] + action, object, before, after
	}
	if before == nil {
		before = after
	}
	return verbs[1] + action, object, before, nil
}

func (k APIKey) expiryTimes() map[string]time.Time {
	times := map[string]time.Time{}
	for name, at := range map[string]int64{"expires_at": k.ExpiresUnix, "old_expires_at": k.PreviousExpiresUnix} {
		if at > 0 {
			times[name] = time.Unix(at, 0).UTC()
		}
	}
	return times
}
