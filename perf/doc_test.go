// Package perf groups the tools that measure and stress felix. It has no production code.
//
//	load             the load generator and the launcher of brokers, for felix bench and the other tools
//	harness/compare  benchmarks this tree against other commits, Kafka, NATS and the limits of the machine
//	harness/swarm    runs random combinations of applications, and checks everything that they receive
//	harness/crash    kills and partitions brokers under those applications
//	harness/soak     checks ordering, backpressure and resource usage under sustained load
//	harness/faults   causes each problem that a broker can report, and resolves it
//	harness/noisy    runs a well-behaved tenant beside hostile clients, and checks their isolation
//	harness/storage  compares the bytes that a broker reads, writes and keeps with their targets
//
// The harness directory is a nested module. BUILD.md explains how to run the tools.
package perf
