// Package clocks lets a broker measure the time since an event on another broker, without assuming that
// their wall clocks agree.
//
// Every heartbeat carries a [Reading] of its sender's clocks, and the receiver keeps it in a [Table]. The
// sender's monotonic clock has since advanced by at least the time since the heartbeat arrived. That gives a
// lower bound on the age of any other Reading of the same process, even after the process has died. The
// bound is short by the latency of one heartbeat. It assumes only that monotonic clocks run at the same rate.
//
// If the broker has never heard from that process, only the wall clocks remain. A cluster lets no broker lead
// whose clock is far off, so subtracting [MaxSkew] gives a lower bound again.
//
// docs/design/clocks.md has the rule for all comparisons of times, which a test of this package enforces.
//
// # Threading
//
// A Table is safe for concurrent use. [Table.SlowestWallMicros] takes no lock, because polls call it.
//
// # Limits
//
// A Table holds one reading for each of at most maxProcesses processes.
package clocks
