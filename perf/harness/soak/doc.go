// Soak puts a broker under sustained load and checks ordering, backpressure and resource usage.
//
//	go run -C perf/harness ./soak -timeout 1h -joins 100000 joins
//
// The scenarios are:
//
//	churn     Clients connect, subscribe and disappear. All resources must be released.
//	joins     Subscribers move from history to live records at full rate, without gaps or duplicates.
//	slow      Some subscribers stall. They catch up or get exact gaps, and the others are unaffected.
//	overload  Ten times too many publishers. Record counts, memory and throughput must hold.
//	size/     Large clusters are measured; see perf/results/README.md. These scenarios run only if named.
//
// Each record starts with its sequence number in the stream (8 bytes, big-endian). A stream has a
// single publisher, so that number equals the record's offset. A subscriber can therefore detect a
// missing, duplicated, reordered or foreign record without any other state.
//
// # Rules
//
//  1. Workloads end after a number of events, not at a deadline that a slow machine could miss.
//  2. Every wait ends when -timeout expires, with an error that names the wait.
//  3. The workload's counts are compared with the broker's counts.
//
// The broker runs in this process, where its statistics are accessible, except in overload and
// size/, which measure the broker's memory. Scenarios run one at a time, because churn counts
// the goroutines and files of the whole process.
package main
