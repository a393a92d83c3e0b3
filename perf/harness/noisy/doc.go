// Noisy checks that one tenant, or one client without credentials, cannot take a broker from the
// other tenants. It needs root, to create a memory cgroup.
//
//	go run -C perf/harness ./noisy                                 every case, and then all at once
//	go run -C perf/harness ./noisy -transport quic -duration 30s memory budget/partial-frames
//	go run -C perf/harness ./noisy kafka                           the attacks on the Kafka listener
//	go run -C perf/harness ./noisy quota                           a client over the quota of its identity
//
// Each case starts a new felixd with default settings and authentication, in a cgroup of 512 MiB.
// A well-behaved tenant uses every service of the broker over TCP, QUIC and the Kafka protocol, and
// an operator scrapes the broker and revokes keys. An attack runs beside them, once for each
// transport that it can use. The case "all" runs the attacks on FLX1 and REST together as one tenant.
// The case "all-tenants", which runs only if it is named, gives each of them a tenant of its own.
//
// # Checks
//
//  1. The broker stays up.
//  2. Its peak resident memory (VmHWM) is at most 1.25 times its memory budget, plus
//     fixedOverheadBytes. Otherwise the program saves a heap profile.
//  3. The well-behaved tenant and the operator see no error, no disconnect and no request that takes
//     longer than maxLatency. Their clients do not retry a rejected request.
//  4. One of the problems that felix doctor lists names the hostile tenant, or a source address of
//     an attack that has no credentials.
//  5. The attack took place. It reached the counts in its goal unless the broker resisted, and the
//     broker did not reject any of its requests as malformed.
//  6. In the cases "quota", the attacker is an identity of the well-behaved tenant. It publishes and
//     receives at least half of its quota, and at most its quota plus quotaAllowance. This replaces
//     check 4, because the broker does not report an identity at its own quota as a problem.
//
// The case "all" is known to miss maxLatency on two CPUs, where its slowest request takes 0.9 to 1.9 s.
// The program prints that figure without failing. A request that exceeds requestTimeout is still an
// error.
//
// A case lasts for -duration, and a combined case for twice as long. It continues until the attack
// has reached its goal, and then for up to problemTimeout until a problem names the offender. An
// attack that the broker can absorb without reaching a limit (mayBeHarmless) needs a problem only if
// the broker resisted it. The latencies are meaningful only on an otherwise idle machine; the case
// "baseline" shows them without an attack.
//
// # Adding a case
//
// The attacks are in the files attacks_*.go. Add an entry to the list at the top of a file. Its
// start function calls attacker.repeat, which reconnects after errors and classifies them, and
// attacker.count for the work that the goal requires.
package main
