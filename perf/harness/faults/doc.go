// Package faults breaks running brokers in each way that the table of problems knows, and does what they say.
//
//	load ── fault ── named in /ready, metrics, log, doctor, top, console ── the cure, as printed ── gone ── books balance
//
// A broker that tells of any other problem fails the test. The time from the fault to its line, and from the cure to
// its end, is logged.
//
// The faults are real: tmpfs, cgroups, signals, prlimit, nftables in a network namespace, files that expire. The one
// exception is the clock, which Linux does not keep apart: that broker is embedded and given a wrong one.
//
//	go test ./perf/faults                                        the commands of docs/operations.md
//	go test ./perf/faults -v -night -parallel 8                  as root: all faults, about 5 minutes
//	go test ./perf/faults -v -run Quiet -quiet 1h -timeout 0     no false alarm under load, restarts and an upgrade
//	go test ./perf/faults -v -run HalfUpgrade -hour -timeout 0   the one problem that takes an hour to begin
//
// With -night, net.core.rmem_max of the machine is changed for half a minute.
package main
