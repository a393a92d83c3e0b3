// Package purge reports the disk use of all brokers and runs purges, which remove all deleted data from their disks at
// once. It implements `felix storage`. Without a purge, each lane frees space by itself; see package wal.
//
// # Steps
//
// The broker that receives the request is the initiator. It runs three steps, each on all brokers
// in parallel, and begins a step after the previous step has ended everywhere:
//
//  1. Keys. A broker waits until it has the initiator's catalog revision, so that it knows every
//     stream and its policy. It then forces a pass of package compaction over the shards that it serves,
//     and reports their lanes. The initiator thereby notices a lane that was between two leaders.
//  2. Changelogs. The broker's shards rewrite their changelogs. Once its lanes have also deleted the
//     shards of deleted streams, it returns the commit index of each lane.
//  3. Lanes. A broker waits until each lane has applied the highest commit index from step 2, and
//     then defragments the lane. Without that wait, a follower could defragment before the leader's trims
//     arrive, and would keep the trimmed data.
//
// A step can take hours, but an RPC is limited to seconds. A broker therefore runs the step in the
// background, and the initiator repeats its request until the response says that the step has
// ended. The initiator treats its own broker in the same way, without the network.
//
// # Invariants
//
//  1. A purge is reported as done only if all steps succeeded on every member. A broker that
//     fails a step still runs the others, because that frees space on a full disk.
//  2. A new request cancels the initiator's running purge and starts again from step 1,
//     because the running purge does not cover the data that was deleted since it began.
//     If the two select different streams, the new purge covers all streams.
//  3. A broker runs at most one step for each initiator.
//  4. Nothing is stored. A restart of the initiator forgets the purge, and the other brokers
//     finish their current step.
//
// All methods may be called from any goroutine except an event loop.
package purge
