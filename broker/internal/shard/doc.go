// Package shard implements the shards of streams and caches: offsets, the high watermark, idempotent
// producers, and the forwarding of requests to a shard's leader.
//
// Package fanout holds records in memory and delivers them to subscribers, and package wal stores
// them on disk. This package decides when a record is committed, and therefore when it may be
// acknowledged and delivered.
//
// # Where to look
//
//	appending a batch             appender.go, append_plan.go (the stages), append*.go, backpressure.go
//	the log of a durable shard    durable_log.go
//	the ring of a durable shard   tail.go
//	the shards of a lane          lane.go
//	the work of a loop pass       host.go
//	idempotence                   producer_state.go
//	state derived from the log    derived.go
//	transactions                  transactions.go; see packages txnindex and participant
//	offsets after a restore       gap.go
//	message IDs                   message_ids.go
//	reads and retention           read.go (see package logread), retention.go, trim.go
//	suspended limits              holds.go; see package diskguard
//	compaction by key             history.go; see packages history and compaction
//	tiering                       tiering.go; see packages tier and tiering
//	the log of groups and caches  changelog.go
//	key order across growths      grow.go
//	memory and quotas of tenants  usage.go
//	leader changes                leader.go, follower.go; see package lane
//	moves between lanes           move*.go, placement.go; see package mover
//	requests to other nodes       forward.go, append_forward.go, remote.go, cluster.go; see package route
//	measurements                  stats.go; see package inspect
//	attached services             attachment.go
//
// A Shard holds the offsets, the ring and the subscriptions. Its appender runs and blocks appends, its DurableLog has
// everything that exists only on disk, and its Move has its part in moves between lanes.
//
// # Threading
//
// A Host owns the shards and lanes of one core, and all of them belong to that core's event loop.
// Methods that end in OffCore are for other goroutines. The loop never waits for a disk: each lane
// has its own writer goroutine, and disk reads run on other goroutines, which package logread schedules.
//
// A Stream is a handle that any goroutine may keep. Conditions that can change, such as deletion, are
// checked on the owning loop when a request is executed. The catalog, not this package, knows which
// streams exist.
//
// # The path of an append
//
//	Shard.Append   reject (deleted), hold (backpressure), or check the sequence (idempotent)
//	  Log().Append durable only: copy into the commit group, reject, or hold (busy)
//	  ring.Append  copy into the ring; durable: only for readers near the end => appended
//	  commitOffset in memory: immediately; durable: in LanePoller.Poll        => committed
//	  mayAck       call Append.Done
//	Host.Poll      at the end of the loop pass: seal the frame, commit the lanes
//	  VisibleEnd   offer whole committed frames to the subscriptions          => delivered
//	  ring.Trim    drop the oldest records beyond the ring's limits
//
//	pollers of a loop pass: LanePoller (completions), client responses, Host (delivery, commit)
//
// A batch may have a routing key and a publisher name. The log stores both as extensions of the
// batch, and the ring and its frames store only the name. Record attributes are part of the payload
// here, so digests cover them. Only code that presents records separates them, with Record.Split.
//
// While a subscriber with the Block policy or a busy lane applies backpressure, appends wait in
// order in appender.blocked and keep the slots and bytes that their sessions reserved. They resume in the
// loop pass in which the backpressure ends. An append whose deadline passes first is rejected.
//
// Startup has this order: open the lanes, Host.AddLane, Stream.Open, Recover, and start the loops.
// Recover takes offsets from the lanes, and restores state machines from snapshots and later batches.
//
// # The ring of a durable shard
//
// The ring of a durable shard is a cache of the end of its log. The shard fills it only while a reader is near that
// end, which means within the ring's capacity. Other batches bypass the ring, which then starts again after them.
//
//	subscription    counts until it ends, from its oldest queued record
//	consumer group  counts while it has waiting polls or records in flight, from its oldest unsettled record
//	fetch or poll   counts while it waits, and for pullTimeout afterwards, from the requested offset
//
// A reader that catches up starts the filling before it arrives, and reads the log until it reaches the start of the
// ring. When bypassed records commit, live subscriptions read them through ReadArchive and then become live again.
// No reader depends on the ring for correctness. Page reads, such as those of the HTTP API, always use the log.
//
// The shard reviews its readers for each new slab and once per second, and frees the records that all have passed.
// An idle shard therefore has an empty ring, but its next batch still reaches waiting readers from memory.
//
// # Compressed batches
//
// An Append may carry a compressed body besides its records. The log stores the body as an opaque batch, which
// followers, moves and backups copy without decoding it. The records serve admission, the digest of an idempotent
// producer and the ring. A forwarded append sends only the body, and the leader validates and expands it off the loop.
// Batches with message IDs, delivery times or a Commit stay plain, so no derived state needs the records of a body.
//
// # Transactions
//
// VisibleEnd is the last stable offset. Delivery, trims and compaction stop there. Acknowledgements, conditions on the
// next offset, keyed state and growth marks do not wait for it. While a transaction is open, all batches bypass the ring.
//
// # Gaps
//
// After a restore or a recovery, clients may have seen offsets that the log lacks. The catalog then raises the stream's
// Origin.MinOffset, and every shard that ends below it skips there with one marker (gap.go). The rule needs no other
// state, so it also covers empty shards, added shards and a leader that fails halfway. The leader writes the marker as
// soon as it serves the shard, and before any record. Readers pass and count its offsets like those of other markers.
//
// A condition on the next offset is also met by the first offset of a gap at the end of the log, because no record has
// followed that offset. Any offset inside the gap fails it, because the writer has seen lost records.
//
// # Changelogs
//
// A changelog is a log of changes together with the state machines derived from it. A cache shard is
// a changelog. A durable stream shard gets a changelog of its own when it first uses a consumer
// group or a commit. The changelog is a second shard in the same lane, with the top bit of its ID set.
// Both logs therefore share their fsyncs, and a torn write cannot keep an ack but lose its record.
//
// # Services
//
// A feature, such as package queue or compaction, is not imported here. It passes a Service with its state and its
// callbacks to Host.RegisterOffCore, under a ServiceID. Its per-shard state, if it has any, implements Attachment.
//
// # Time
//
// Package changelog has the clock of TTLs, leases and retry delays.
// Retention and message IDs measure the age of record timestamps, which are wall-clock times. A new leader or a
// restored broker adds Host.SkewAllowance to their limits. Delivery times are compared with the slowest wall clock of
// the cluster.
//
// # Derived state
//
// Every replica derives five kinds of state from a shard's records and snapshot slots: idempotent producers, message
// IDs, growth marks, the delay marker and transactions. Package dedup has the tables and the rules
// of the first two. Each kind implements derived.State, and each event is one loop over allDerived:
//
//	startup, restored backup, new replica, move    Load
//	a follower receives a committed batch          Apply
//	this broker takes the shard over               Resume
//	step-down, or the fence of a move              RollBack
//	Raft snapshot, deletion, the end of a move     Reset
//
// To add a kind of derived state:
//
//  1. Declare its snapshot slots in model/slots.go. Moves, backups and Raft snapshots copy all slots. They detect a
//     new value by the slot's offset, so that offset must change with the value.
//  2. Implement derived.State, and add the type to derivedStates, newDerivedStates and allDerived in derived.go.
//     delays.go is the smallest example. producer_state.go shows a rollback, and state that outlives the retention of
//     its records. Such state needs two consecutive slots, and a derived.Snapshotter in the other list of derived.go.
//  3. Check the state on the leader in appender.decide, and update it in appender.remember. In DurableLog.writePlan,
//     write a slot before the records that depend on it. With a Snapshotter, call WriteReplayOffset before the records
//     and SaveIfDue after them.
//  4. Add a case to TestDerivedStateConformance in package broker, which fails until there is one.
//
// State that changes without a record, such as a consumer's position, belongs in the changelog instead.
//
// # Memory and quotas
//
// Each shard charges its fixed costs, groups and keys to its tenant (package quota), also on a
// follower. It measures its state and charges the difference: after a loop pass that changed the
// state, after a commit, and at once after a poll, a new group or a new block of keys. Capacity that
// a burst leaves unused is freed within 100 ms.
//
//	new key            rejected at the tenant's quota of keys or share of state memory
//	new group          rejected likewise; a group counts once per stream
//	first delivery     waits at the quota of records in flight, or at the share of state memory
//	cache value        evicts values of the tenant that holds the most on this core
//	new producer       evicts the tenant's own least recently active producer on this core
//
// Overwrites, deletes, settlements and redeliveries are never limited. The leader checks the limits
// before it appends a change, so recovery and replication never fail because of them. The eviction
// of producers depends on the local memory budget, so replicas may remember different idle producers.
//
// # Clusters
//
// Every node has a Lane and Shards for every lane of the cluster, whether or not it has a replica.
// Package lane decides the node's role, and Lane implements lane.State to start, stop and load the shards
// accordingly. Other nodes forward requests to the leader.
//
// # Reads from followers
//
// A follower serves the subscriptions and fetches of its own zone while package cluster allows it (zones.go). From the
// first such reader on, it passes the shard's committed batches through the ring and the topic, as a leader does.
// Compressed and transactional batches bypass the ring. Shards without such readers only advance their watermarks.
// A subscriber that cannot reach the leader may use a follower in any zone.
//
// A follower either returns records or sends the reader to the leader. It never rejects an offset and never reports an
// error of its log. Its readers also leave after a Raft snapshot, at the switch of a move, and when it begins to lead.
//
// # Moves
//
// A Shard stays with one lane and one core for life. A move copies the shard's logs into another lane
// (package mover), and the catalog then replaces the Shard by a successor on every broker (move.go).
// Each attempt has a new generation, which is part of the copy's storage ID.
//
// Before the last part is copied, the source writes a fence into its lane (move_fence.go). Every leader of that
// lane honours the fence until its catalog shows that the move was rolled back, so two lanes never serve
// one shard. The successor restores its state from the copy, exactly as after a restart.
//
// Appends and cache requests keep their order across a move. Package route describes how.
//
// A lane's leader deletes the generations that its catalog has superseded. It first records that catalog
// revision in the lane, and no replica with an older catalog leads from then on. In a cluster it retains the source
// of a move until package cluster has found the copy on every replica of the destination (move_retained.go).
//
// An in-memory shard is not copied. For a move that must lose nothing, its leader checks that it is empty and
// fences it in the same loop pass.
//
// # Formats
//
// The directory testdata has a golden file for each format that this package stores or sends:
// stream configuration, origins, placements, outcomes, forwarded frames and
// calls. A change to a golden file requires a new version of the format or of the peer protocol.
//
// # Invariants
//
//  1. The offsets of a shard start at 0, and only compaction by key leaves offsets without a batch or splits a batch.
//     A shard whose log was lost continues at the next multiple of record.OffsetsPerGeneration. A stream that replaces
//     a deleted stream adds Origin.BaseOffset to its first offset and to these multiples.
//  2. delivered <= committed <= appended, and a leader's ring ends at appended. For an in-memory shard, all three
//     are equal at the end of each loop pass. Only the ring of a durable shard may start after delivered.
//  3. Append.Done is called exactly once, on the owning loop. Accepted appends complete in order. A
//     Duplicate keeps its position in that order and waits until the original batch is committed.
//  4. A rejected append consumes neither an offset nor a sequence number. OutcomeUnknown and
//     LeaderLost are not rejections.
//  5. After Stream.Close has returned nil, no append to the stream succeeds, its subscriptions end
//     after their queued records, and its memory is released. A stream ID is never reused.
//  6. A shard and its changelog are always in the same lane, under the shard's StorageID.
//     Data of an unknown stream is left untouched.
//  7. A response from a changelog is sent only after all state that it depends on is committed.
//     Deliveries and starts of deliveries are the only exceptions.
//
// # Limits
//
// HostConfig documents the limits and the behaviour at each: records and bytes per ring, blocked
// appends, and producers per shard and per tenant. An idle stream with one shard takes less than 1 KiB,
// because the ring, topic and producer table allocate nothing before their first use.
//
// # Decisions
//
// An empty batch appends nothing and returns the end offset. If it is idempotent, it still consumes
// its sequence number, because the producer counts it. Only the next snapshot persists that fact, so
// after a crash the shard expects the same sequence number again.
//
// Producer snapshots are paced by the growth of the lane, not of the shard, because recovery scans
// the lane from the shard's replay offset, including the batches of other shards. A shard whose
// producer table has not changed is not read at startup at all.
//
// Retention of an in-memory stream checks the size at each append and the age about once a second.
// Retention of a durable stream advances the log's start about once a second, even past active
// readers, which are told how many records they skipped.
//
// BenchmarkDurableAppend (busy 2-vCPU EPYC, 2026-11-29, 256 B records, 64 in flight, measured to the
// completion) takes 3.0 us per record with on_commit, 0.9 us with periodic and 0.15 us in memory.
// Batches of 64 records reach 560 MB/s. Nothing allocates, including the lane. BenchmarkCatchUp reads
// a log at 2.2 GB/s.
package shard
