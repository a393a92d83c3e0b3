// Package jwks keeps the public keys of identity providers. It is the only part of a broker that calls an address which
// somebody else has chosen.
//
// It leaves to package identity what a key may verify, and to the catalog which providers there are.
// The console's sign-in calls providers through it too (code.go), so that invariant 3 holds there.
//
// # Threads
//
// A Cache may be used from any goroutine. Keys never waits: it answers from memory and starts a fetch, which has a
// goroutine of its own. Await and Try wait for the network.
//
// # Invariants
//
//  1. A fetch that succeeds replaces all keys of its provider, so a withdrawn key stops verifying. One that fails
//     changes nothing: the last keys count while a provider is away.
//  2. Tokens cause one fetch in 30 s for each provider, whatever keys they name.
//  3. The address is checked when it is dialled, after the name is resolved. No proxy is used and no redirect followed.
//     Link-local addresses, where clouds keep their secrets, are never dialled; private ones only by Config.
//
// # Limits
//
// A fetch has 5 s, answers of 1 MiB and 64 keys; 8 run at a time, others wait. Keys are renewed every 10 minutes, after
// a failure every 30 s.
//
// # Decisions
//
// A cache of our own: that of go-oidc (v3.22) asks the provider again for every forged token, and keeps withdrawn keys.
//
// Start reading at Cache.Keys, then fetch.go.
package jwks
