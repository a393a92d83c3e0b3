// Package auth authenticates clients. It turns a credential into a [Session] with a principal,
// groups, an expiry time and a scope, and it issues felix tokens and refresh tokens.
//
// The package does no I/O and reads no wall clock. The caller supplies provider keys, secrets and the
// time, and rules and API keys are read from an rbac.Tenant.
//
//	Credential                             Principal            Verification
//	felix token (token.go)                 its sub claim        Ed25519 key derived from a secret
//	API key fxk_TENANT/NAME_... (key.go)   key:NAME             SHA-256 stored in the tenant
//	provider token (provider.go)           hash of iss and sub  the issuer's cached keys
//	client certificate (certificate.go)    cert:SAN             Config.ClientCAs
//	password of a user (user.go)           user:NAME            SCRAM credential in the tenant
//	root key                               root                 Config.AdminKeyHash
//
// A provider vouches for its user until its token expires. Nothing that was obtained with that token lasts longer: no
// felix token, no chain of single-use refresh tokens (refresh.go) and no session.
//
// # Sessions and epochs
//
// A client presents the same token on dozens of client streams, so [Sessions] caches verified
// credentials. Sessions and Session are safe for concurrent use. Each session has an epoch that
// advances whenever its permissions may have changed. A client stream caches its last
// authorization result together with the epoch:
//
//	publish      compares the cached epoch with Session.PermissionEpoch, and stops there if they match
//	on mismatch  calls Session.Grants, which compiles the rules once per epoch for all streams
//	rule change  the catalog calls Tenant.Apply and then Sessions.Invalidate
//	expiry       Sessions.SweepExpired runs every second
//
// Subscriptions, watches, polls and services outlive the request that was authorized. Their owners
// authorize them again within a second after the epoch changes.
//
// # Users
//
// A user logs in with SCRAM, or with a plain password, which rbac.FormatPassword wraps as a token. Each attempt first
// waits for the turn of its name and address, even if the cache has its result (passwordlimiter.go). A wrong password
// keeps that turn for 25 ms. No other name or address waits for it, and no wait outlasts the client or 4 s.
//
// With SCRAM the client does the expensive hashing, and an unknown user gets a decoy credential (decoy.go). A plain
// password costs the broker one PBKDF2, but only if the user exists, so that invented names delay no user. To hide that
// difference, every rejection waits until a nominal queue, in which all names cost the same, would have served it.
//
// # Formats
//
// Clients hold API keys, felix tokens and refresh tokens. A [RefreshChain] is stored as JSON, and
// [Session.EncodedIdentity] is sent to other brokers. The files in testdata pin all five formats.
//
// # Invariants
//
//  1. Rules change before epochs advance, and Session.Grants reads the epoch before the rules. A
//     revoked permission therefore fails the first publish after Invalidate.
//  2. A session is registered before it is checked for revocation, so it cannot miss a concurrent
//     revocation.
//  3. A token must be valid when a client stream opens. After it expires, open streams continue
//     with the current permissions for Config.ExpiryGrace and then fail with ErrSessionExpired.
//     That period never outlasts the API key, provider's token or certificate behind the session.
//     Streams fail at once with ErrRevoked if the API key, user, issuer, signing key or tenant is removed,
//     or if the principal is denied.
//  4. Verification never waits for the network. A token whose provider key is not cached is
//     rejected for now.
//  5. Symmetric algorithms are never accepted, nor is an algorithm that does not match its key.
//  6. A credential without permissions opens no client stream and is not cached. The exception is a
//     connection-only token (rbac.Grants.IsConnectionOnly).
//
// # Limits
//
// A token has at most 16 KiB. A felix token lives for at most 15 minutes and a provider token for at
// most 24 hours. At most 16 provider keys are tried for a token without a key ID. The group names of
// a provider token have at most 512 KiB.
//
// Sessions are limited in bytes (cache.go). Sessions in use are charged to their tenant, and a tenant
// that has its share of Config.MaxSessionBytes cannot open further token sessions. Idle sessions have
// a quarter of that size, and the tenant with the most idle bytes loses its oldest session first.
//
// # Decisions
//
// Felix tokens are compact JWS with a fixed header and are verified with crypto/ed25519 directly. A
// general parser would only add forms to attack.
//
// Private keys are derived with HKDF from a secret that all brokers of a cluster share, the tenant's
// CreatedRevision and the key's generation. The journal and backups therefore contain no signing
// key, and a recreated tenant does not accept old tokens.
//
// An API key includes its tenant and name, so that people can identify a key that they find and the
// broker needs no index.
//
// Start reading at credential.go, then sessions.go and cache.go.
package auth
