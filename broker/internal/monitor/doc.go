// Package monitor observes a running broker. It measures traffic, disks and CPUs, detects stalls,
// evaluates the rules of package health for the whole cluster, and writes the Prometheus metrics.
// It reads the broker's components through Config. Its only intervention is to enlarge UDP receive
// buffers that are dropping datagrams.
//
// # Threading
//
// All exported methods may be called from any goroutine. Each activity that can block has its own
// goroutine, so problems are still reported while an event loop or a disk hangs:
//
//	evaluateLoop   reads counters and /proc, queries peers, evaluates rules   host.go, peers.go
//	trafficLoop    samples shards and subscribers on their event loops        traffic.go
//	historyLoop    writes meta/history                                        monitor.go
//	watchdog.run   compares progress counters to detect stalls                watchdog.go
//
// For each sample, trafficLoop also fetches the offsets of Kafka groups from their coordinators
// (kafka_groups.go).
//
// The goroutines publish immutable results through atomic pointers.
//
// # Invariants
//
//  1. LatestStatus, LocalReport and the stall queries never wait for an event loop, a disk or a peer.
//  2. A scrape waits for event loops and disks only for a limited time, and then omits the series
//     that depend on them. The series of groups are never omitted, and then have their previous values.
//  3. A series is written only if MetricSections has a row for its name.
//  4. The number of series grows with the number of groups, but not with the number of streams or shards.
//  5. A limit on samples or series combines shards, or counts what it omits. It never hides a group or a problem.
//
// # Counters of groups
//
// A shard's leader counts the completions and failures of each group in the shard. Each sample moves these counts into
// one total per group (metrics_groups.go), which therefore does not fall when a shard gets another leader.
package monitor
