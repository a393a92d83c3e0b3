package api

import (
	"encoding/json"
	"time"
)

// Audiences of a felix token. A token is valid only for the audience that it was issued for. API keys,
// client certificates and identity providers' tokens are valid for both.
const (
	AudienceBroker       = "felix-broker"       // publishing and consuming over FLX1
	AudienceControlPlane = "felix-controlplane" // the REST API
)

// A Key describes an API key. It is the response of /v1/tenants/{tenant}/keys.
type Key struct {
	Name string `json:"name"`
	// Principal is the name by which rules and role bindings refer to the key: "key:" and Name.
	Principal string `json:"principal"`
	// Key is the secret text of the key. It is returned only by the request that creates or rotates it.
	Key string `json:"key,omitempty"`
	// ExpiresAt is when the key expires. It is zero if the key never expires.
	ExpiresAt time.Time `json:"expires_at,omitzero"`
	// OldSecretExpiresAt is when the previous secret of a rotated key expires.
	OldSecretExpiresAt time.Time `json:"old_expires_at,omitzero"`
	// Revision changes when the key is recreated, or rotated without an overlap. It is set only in lists.
	Revision uint64 `json:"revision,omitzero"`
}

// A KeyRequest creates an API key or rotates its secret (POST /v1/tenants/{tenant}/keys).
type KeyRequest struct {
	Name string `json:"name"`
	// ExpiresInSeconds is the lifetime of the key. Zero means forever, and nil means 90 days.
	ExpiresInSeconds *int64 `json:"expires_in_seconds,omitempty"`
	// OldSecretExpiresInSeconds, if set, rotates an existing key and is how long the previous secret stays
	// valid. Zero immediately revokes that secret and every token obtained with it. If it is nil, the
	// key must not exist yet.
	OldSecretExpiresInSeconds *int64 `json:"old_expires_in_seconds,omitempty"`
}

// A User logs in with a name and a password. It is the response of /v1/tenants/{tenant}/users.
type User struct {
	Name string `json:"name"`
	// Principal is the name by which rules and role bindings refer to the user: "user:" and Name.
	Principal string `json:"principal"`
	// Mechanisms lists the SCRAM mechanisms for which the user has a credential.
	Mechanisms []string `json:"mechanisms"`
}

// A UserRequest creates a user or replaces its credentials (POST /v1/tenants/{tenant}/users). It has either a
// password or credentials.
type UserRequest struct {
	Name string `json:"name"`
	// Password replaces the credentials of both mechanisms. It has at most 1,024 bytes, and is stored only salted.
	Password string `json:"password,omitzero"`
	// Credentials holds salted passwords from another system. The credential of an omitted mechanism is kept.
	Credentials []SCRAMCredential `json:"credentials,omitzero"`
}

// A SCRAMCredential is a salted password as Kafka stores it (RFC 5802).
type SCRAMCredential struct {
	// Mechanism is SCRAM-SHA-256 or SCRAM-SHA-512.
	Mechanism string `json:"mechanism"`
	// Iterations is the iteration count of the hash, from 4,096 to 16,384.
	Iterations int `json:"iterations"`
	// Salt has 1 to 128 bytes.
	Salt []byte `json:"salt"`
	// StoredKey verifies the client's proof.
	StoredKey []byte `json:"stored_key"`
	// ServerKey signs the broker's response.
	ServerKey []byte `json:"server_key"`
}

// A DenylistEntry names a principal or group that is denied all access, whatever credential it
// presents. POST /v1/tenants/{tenant}/refresh-tokens/revoke adds an entry, and
// /v1/tenants/{tenant}/denylist lists and deletes entries.
type DenylistEntry struct {
	// PrincipalID is the principal or group. The special value "*" revokes all felix tokens that were
	// issued before the entry was last added.
	PrincipalID string `json:"principal_id"`
}

// A RevokeResult is the response to adding a [DenylistEntry].
type RevokeResult struct {
	Revoked uint64 `json:"revoked"` // 1 if the denylist changed, and 0 otherwise
}

// A SigningKey identifies a key that signs or verifies a tenant's felix tokens. It is the response of
// /v1/tenants/{tenant}/signing-keys. The API never returns the private key.
type SigningKey struct {
	KID    string `json:"kid"`    // key ID, as in the header of a JWT
	Active bool   `json:"active"` // the active key signs new tokens; other keys only verify
}

// A RotateSecretRequest replaces the cluster secret from which all signing keys are derived
// (POST /v1/cluster/rotate-secret).
type RotateSecretRequest struct {
	// Leaked immediately revokes all tokens that were signed with the previous secret.
	Leaked bool `json:"leaked"`
}

// An ExchangeRequest exchanges the caller's API key or identity provider token for a felix token
// (POST /v1/tenants/{tenant}/token/exchange). All fields are optional. Actions, Resources and
// Permissions restrict the new token to a subset of the caller's permissions. An empty, non-nil
// Permissions requests a connection-only token, with which a gateway can connect but do nothing else.
type ExchangeRequest struct {
	Actions     []string     `json:"requested,omitzero"` // actions, such as "stream.publish"
	Resources   []string     `json:"resources,omitzero"` // objects, such as "stream:acme/default/orders"
	Permissions []Permission `json:"permissions,omitzero"`
	Audience    string       `json:"audience,omitempty"` // the default is [AudienceBroker]
}

// A RefreshRequest exchanges a refresh token for new [Tokens] (POST /v1/tenants/{tenant}/token/refresh).
// A refresh token can be used once, and the request may be repeated once within 30 seconds.
// Any other reuse revokes the tokens that came from the same login.
type RefreshRequest struct {
	RefreshToken string `json:"refresh_token"`
	Audience     string `json:"audience,omitempty"` // the default is the audience of the exchange
}

// Tokens is the response to an [ExchangeRequest] or a [RefreshRequest]. An API key gets no refresh
// token, because it can be exchanged again.
type Tokens struct {
	FelixToken       string `json:"felix_token"`
	ExpiresIn        int64  `json:"expires_in"` // lifetime of FelixToken in seconds
	TokenType        string `json:"token_type"` // always "Bearer"
	RefreshToken     string `json:"refresh_token,omitempty"`
	RefreshExpiresIn int64  `json:"refresh_expires_in,omitempty"` // lifetime of RefreshToken in seconds
}

// A Caller describes an authenticated identity and its permissions. It is the response of
// GET /v1/whoami.
type Caller struct {
	TenantID  string   `json:"tenant_id,omitempty"`
	Principal string   `json:"principal"` // name by which rules refer to the caller
	Groups    []string `json:"groups,omitempty"`
	// AuthenticatedBy is the API key or the token issuer that authenticated the caller.
	AuthenticatedBy string `json:"via,omitempty"`
	// ExpiresAt is when the caller's credential expires. It is zero if it never expires.
	ExpiresAt time.Time `json:"expires_at,omitzero"`
	// LimitedTo lists the permissions to which the token is restricted. It is nil if it is unrestricted.
	LimitedTo []Permission `json:"limited_to,omitzero"`
	// Rules are the rules that apply to the caller, directly or through a group or role.
	Rules []Rule `json:"rules"`
}

// An AccessCheck explains whether a subject may perform an action on an object. It is the response of
// GET /v1/tenants/{tenant}/rbac/why.
type AccessCheck struct {
	Allowed bool `json:"allowed"`
	// Rule is the rule that allows the action or, if it is not allowed, a rule that would allow it.
	Rule Rule `json:"rule"`
	// DeniedSubject is the principal or group that is on the tenant's denylist, which overrides every rule.
	DeniedSubject string `json:"denied,omitempty"`
	// LocallyDeniedSubject is the principal or group that is on the responding broker's local denylist. Other
	// brokers may still accept it.
	LocallyDeniedSubject string `json:"denied_locally,omitempty"`
	// KeyExpiredAt is when the principal's API key expired. It is zero while the key is valid.
	KeyExpiredAt time.Time `json:"key_expired_at,omitzero"`
	// UnknownKey is set if the principal names an API key that does not exist.
	UnknownKey bool `json:"unknown_key,omitempty"`
	// NoPassword is set if the principal names a user that does not exist or has no password.
	NoPassword bool `json:"no_password,omitempty"`
	// KafkaOnly is set if the rule is an ACL, which allows the action only on the Kafka listener.
	KafkaOnly bool `json:"kafka_only,omitempty"`
}

// An IssuerTestRequest makes the broker fetch an identity provider's public keys
// (POST /v1/tenants/{tenant}/idp-issuers/{issuer}/test).
type IssuerTestRequest struct {
	Token string `json:"token"` // optional token from the provider, to be verified with those keys
}

// An IssuerTestResult is the response to an [IssuerTestRequest].
type IssuerTestResult struct {
	KeyIDs []string `json:"kids"`            // IDs of the keys that the provider currently publishes
	Caller *Caller  `json:"token,omitempty"` // identity in the request's token; nil if none was sent
}

// An AuditEvent is an entry in the audit log. It never contains a secret or a record payload. It is an
// item of GET /v1/audit and GET /v1/tenants/{tenant}/audit.
type AuditEvent struct {
	Time time.Time `json:"time"`
	// Principal is the caller, or empty if the caller could not be identified.
	Principal string `json:"principal,omitempty"`
	// PrincipalTenant is the tenant that the caller belongs to.
	PrincipalTenant string `json:"principal_tenant,omitempty"`
	// RemoteAddr is the caller's network address.
	RemoteAddr string `json:"from,omitempty"`
	// Tenant is the tenant whose administrators may read the event. If it is empty, only cluster
	// administrators may.
	Tenant string `json:"tenant_id,omitempty"`
	// Action names the operation, or is the error code of a rejected request.
	Action string `json:"action"`
	// Object is the changed object, or the method and path of the request.
	Object string `json:"object,omitempty"`
	// Before and After are the object's state before and after the change. For a change outside the
	// catalog, such as a trim, After is the request body.
	Before json.RawMessage `json:"before,omitempty"`
	After  json.RawMessage `json:"after,omitempty"`
	// Reason is the error message of a rejected or failed request.
	Reason string `json:"reason,omitempty"`
	// RepeatCount is the number of repeated events that this event summarizes, or zero for a single event.
	RepeatCount int `json:"count,omitempty"`
	// Revision is the catalog revision of the change. For other events, it is the revision of the most
	// recent audited change.
	Revision uint64 `json:"revision"`
}

// An IdentityQuota limits the bytes per second of one principal on all brokers together, within its tenant's quota. A
// rate is a limit, -1 for no limit, or 0 for the default. A request leaves an omitted rate unchanged.
type IdentityQuota struct {
	// Principal is a principal such as user:shop, or * for the default of each principal.
	Principal          string `json:"principal"`
	PublishBytesPerSec *int64 `json:"bytes_per_sec,omitempty"`           // publishes and cache writes
	DeliverBytesPerSec *int64 `json:"delivered_bytes_per_sec,omitempty"` // deliveries and reads
}
