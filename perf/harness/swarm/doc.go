// Swarm runs random combinations of ordinary applications against real brokers, and checks everything
// that they receive. The brokers are built with the race detector, which also makes them poison released
// memory.
//
//	go run -C perf/harness ./swarm                       20 seeds
//	go run -C perf/harness ./swarm -seed 1000 -for 1h    as many seeds as fit into an hour
//	go run -C perf/harness ./swarm -seed 7 -features worker-pool,mixed-sizes
//	go run -C perf/harness ./swarm -list                 the features
//
// Package felix/perf/harness/internal/swarm describes the trials, their checks, and how to add a feature.
package main
