// Package age tests a secured cluster that runs for more than five years without a restart. It has only tests.
//
// # Method
//
// Three brokers, an object store and their clients run in a testing/synctest bubble. Every heartbeat costs CPU time
// even there, so the test alternates between leaps and short stretches of ordinary operation. A leap advances the
// wall clock and the monotonic clock of all brokers, and the clock of the store, while every goroutine is blocked.
//
// The test stops shortly before and shortly after the end of each period. At each stop, the same clients write and
// read again. The run crosses January 2038, when Unix time exceeds 31 bits.
//
// # Limits
//
// A leap does not move the bubble's own clock, which the clients, QUIC and the timers of package time use. That
// clock stays near the date of the CA's rotation, so the clients accept both CAs. Separate TLS handshakes verify the
// certificates at the brokers' date. Work that a leap skips is not done, so a slow leak stays invisible.
//
// The test injects no faults, and neither restarts nor restores the aged cluster. docs/reference/lifetimes.md lists the
// periods and counters.
package age
