// Package soak holds a broker against the rules of pressure. Each subtest of TestSoak puts one kind of load on it, logs
// figures, and fails when its rule is broken. -soak.n says how much, -timeout how long a wait may take:
//
//	go test ./perf/soak -run Soak/joins -soak.n 100000 -timeout 1h -v
//
//	joins     history to live under full-rate publish: contiguous, no duplicate
//	slow      some do not read: the others get everything, they get it later or exact gaps
//	churn     connect, subscribe, vanish: everything back to where it was
//	overload  ten times the publishers: books, memory and throughput hold
//
// A record begins with its number in the stream, 8 bytes, big-endian. One publisher writes a stream, so its number is
// the record's offset: a subscriber needs no ledger to see a record that is missing, twice, out of order or another's.
//
// # Rules
//
//  1. No load ends by a clock that a slow machine could miss: they count events.
//  2. Every wait ends with the context, which ends a little before the test would time out: the error names the wait.
//  3. Counts of the load are held against those of the broker.
//
// Brokers run in this process, where their books can be read, except for overload, whose memory is to be apart.
// Mutated frames and floods of handshakes are tests of netio, with variables that make them longer.
//
// Start reading at soak_test.go, then joins_test.go.
package main
