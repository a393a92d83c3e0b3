package web

import (
	"time"

	"felix/broker/health"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// A Caller holds the identity and permissions of a request's sender.
type Caller struct {
	rbac.Identity
	Grants  *rbac.Grants
	Expires time.Time // when the credential Expires; zero means never
	// ForwardedIdentity is the encoded identity with which another broker authorizes a forwarded
	// request. It is nil for callers on the Unix socket.
	ForwardedIdentity []byte
	Credential        *auth.Credential // nil for callers on the Unix socket
	// Session is the caller's credential, for auth.Sessions.Recheck. It may already be closed, and it
	// is nil for callers on the Unix socket.
	Session *auth.Session
	// ClaimedUser is the result of auth.ClaimedUserOf after a wrong password.
	ClaimedUser string
}

// Owner returns the name under which the caller shares the listener with other callers: its tenant,
// OperatorOwner or AnonymousOwner.
func (c *Caller) Owner() string {
	switch {
	case health.CanViewCluster(c.Grants):
		return OperatorOwner
	case c.Grants == nil || c.Grants.IsEmpty():
		return AnonymousOwner
	}
	return c.Tenant
}

// The owners of connections and responses that are not tenants. Neither is a valid tenant name.
const (
	AnonymousOwner = ""  // no credential, or a credential without permissions
	OperatorOwner  = "*" // root, and callers who may view the cluster, such as a metrics scraper
)
