// Package fanout keeps a shard's recent records in memory and delivers them to subscribers. Each
// record is encoded once and stored once, and all subscribers share that memory.
//
// The package provides encoded frames and their memory ([Frame], [SlabPool], [FrameBuilder]), a shard's
// replay buffer ([Ring]), its subscriptions ([Topic], [Subscription]), and the policies for slow
// subscribers ([Policy]). It accesses a shard only through the interfaces [Log], [Archive] and [BackpressureListener].
// It does not write to sockets or disks.
//
// # Threading
//
// A Ring, a Topic and a [CoreState] belong to one core's loop. A SlabPool is safe for concurrent use, and
// any goroutine may release a Frame. Each subscription has one writer goroutine, which sends its
// frames to the client and calls TakeFrames, NeedsRefill, Wait, Finished and Err. Any goroutine
// may call Stats. The loop never blocks on a writer or on an Archive.
//
// If a frame goes to at most 4 subscriptions, the loop passes it to their [DirectWriter], or wakes their writers.
// Otherwise the core's [Pacer] wakes them in slices and lets the runtime poll the network before each slice. A
// subscription that has ended, is not live or has a growing queue (see isUrgent) does not wait for its turn.
//
// # Frames
//
// Ring.Append copies a batch into a slab, after 24 bytes that are reserved for the frame header.
// Batches that are appended in the same pass of the loop share a frame, up to Limits.FrameRecords
// and Limits.FrameBytes. Ring.Seal then writes the header. Replay, live delivery and the socket all
// use these bytes without encoding them again.
//
//	slab         | header r r r | header r | header r r r r r |  free  | publisher names |
//	frame table  |    Frame     |  Frame   |      Frame       |
//
// Frames are contiguous, so a lagging subscriber receives many frames in one write (see [Coalesce]).
//
// A frame has a single publisher. The publisher's name is stored at the end of the slab, once for
// each run of frames. Records with attributes are kept in separate frames, whose header flag lets a
// writer decide whether its client can receive the frame unchanged.
//
// # Subscription states
//
// A subscription is a cursor: next is the first offset that has not been offered to it.
//
//	Subscribe           Start              next reaches the high watermark
//	--------> Joining ---------> CatchingUp -------------------------------> Live
//	                                 ^                                       |  ^
//	                                 +------ queue full, policy CatchUp -----+  |
//	                              Blocked <- queue full, policy Block -------+  |
//	                                 +--- next reaches the high watermark ------+
//
// A new subscription and a lagging subscription catch up in the same way. The loop reads frames from
// the Log into the queue while the queue has space. When next reaches the high watermark, the
// subscription becomes live in the same pass, so the transition cannot lose or duplicate a record.
// Only a frame that a subscription enters in the middle is encoded again.
//
// Records that the ring has evicted or skipped are read from the Archive, with one read in flight per
// subscription. If a read fails, the subscription ends as Failed after its queued frames. A
// subscription with EndOnDrop ends as Lagged instead of losing a record, and its client can resume
// at that offset.
//
// Cache watches use subscriptions without a topic or a log. Their owner selects the frames (see
// direct.go), and they end as Lagged when their queue is full.
//
// # Compacted shards
//
// Below Archive.HistoryEnd, compaction by key may have removed records. A frame from the Archive counts the
// removed offsets before its first record in its head (removed.go), so they cost 8 bytes however many they are. If
// no record follows them, a frame without records reports them. Offsets that no frame accounts for are lost,
// which is also how the Archive reports a tombstone that has expired before the subscriber read it.
//
// A history often needs a frame for each record. A read there is therefore limited by the frame table of one
// slab, which has up to 1,024 entries, instead of by the free slots of the queue. The subscription neither reads on
// nor becomes live while its queue exceeds QueueFrames.
//
// # Transactions
//
// Frames report hidden offsets like removed ones (hidden.go). The end of a transaction can release any number of
// records at once, which says nothing about a subscriber's speed. Subscriptions therefore read them from the Archive,
// whatever their policy, and become live again only when half of their queue is free.
//
// # Invariants
//
//  1. A sealed frame is immutable. A slab is reused only after the ring and all holders of its frames
//     have released it.
//  2. For each subscription, counted in records: next - from = taken + dropped + discarded + queued + removed.
//     Every drop is counted and is visible to the client as a gap in the offsets.
//  3. For a live subscription, next is the end of the last offered frame, or a later offset that the
//     subscription reached by reading the Log.
//  4. A push into the queue of a parked writer causes a wake-up, at once or in its turn. Each pause for
//     lack of queue space causes NeedsRefill to return true exactly once.
//  5. In a Ring, start <= offeredEnd <= sealedEnd <= tail. The ring does not evict records that a
//     subscription with the policy Block has not read until Limits.MaxBlock has passed, unless the
//     process is out of memory and the tenant's rings on that core have no other records to evict.
//  6. SlabPool.InUseBytes counts each slab in use once, regardless of how many references it has.
//
// # Limits
//
// [Limits] and the fields of Subscription describe each limit and its effect. A queue is limited in
// frames and in bytes, and its Policy applies when it is full. A ring is limited in records and in
// bytes, and all rings together are limited by Limits.BudgetBytes. Frames from an Archive are not
// shared, so they are limited to 256 KiB per read and 1 MiB per queue.
//
// # Memory
//
// Each slab is charged once to its tenant: as MemoryReplayRings while it is in a ring, and as
// MemoryDeliveries while only queues and writers hold it. The rings of the tenant that holds the most
// shrink first (evict.go). A tenant with too many deliveries loses its long queues (shed.go) and
// reads less from the Archive, and reads nothing while it exceeds the flow.MemoryLimit. The frames of
// a blocked writer are freed only when its connection is closed.
//
// # Decisions
//
// A ring's slabs grow through 1, 4, 16, 64 and 256 KiB. An idle stream therefore uses 1 KiB, and a
// busy stream needs one pool operation per 256 KiB. Larger batches get a 1 MiB slab. The frame table
// is part of the slab (40 bytes per 256 bytes of data), so creating a frame does not allocate.
//
// A ring holds 16 MiB by default. With 64 MiB, the broker ran at half speed until it had touched
// 3 GiB of fresh memory. The smaller ring raised throughput from 156,000 to 200,000 records/s (48
// shards, batches of 64 x 4 KiB without acks, loaded 2-vCPU EPYC, 2026-12-17).
//
// A queue has one producer and lock-free consumers, because the loop removes the oldest frame
// concurrently with the writer under the policy DropOld. A queue starts with 16 slots, and an idle
// subscription uses 1 KiB.
//
// If a subscription with the policy Block is still lagging after MaxBlock, it skips the records that
// it missed and becomes live. Otherwise it would lag for as long as publishers are faster, and it
// would never apply backpressure again. A subscription that is still reading its initial history
// continues to read.
//
// The queue of a subscription with the policy Block holds 2 MiB. With 32 MiB, publishers used the CPU
// time that the subscriber needed. The smaller queue raised delivery from 35,000 to 60,000 records/s
// and cut the median latency from 1.4 s to 430 ms (same load, one subscriber, 2026-12-17).
//
// Writers are woken in slices, because the Go runtime polls the network only when it has nothing to
// run. When 500 writers were woken together, the next publish stayed unread for 4 ms. A delayed
// writer also sends more frames per write. Publishers are then no longer slowed by the writers, so
// the loop wakes a writer itself when its queue holds 128 frames or 128 KiB, or is a quarter full.
//
// References are counted per slab instead of per frame. Offering a frame to any number of
// subscriptions takes one atomic operation, and so does releasing a run of frames. The disadvantage
// is that a single held frame keeps its entire slab alive.
//
// Start reading at slab.go, ring.go and topic.go. Then read subscription.go, queue.go, wake.go and
// pacer.go, which pass frames to the writer.
package fanout
