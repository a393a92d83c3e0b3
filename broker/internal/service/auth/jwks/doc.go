// Package jwks fetches and caches the public keys of identity providers. It is the only part of the
// broker that connects to addresses chosen by tenants.
//
// Package auth verifies tokens with these keys, and the catalog stores the list of issuers. The
// console's sign-in flow (oauth.go) also lives here, so that invariant 3 covers its requests.
//
// # Threading
//
// A [Cache] is safe for concurrent use. Keys never blocks: it returns cached keys and may start a
// fetch on another goroutine. AwaitFetch, FetchNow, AuthorizeURL, RedeemCode and RefreshTokens
// wait for the network.
//
// # Invariants
//
//  1. A successful fetch replaces all keys of its provider, so a withdrawn key stops verifying. A
//     failed fetch changes nothing, so the last keys stay valid during an outage.
//  2. Tokens with unknown key IDs trigger at most one fetch per provider every 30 s.
//  3. The address is checked when it is dialed, after name resolution. No proxy is used and no
//     redirect is followed. Link-local addresses, where clouds serve machine credentials, are never
//     dialed. Private and loopback addresses are dialed only if Config allows them.
//
// # Limits
//
// A fetch times out after 5 s and accepts at most 1 MiB per response and 64 keys. At most 8 fetches
// run at a time, and the others wait. Keys are refreshed every 10 minutes, or every 30 s after a
// failure.
//
// # Decisions
//
// The cache is custom because the cache in go-oidc v3.22 contacts the provider for every forged
// token and keeps withdrawn keys.
//
// Start reading at Cache.Keys, then fetch.go.
package jwks
