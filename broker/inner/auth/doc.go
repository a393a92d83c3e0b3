// Package auth turns what a client presents into a session: principal, groups, expiry, bound. It has no socket,
// disk or clock: keys of providers, secrets and the time are handed in, rules and keys are read from a rights.Tenant.
//
//	presented                                     principal              checked by
//	token of felix (felix.go)                     its sub                Ed25519, keys derived from a secret
//	API key fxk_TENANT/NAME_SECRET (key.go)       key:NAME               SHA-256 in the tenant
//	token of a provider (provider.go)             hash of iss and sub    go-jose, keys that the caller has cached
//	certificate, with an empty token              cert:SAN               crypto/x509, signers that are handed in
//	the administrator's key                       root                   SHA-256, handed in
//
// A login with a provider is kept alive by a chain of refresh tokens, each good once (refresh.go).
//
// # A session and its epoch
//
// Sessions remembers what was verified, since clients show one token on 41 streams, and lists who is there. Each
// Session has an epoch, which moves when its rights may have changed. A stream of the broker keeps, beside the scope
// that it resolved last, what may be done there and the epoch for which that holds:
//
//	publish   scope.epoch == session.Epoch()            the one comparison; the rest only when it fails
//	judge     grants, epoch, err := session.Grants()    compiled once for an epoch, by all streams together
//	          rights := grants.Rights(rights.At(tenant, namespace, stream))
//	change    catalog: Apply, then Sessions.Invalidate     a rule, key, issuer, bar, signing key; the tenant deleted
//	clock     Sessions.Sweep, each second               expiry
//
// Subscriptions, watches, polls and services have no publish that would ask: whoever holds them judges them again when
// the epoch has moved, within a second.
//
// # Invariants
//
//  1. Rules change before epochs move; Grants reads the epoch before the rules and returns that one. So a right that
//     was taken is gone with the next publish after Changed.
//  2. A session is listed before it is checked for revocation, so that none slips between the two.
//  3. A token must be valid when a stream opens. Open streams go on for Config.ExpiryGrace after it, with the rights of the
//     moment; then ErrSessionExpired (draining). ErrRevoked ends them at once: key, issuer, signing key, tenant gone, or barred.
//  4. Nothing asks the network: a provider whose keys are not cached is unknown for now.
//  5. Nothing symmetric verifies, and no algorithm that its key is not for.
//
// # Limits
//
// A token has 16 KiB, 3 parts and the life that its kind allows; 16 keys of a provider are tried where a token names
// none; 65,536 sessions that no stream uses are remembered.
//
// # Decisions
//
// Our tokens are compact JWS with one header, read with crypto/ed25519 alone: a parser for other forms would only add
// some. Private keys are derived (HKDF over the secret, Born of the tenant, generation), so journal and backups
// hold nothing that signs, and a tenant that is made again never meets old tokens. The brokers of a cluster share the
// secrets. An API key says whose it is, so that people can tell which one they have found, and the broker needs no
// index.
//
// Start reading at credential.go, then sessions.go.
package auth
