// Package workloads has the simulator's scenarios for transactions, queues, tables, backups and tiering. Most of them
// compare a model of the feature with a cluster under random faults.
package workloads
