// Package sim simulates a cluster with its machines, disks, clocks and network. Everything above them is
// production code. Time is that of a synctest bubble, and every delay is derived from a seed.
//
// Run gives a scenario a World with one standalone broker, and RunOnCluster a stable cluster. The scenario
// injects faults through the World. The simulated clients of a History record their responses, against which the
// replicas are verified.
//
// # Scenario packages
//
//	replication  elections, repair, recovery, slow nodes and links, and upgrades
//	moves        shard moves, added shards, and the copies that a move leaves
//	clocks       leases, TTLs and windows under leader changes and wrong clocks
//	workloads    transactions, queues, tables, backups and tiering, mostly under random faults
//
// A simulation takes over its process: it uses one processor and stops the garbage collector. The tests of one
// package therefore run one at a time, and go test runs the packages in parallel. Each package costs a link of
// the broker, so there are only a few. Code that only one of them needs belongs in that package.
//
// The flags -seed and -seeds select the seeds. A failed test prints the simulation's log and the flags that repeat it.
package sim
