// Package faultfs is an in-memory file system that simulates power failures and I/O errors, for
// tests of the write-ahead log.
//
// A Disk tracks each file's durable content and the writes since its last sync:
//
//	write                  -> pending in the file      --Datasync--> durable
//	create, rename, remove -> pending in the directory --SyncDir---> durable
//
// Crash returns a crash image, which is a Disk in a state that a power failure could leave.
// Unsynced writes are dropped, kept, torn at 512 bytes or 4 KiB, or kept partly and out of order
// across files. A prefix of the unsynced directory operations survives. A Disk shares blocks with
// its images, so a test can afford an image after every operation of a long workload.
//
// A failed Datasync behaves as on Linux: the affected writes stay visible but never become durable,
// and a later Datasync succeeds. The InjectFaults hook runs before each operation, and the OnOp
// hook after it.
//
// Invariants:
//  1. Every byte in a crash image was previously written to the Disk.
//  2. Data covered by a successful Datasync is in every later image.
//  3. A crash image has no pending writes.
//
// Limits: the namespace is flat, reads fail only by injection, and the total file size cannot
// exceed the capacity.
package faultfs
