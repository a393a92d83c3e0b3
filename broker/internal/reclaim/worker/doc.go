// Package worker runs the background work for the shards that a broker serves. Packages compaction and tiering each
// have one Worker, and supply the decisions and the tasks.
//
//	offer    each host offers its shards once a second, which wakes the goroutine of Run
//	examine  that goroutine passes the shards to its owner, which queues a task in a Pool for each shard that is due
//	grant    the tenants take turns at the slots of the pool, and a task runs on its own goroutine once it has a slot
//
// # Threading
//
// The goroutine of Run calls the function that examines the offers, and the functions of Call, Post and SetTimer. These
// calls never overlap, so the state that only they use needs no lock. They must not wait for a task.
//
// # Limits
//
// A Worker keeps only the latest offer of each host. A task needs no goroutine while it waits for a slot. The owner
// must limit the waiting tasks, for example to one for each shard.
package worker
