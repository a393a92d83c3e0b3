// Package wal implements the write-ahead log. The log is divided into lanes. A lane is a directory
// of segment files with one group commit, shared by the durable shards of a core.
//
// The package is responsible for the on-disk format, ordering, durability, recovery, reads by
// offset, reclaiming disk space and the offline tools. Its callers define shards, authorize
// appends and reads, assign offsets and deduplicate publishes.
//
// # Where to look
//
//	lane.go             Open, Append, Commit, Drain, Close
//	group_commit.go     writeAndSyncGroup, where a commit group is written and synced
//	owner_write.go      the same for an owner that submits groups to its own io_uring instance
//	writer.go           the writer goroutine: segment rolls, checkpoints, sync markers
//	backend*.go         the write and fdatasync calls, with or without io_uring
//	replica.go          the interface to Raft; entry_arena.go holds a leader's entries
//	index.go            the in-memory index from shards and offsets to segments, with extent.go
//	batch_index.go      the index from offsets to batches; index_file.go is its format on disk
//	read*.go            reads by offset and by time, and the limits of retention
//	timestamps.go       the search by producer timestamp
//	saving.go           the bytes that compression saves, at 4 bytes of memory per compressed extent
//	recover*.go         recovery; open.go applies its result to the files
//	segment_manager.go  segment creation; reclaim.go and recycle.go free segments
//	remove.go           the gradual removal of large files
//	durable_end.go      the END file
//	defrag*.go          defragmentation and purging; reserve.go keeps disk space for them
//	headroom.go         segments for the maintenance of a full lane
//	pin*.go             snapshots whose data stays readable, for backups
//	barrier.go          a pin at an exact commit group, with a pause of the later groups
//	scrub*.go           the background verification of all segments
//	format.go           the on-disk format, with batch.go and checkpoint.go
//
// # Terms
//
//   - A batch holds the records of one publish to one shard, or one control operation.
//   - A commit group, or group, is the set of batches that are written with one system call and
//     made durable by one sync. It collects the appends that arrive while the previous group is
//     being written. Groups are numbered by a sequence.
//   - The owner is the event loop that appends to a lane.
//   - The start and end of a shard are its first retained offset and its next offset.
//   - A snapshot slot is a numbered value of a shard, of which only the latest version is kept.
//     Callers store snapshots of their state machines in slots.
//   - A sync marker is an empty group that records that the previous group is durable.
//   - An epoch is the number of a segment, and is never reused.
//   - Data is live while a shard retains it, and dead after a trim, a deletion, or a newer value of
//     its snapshot slot. Purging removes dead data from the disk by a deadline.
//   - A defragmented segment is an immutable file of live batches, sorted by shard. It is not part of
//     the log's sequence of groups.
//   - An extent is a range of a shard's offsets that one segment holds.
//   - A hole is a range of offsets between a shard's start and end that no segment holds.
//
// # Threads
//
// Each goroutine has a type that holds its state and its methods. Except for the owner, the goroutine
// is the type's method run.
//
//	owner            Lane            Append, AppendPair, Reserve, SetStart, Delete, Commit, Drain, Close
//	writer           writer          writes and syncs groups, updates the index, rolls segments
//	segment manager  segmentManager  creates and zeroes the next segment; writes index files; frees empty segments
//	defragmenter     defragmenter    copies the live data of sparse segments into defragmented segments
//	scrubber         scrubber        reads all segments from the device and verifies their checksums
//	remover          remover         frees the blocks of removed files gradually
//	END goroutine    endFile         syncs the END file, and also writes it on a standalone lane
//	any goroutine    Lane, Reader    the methods of Lane that end in OffCore
//
// The Lane also holds the state that the goroutines share: the options, the index, the accounting of
// disk space, the counters and the first disk error. A goroutine passes work to another through the
// receiver's type, as with writer.submitJob, segmentManager.scheduleIndexFile and scrubber.markSuspect.
// Any goroutine may use the lists of segments while it holds segmentManager.mu. Open and Close
// call the methods of a goroutine's type directly while that goroutine is not running.
//
// The owner never waits for the disk, except in Close. It sends a group to the writer on one
// channel and gets it back on another. Each channel can hold all groups, so no send
// blocks. Options.Notify or Options.RunOwnerInline is called when Drain has completions to deliver.
//
// After [Lane.OpenOwnerRing], the owner of a standalone lane or a replica submits a group's write and sync to
// io_uring itself, and applies the result in Drain. Its ownerWriter borrows the writer's state for that
// time, and leaves every group to the writer whose handling could block.
//
// # On-disk format
//
// Integers are little-endian unless noted, and checksums are CRC-32C. The files in testdata/golden
// contain an example of each structure.
//
//	<lane>/LOCK                       flock; contains the holder's process ID
//	<lane>/END                        the position at which the synced log ends
//	<lane>/RESERVE                    preallocated space for defragmentation on a full disk; no data
//	<lane>/SCRUB                      the scrubber's position
//	<lane>/<16 hex epoch>.seg         segment of the log
//	<lane>/<16 hex number>.compacted  defragmented segment
//	<lane>/<segment name>.index       index of a sealed segment (index_file.go)
//	<lane>/<16 hex epoch>.spare       released segment whose blocks will be reused
//	<lane>/<16 hex epoch>.new         segment that is being created
//
// Groups start at multiples of 4,096 bytes and never share a block, so a torn write cannot corrupt
// an acknowledged group. In the layouts below, a field follows its byte position and is a u64
// unless another type is given.
//
//	segment
//	  0 header  4096 second header  8192 groups, ending with the footer group  size-4096 seal
//	segment header
//	  0 "FXS1"  4 u32 crc of 8-63  8 u16 version  10 u16 flags (1 recycled, 2 defragmented)  12 u32 0
//	  16 lane  24 epoch  32 salt  40 size  48 i64 creation time in us  56 log ID
//	group
//	  0 "FXG1"  4 u32 crc of (88 to the end of the directory, 8-87, previous ends)
//	  8 lane  16 epoch  24 salt  32 sequence  40 durable sequence  48 i64 write time in us
//	  56 u32 body bytes  60 u16 directory entries  62 u16 previous ends
//	  64 term  72 vote  80 commit index (the Raft hard state)
//	  88 entry index  96 entry term  104 u32 previous sum  108 u32 flags (1 local, 2 replicated)
//	  112 directory, 32 bytes per batch:
//	        shard, base, u32 count, u32 bytes, u32 crc of the batch, u8 kind, u8 flags, u16 0
//	        (with a gap, the count and the u16 hold the low 32 and the high 16 bits of the gap)
//	      previous ends, 16 bytes per shard of the previous group: shard, its end after that group
//	      body: the batches, followed by zeros up to the next multiple of 4,096
//	batch
//	  0 u8 kind  1 u8 flags  2 u16 extension bytes
//	  4 u32 count (for a snapshot slot: slot << 24)  8 shard  16 base  24 i64 append time in us
//	  [producer, sequence]  [u32 skipped records, if opaque]  [gap]
//	  extensions: (u8 type, u16 bytes, value)*
//	  records:    count x (u32 big-endian bytes, payload), or an opaque body
//	seal
//	  0 "FXE1"  4 u32 crc of 8-47  8 epoch  16 salt  24 footer position  32 footer sequence  40 0
//	END file
//	  0 "FXD1"  4 u32 crc of 8-59  8 log ID  16 sequence  24 term  32 vote
//	  40 term and 48 index of UncertainTail.MaxLastEntry  56 u32 flags (1 standalone, 2 offsets skipped)
//	SCRUB file
//	  0 "FXC1"  4 u32 crc of 8-511  8 log ID  16 i64 start of the latest pass in us
//	  24 i64 end of the last complete pass in us  32 last epoch of the current pass, or 0
//	  40 last checked segment  48 up to 58 suspect segments, followed by zeros (see segment.logOrder)
//
//	batch flags  1 has producer fields  2 backfilled  4 opaque  8 transactional  16 marker  32 has a gap
//	batch kinds  1 records  64 snapshot slot  128 set start  130 delete
//	             131 release segment  132 checkpoint  133 footer
//	             replicas only: 135 members  136 become replica  137 install snapshot
//	extensions   1 publisher  2 trace  3 expiry (i64 ms)  4 key  5 attributes
//	             6 empty batches  7 ignore IDs  8 timestamps (u8 flags, [i64 largest in ms])
//	             9 encoding and codec  10 decoded bytes  11 offsets present (reserved)  12 digest
//	             13 transaction
//
//	checkpoint   u32 shards, u32 segments, u32 slots, u32 bytes of replica state
//	             shards x (id, start, end, last time); segments x epoch
//	             slots x slot; replica state (see index.appendReplicaState)
//	footer       u32 runs, u32 slots, bytes and number of the data batches that were written
//	             runs x (shard, first offset, u32 records, u32 bytes, i64 largest timestamp in ms,
//	                     f32 bytes that compression has saved per stored byte)
//	             slots x slot
//	slot         shard, epoch, offset, u32 position, u32 bytes, u32 crc, u8 slot, 3 x u8 0
//
// The overhead is 4 bytes per record, 80 bytes per batch (header, directory entry and previous
// end), about 14 bytes per batch in the index file, and 112 bytes plus padding per group.
//
// The format version is 6. Unknown extensions and snapshot slots are preserved. Another version, or an unknown kind or
// flag under a valid checksum, is neither a torn write nor corruption: Open, a read or a defragmentation fails with
// record.ErrUnknownFormat and changes nothing. docs/design/formats.md says how each structure can grow.
//
// # Opaque batches
//
// The body of an opaque batch, such as compressed records, has an encoding that only the caller knows. Where a read,
// a defragmentation or a backfill would cut a plain batch, it keeps the whole body, and changes only the base, the
// count and the number of skipped records. The offsets in a batch's header are therefore always exact, and no code that
// indexes or copies batches has to tell the two kinds apart.
//
// # Gaps
//
// A marker can occupy many offsets, which lets a shard skip ahead without leaving a hole (gap.go). Its one record is at
// the last of them. A read, a trim, a defragmentation or a backfill that cuts such a batch only narrows its gap. Code
// that copies batches therefore copies gaps too, as long as it uses Batch.End. In footers and index files, a gap has
// 0 records, and its number of offsets takes the place of the largest timestamp.
//
// # The index
//
// A shared log makes writes cheap, but spreads each shard over all segments. Like RocketMQ with its
// commit log and consume queues, a lane therefore indexes every batch, and a read touches only the
// batches that it returns. The index has two levels.
//
// The first level is in memory: each shard has a sorted list of extents, at 32 bytes each. Every
// change to the list also updates the live bytes of the shard and of the segment, so no operation
// has to walk all extents. Recovery rebuilds this level from the footers.
//
// The second level maps the offsets within a segment to the position, size, checksum and time of
// each batch. It is in memory while the segment is active. After the seal, the segment manager
// writes it to an index file, which is a static B-tree that is read through a bounded page cache.
// An index file is derived data and is never synced. If it is missing or a page fails its
// checksum, the reader scans the segment once, and the file is written again.
//
// Both levels also hold the largest timestamp of their records, which the appender supplies in ExtTimestamps.
// Producers choose timestamps in any order, so a search cannot bisect. It skips extents, and then batches, whose
// largest timestamp is too small. The values are upper bounds, because a trim or a rollback does not lower them.
// The caller therefore reads the candidate batch, and continues the search if no record matches.
//
// # Segment sizes
//
// A new lane has a segment of Options.FirstSegmentBytes, 1 MiB, and a next segment of 1.5 MiB. Each later
// segment is larger than the second by four times the bytes that were written to sealed segments, up to
// Options.SegmentBytes. That gives about 5, 11, 33 and then 64 MiB. Sealing a nearly empty segment for a
// purge therefore causes hardly any growth. After a restart, only the remaining segments count. The RESERVE
// file is as large as the largest segment with data.
//
// Under a light load, most of each block is padding, which only defragmentation removes. After a segment with at least
// three quarters of padding, the full size is therefore 8 MiB. Such segments are sealed, defragmented and reused
// sooner, so the lane occupies less space and soon stops writing zeros.
//
// A batch that fits into neither the active nor the next segment gets ErrBusy, while the segment manager
// replaces the next segment with a larger file.
//
// # Device writes
//
// A sync of blocks that were never written also commits the file system's journal, which costs 12 KiB on
// ext4 and 1 KiB on XFS, and delays the sync (BenchmarkZeroing). A lane avoids that cost in two ways:
//
//   - It reuses freed segments of the full size (recycle.go). Once retention frees segments as fast as
//     they fill, each block is written once.
//   - It fills new segments with zeros, but only while its syncs average at most 12 KiB (zero.go). Above
//     that size, the zeros cost more than ext4's journal. XFS gets the same limit for the sake of latency.
//
// BenchmarkDeviceBytes measured these device bytes per payload byte (2026-12-29):
//
//	payload per sync          5 KiB  10 KiB  18 KiB  24 KiB  64 KiB
//	groups and their padding   1.44    1.22    1.13    1.09    1.04
//	with retention, ext4       1.47    1.25    1.15    1.12    1.07
//	with retention, XFS        1.46    1.24    1.14    1.11    1.05
//	growing log, ext4          2.92    2.47    1.83    1.63    1.26
//	growing log, XFS           2.87    1.34    1.19    1.15    1.06
//
// The END file costs one block per second, and a sync marker one block per pause. A replica's commit index
// is part of the next group. Only larger groups can lower these ratios much further.
//
// # Defragmentation
//
// A segment without live data is freed at once. Otherwise the defragmenter copies the live batches
// and snapshot slots of a few segments into one defragmented segment, as BookKeeper does with its entry
// logs. The survivors are sorted by shard, which makes later reads sequential. They are kept apart
// from new data, so long-lived records are normally copied only once. The steps are:
//
//  1. Write the output under a temporary name, sync it, rename it and sync the directory.
//  2. Point the index at the output. The sources now have no live data.
//  3. Free the sources like any other empty segment (invariant 5).
//
// The log never refers to a defragmented segment, so defragmentation does not involve Raft. Recovery replays
// the log, and then points the index at the defragmented segments, oldest first. A crash at any step is
// safe, because the shards' starts and ends still come from the log, and because a defragmented segment
// holds only committed records, which never change. A replica syncs its commit index before step 1.
//
// A snapshot slot is taken from a defragmented segment only if its offset, size and checksum match the
// version in the log. A batch that was backfilled after a defragmentation began takes precedence over
// that defragmentation's output, because it may repair corruption in the output. To tell which came
// first, the high bits of a defragmented segment's number hold the epoch of the segment that was active
// when the defragmentation began.
//
// The defragmenter chooses segments for four reasons (defrag_policy.go):
//
//   - The lane's reclaimable bytes exceed one segment plus a third of its live bytes, or a quarter
//     of the free disk space. The emptiest segments go first. The limit applies to the whole
//     lane, so a segment that retention is still emptying is usually left alone. The second limit
//     makes defragmentation start earlier as the disk fills.
//   - A segment is less than a quarter live and has not changed for Options.DefragDelay.
//   - Eight small defragmented segments of similar size can be merged, which limits the file count.
//   - A segment holds dead data that is due to be purged.
//
// Padding counts as reclaimable once a segment has stopped changing. If the segment has hardly any dead
// data, that takes ten minutes, so that records with a short retention are not written twice. The longer
// delay does not apply if three quarters of the segment are padding, or if the disk is filling.
//
// Defragmentation is paced by Options.DefragBytesPerSec, unless the disk is nearly full. If there is
// no free space for the output, the defragmenter writes it into the RESERVE file.
//
// # Purging
//
// Dead data leaves the lane's files within Options.PurgeAfter. A segment becomes due three quarters
// of that time after its first data died, which leaves a quarter for the work. An active segment
// is sealed early for that purpose. The log does not store when data died. After a restart, the lane
// assumes that it died when its segment was created, so restarts cannot postpone a purge.
//
// A recycled file holds old data until it is overwritten, which requires three more rules. A spare is
// reused only during the first quarter of the purge time. The unused end of a recycled segment is
// zeroed at the seal, if it is small. A recycled segment that still holds old data at the deadline is
// purged like a segment with dead data.
//
// Purging removes files; it does not overwrite the device's blocks. It waits while the disk is too
// full to copy the live data, and it cannot free a segment that holds corrupt live data. Trimmed records
// in an opaque body stay on the disk until the last record of that body is trimmed.
//
// # Pins
//
// A Pin is a Snapshot with a copy of the extents and slot locations that an earlier snapshot lacks, and with a
// reference to their segments, like that of a read in progress. Trims, defragmentation and the release of segments
// continue, and only the removal or reuse of a released file waits. Nothing about a pin is stored, so a restart ends
// it.
//
// The index is copied in small steps, between which the writer continues. A shard that is about to change is copied
// first, so the result still describes a single entry (pin_capture.go).
//
// A pin expires unless it is used within PinLease. It loses a released segment earlier if that segment's purge is due,
// or if the disk has no space for two more segments. The pin then reads the data at its current location, and fails
// only if the data is dead.
//
// # Torn writes and corruption
//
// Each group records the highest sequence that was known to be durable when the group was written.
// The largest such value in the log is the durable sequence. An unreadable group at or below it is
// corruption, which is reported and never discarded. The first unreadable group above it is a torn
// write: recovery discards that group and all later groups, and syncs before accepting appends.
//
// Corruption of the last synced group is therefore indistinguishable from a torn write until
// another group follows. To shorten that window, a lane writes a sync marker after
// Options.SyncMarkerDelay without appends, and when it closes. Every discarded tail is reported in
// Recovered.DiscardedTail, even if the group header is unreadable.
//
// A segment is created before its predecessor is sealed, and no further segment is created until
// that seal is written. If the newest sealed segment has no complete successor that was created
// before the seal, the end of the log is lost. Every shard then skips LostOffsets offsets, which is
// more than the lost segments can have held.
//
// Recovery identifies the shards of a corrupt group from the group's own directory, or else from
// the previous ends in the next group, or else from a later checkpoint. If all three fail, shards
// without later records are listed in Recovered.UnknownEndShards and reject appends.
//
// # Scrubbing
//
// Reads verify only the batches that they return, and a follower serves no reads. The scrubber
// therefore makes a pass over all segments every Options.ScrubInterval. It verifies both headers, every
// group and batch, the order of the groups, and the seal. It uses direct I/O, so it sees the device and
// evicts nothing from the page cache. Index files are left out, because they can be rebuilt.
//
// A pass ends with the segment that was active at its start, so it completes at any write rate. Its
// position is saved in the SCRUB file after each segment, so it also completes despite restarts. The
// scrubber abandons a segment as soon as the lane wants to free it.
//
// If a segment is corrupt, the scrubber looks up the live batches in the bad parts, and adds those that
// fail their own checksum to the lane's corrupt ranges. A replica fetches these ranges from its peers,
// and a standalone lane can only report them. The segment is then defragmented, which replaces corrupt
// metadata and moves the intact data away from the bad blocks.
//
// A suspect segment is checked ahead of the pass. A segment is suspect after a restart if it was corrupt
// before, and whenever a read or a defragmentation gets EIO from it. That read still returns the I/O error
// and not a CorruptionError, because the failure may be temporary and callers skip corrupt records.
// A fetch skips the data once the scrubber has confirmed the failure. Replicas with bad sectors can
// therefore repair each other, and can agree that none of them has a record.
//
// # Terms, indexes and checksums
//
// A group that the owner appended is a Raft entry and takes the next index. Groups that the lane
// writes for itself (sync markers, checkpoints, footers, backfills and segment releases) are local.
// A local group repeats the index and term of the last entry.
//
// An entry's checksum (its "sum" in the layouts) covers its index, its term, its directory (which
// contains the checksums of its batches) and the previous entry's sum. It covers the whole log up
// to that entry and is the same on every replica. Every group stores the sum of the last entry
// before it. A mismatch during recovery reveals a write that the disk lost, or a segment restored
// from an older backup.
//
// A standalone lane never votes, treats every synced entry as committed, and starts a new term each
// time it is opened.
//
// # Replicas
//
// A replicated lane (replica.go) writes the entries that Raft gives it. A group whose index is
// already in the log replaces that entry and all later entries; the file is never truncated. Until
// an entry commits (pending.go), readers do not see its records, and its start changes, deletions
// and snapshot slots have no effect. No data is freed for an entry that can still be rolled back.
// Checkpoints include the pending entries. A rollback also removes the shards that its entries created.
//
// The footer of a segment still lists records that are rolled back after the seal. Checkpoints list
// these offsets for as long as the segment exists, so recovery drops the records even if the file with their
// replacements is lost (recover_replaced.go). Such a segment is defragmented as soon as possible.
//
// A replica that is new or far behind installs a Snapshot (entry.go) and continues from there with
// holes. These holes, and holes left by corruption, are backfilled from other replicas by shard and
// offset (backfill.go). Files are never copied, so each node is free to choose its own segment
// layout and format version. A replica whose disk is full and that is not needed for a quorum
// accepts no records, and accepts a snapshot only if the snapshot frees space.
//
// # A replica's tail
//
// A discarded tail may have been acknowledged, and a zeroed tail leaves no trace in the segment. A
// replica therefore also keeps the sequence of its last synced group in the END file. The file is
// written after every sync of the log and synced within a second, off the append path; only a
// change of term or vote waits for that sync. If the log may have held more entries than it does
// now, or the END file is unreadable, Open reports an UncertainTail and stores it in the END file
// before discarding the tail (recover_tail.go). The Raft layer decides when it is resolved.
//
// A loss goes undetected only if whole groups vanish without a trace and the END file does not
// cover them. That applies to the groups of the last second before a power failure, and to any
// group if the END file is rolled back too.
//
// # A standalone lane's tail
//
// A standalone lane records its last synced entry in the END file, from a separate goroutine and at
// most every 100 ms. An unreadable group up to that entry is reported as Corruption. If groups are
// missing altogether, every shard in the log or in Options.MinEnds skips LostOffsets offsets, so that no acknowledged
// offset is reused. The file does not cover the last 100 ms before a process crash, or the last second
// before a power failure.
//
// # Invariants
//
//  1. Sequences increase by one, also across segments. A segment is completely synced before a
//     group is written to the next segment.
//  2. An OnCommit batch completes successfully only after a sync that covers it. After a failed
//     write or sync, no batch succeeds and the visible ends revert to the last sync.
//  3. The index is derived by replaying the log. Recovery and the writer both use index.apply.
//  4. An accepted append always has disk space: the reserved bytes fit into the active segment or
//     into the next segment. The same holds for a later append that uses space from Reserve.
//  5. A segment is freed only if it has no live data, if a later segment starts with a checkpoint,
//     and after the log has been synced, so that the trims and deletions that emptied it are
//     durable. A file is renamed durably before a new header is written to its blocks.
//  6. A committed record never changes, and a deleted shard's ID is never given to another stream.
//     A leader that has not learned of the deletion may still write to it until it is deleted again.
//  7. Corruption never frees data: a corrupt segment is kept while any shard has a hole.
//  8. All segments have the same log ID and follow each other in sequence, write time and sum.
//     Otherwise Open fails, because replay would trust the checkpoint of a different log.
//  9. AppendPair puts both batches in the same group, so a torn write loses both or neither.
//  10. The first group of a term is durable before the next group is written, so an index is never
//     used twice in a term.
//
// # Limits
//
// A group holds at most 4,096 batches and Options.MaxGroupBytes. A larger batch, of up to
// Options.MaxBatchBytes, gets a group of its own. When all Options.GroupBuffers are in use, Append
// returns ErrBusy. A new segment takes at most an eighth of the free disk space. The numbers of
// spare segments, cached index pages and open files are also limited. The index of the active
// segment takes 48 bytes of memory per batch.
//
// When the disk is full, appends fail with ErrDiskFull before anything is written, starting with
// batches that are too large for any available segment. Once no next segment can be created, the
// rest of the active segment is kept for snapshot slots and for batches that free space. Each
// segment also has a reserve for SetStart and Delete, of which a replica keeps one block to record
// that they are committed. Unless its disk is full, a leader keeps half of the remainder for Raft's own writes.
// On a file system without preallocation, a full disk can still fail a write, which stops the lane.
//
// # Headroom
//
// The last segment of a full lane is enough for trims, but not for a caller that must write much before it may trim, or
// that must wait while other maintenance continues. With Options.KeepsHeadroom, segments for records therefore leave
// at least twice Options.ReserveBytes free. When a reservation for maintenance finds no space in a lane without a next
// segment, it gets ErrBusy while the lane rolls to a small segment from that space. It gets ErrDiskFull if that fails. The
// lane still rejects records, except from a leader whose quorum needs it. The previous segment holds mostly padding and
// replaced values, so defragmentation returns its space to the headroom, after a hundredth of Options.DefragDelay.
// A learner takes no entries from the headroom, because no quorum depends on it. A backfill never uses the headroom.
//
// # Decisions
//
//   - Groups are aligned to 4 KiB. That is simpler than reasoning about torn writes to a shared
//     block, and the kernel never has to read a page before writing it. At full throughput the
//     padding is below 1 %; a single small publish costs one block.
//   - Each batch has its own checksum. A corrupt batch then affects only its shard, and a reader
//     verifies only the batches that it reads.
//   - The random salt prevents a payload from being mistaken for a group when a scan searches for
//     the next header after corruption. A publisher could guess the epoch alone.
//   - Writes are buffered and synced with fdatasync, because readers share the page cache.
//     O_DIRECT was no faster, and saved at most 14 % of a cluster's CPU time. RWF_DSYNC saved nothing.
//   - The writer starts the writeback of unsynced groups every 2 MiB, so that the device works while the lane
//     does, and a periodic sync or a segment roll stops the lane only briefly. Throughput with periodic syncs and
//     4 KiB records rose by 15 and 35 % in two pairs of runs (2 busy vCPUs, 2026-12-29).
//   - io_uring is the default where it is available, because it frees the processor during a sync.
//     Broker throughput with 4 KiB records is 1.7 times as high, although a single group takes 2 to
//     15 % longer than with plain system calls (BenchmarkGroup, 2026-11-30).
//   - Recovery scans the whole active segment and reads only the footers of older segments. The
//     scan exceeds 10 GB/s from the page cache (BenchmarkScan), so checkpoints within a segment
//     exist only for safety.
//   - The index is a separate file instead of a part of the footer, so that encoding it does not
//     delay a segment roll, and so that it can be rewritten without touching the log.
//   - The index covers one segment instead of one shard, so it is freed with its segment and the
//     number of files does not depend on the number of shards.
//   - The live bytes of a partly trimmed extent are estimated from its record count, because the
//     exact figure would need a disk read. Zero is always exact. Defragmentation and the reported sizes use
//     the estimate. Retention by size does not: it measures such an extent in the segment's index.
//   - An I/O error during recovery makes Open fail, because the unreadable region cannot be
//     classified as either a torn write or corruption.
package wal
