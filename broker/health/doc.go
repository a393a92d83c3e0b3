// Package health detects problems in a cluster and describes their impact and remediation.
//
// It defines the alert rules ([ProblemKinds]), the measurements that they evaluate ([Report]) and the
// history of both ([History]). The broker's monitor takes the measurements. The readiness endpoint,
// the Prometheus metrics, the log, the console and the CLI display the results and have no rules of
// their own.
//
//	local Report ------------+
//	                         +--> Merge --> Status --> Evaluator --> Status.Problems --> History
//	Report.Summary of peers -+                |
//	                                          +--> Status.VisibleTo --> Status.SelectPage
//
// # Threading
//
// An [Evaluator] belongs to a single goroutine. One goroutine records a History, and any may read
// it. A Report or [Status] is immutable once shared, so VisibleTo and SelectPage return copies.
//
// # Formats
//
// Brokers exchange a Report as JSON, as part of the peer protocol. history.go describes the history
// file. That file has no version of its own: the data directory's format covers it, and a slot that
// cannot be read is treated as a gap. The files in testdata pin both formats.
//
// # Invariants
//
//  1. A problem begins when its condition has held for RaiseAfter, and ends when a weaker
//     condition has been false for ClearAfter. Both use the monotonic clock, from which the monitor
//     subtracts the pauses of its process. A subscriber's problem stays open while any lane has no leader.
//     The lag problem of a subscription that the broker has disconnected stays open until the client
//     subscribes again, for at most 5 minutes.
//  2. A cause is listed before its effects.
//  3. Record keys appear only in fields named HotKeys, never in text. VisibleTo removes them for callers
//     that cannot read the stream, and the history never stores them.
//  4. Problem texts contain no control characters, and commands are quoted for a shell.
//
// # Limits
//
// The history is a 4 MiB file that holds 25 hours of metrics and about 2,900 problems, of which the
// last 30 days can be queried. It stores at most 20 open problems per code, of which 12 per tenant
// and 4 per stream, and counts the rest. A Status contains every problem.
//
// # Decisions
//
//   - Every broker evaluates the whole cluster. A single evaluating leader would be unavailable
//     when it is needed most.
//   - Lag is the age of the oldest record that has not been sent to a subscriber. Estimates from
//     rates or from the last record sent raise false alarms on quiet streams.
//   - A consumer group is one subscriber and has at most one problem per code, however many shards it reads.
//     A small backlog is not urgent, because it is normal for long jobs and for scheduled workers.
//   - Disk growth is forecast per stream, up to each stream's retention. Extrapolating free space
//     alone raises a false alarm for every new stream and keeps alerting after retention is set.
//     Reclaimable bytes count as free space, so the cycle of defragmentation does not move the forecast.
//
// Start reading at ProblemKinds in kinds.go, then the rules_*.go files.
package health
