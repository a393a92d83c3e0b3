// Package health says what is wrong with a cluster, what is at stake, and what to type.
//
// It owns the table of problems, the figures that they are judged by, and the history of both. It leaves measuring to
// package felix, and showing to /ready, the metrics, the log, the console and the felix command. None of those has a
// rule of its own.
//
//	Report of this broker  --+
//	                         +--> Merge --> Status --> Judge --> Status.Problems --> History
//	Report.Summary of others --+                |
//	                                          +--> Status.VisibleTo (rights) --> Status.Select (a page)
//
// # Threads
//
// A Judge has one owner. A History may be used from any goroutine. A Report or a Status is never changed once it is
// shared: For and Select return copies.
//
// # Invariants
//
//  1. A problem begins when its condition has held for Kind.RaiseAfter, and ends when a weaker condition has failed for
//     Kind.ClearAfter. Both are counted on the monotonic clock. That of a subscriber lasts while a lane has no leader.
//  2. A cause stands above its effects.
//  3. Record keys are only in fields named Keys, never in a sentence. For removes them, and the history has none.
//  4. Sentences and names hold no control characters, and commands are quoted for a shell.
//
// # Limits
//
// The history is one file of 4 MiB: 25 h of figures, and the newest 2,900 problems of 30 days. Of more than 20 open
// problems of one code, 12 of a tenant or 4 of a stream, it keeps the count. A Status has every problem.
//
// # Decisions
//
//   - Every broker judges the whole cluster. A leader that judged for all would be missing when it is needed most.
//   - Lag is the age of the first record that a subscriber has not been sent. Estimates from rates or from the last
//     record sent accuse subscribers of quiet streams.
//   - A disk's growth is forecast stream by stream, up to each one's retention. The slope of free space alone cries
//     wolf for every new stream, and goes on after the cure.
//
// Start reading at Kinds in table.go, then the rules_*.go files.
package health
