// Package wal is the write-ahead log: lanes, each one directory with one group commit, shared by the durable shards of
// a core.
//
// It owns the bytes on disk, their order, what is durable, recovery, reads by offset, retention of bytes, and offline
// tools. It leaves to its callers what a shard is, who may append, which offsets a publish gets, dedup, and who may see
// a record.
//
// # Threads
//
//	owner (a core's loop)  Append AppendPair Reserve SetStart Truncate Delete  never waits for the disk (Close does)
//	                       Commit Drain Close
//	lane's goroutine       writes and syncs groups, changes the index, rolls, marks  writer.go
//	keeper goroutine       next segment, zeros ahead, frees, moves, recycles         keeper.go retain.go
//	END goroutine          syncs the END file; writes it on a standalone lane        durable_end.go
//	any goroutine          ...OffCore, Reader                                        read.go point.go time.go
//
// A group is what was appended while the previous one was at the disk. Open groups travel owner -> work -> lane -> done
// -> owner; both channels hold every group there is, so no send blocks. Notify says when Drain has something,
// and Lend when that is a lone batch.
//
// # On disk (little-endian; checksums are CRC-32C)
//
//	<lane>/LOCK                   flock, holder's pid
//	<lane>/END                    where the synced log ends
//	<lane>/<16 hex epoch>.seg     log
//	<lane>/<16 hex epoch>.spare   nothing; its blocks wait for reuse
//	<lane>/<16 hex epoch>.new     nothing; being made
//
//	segment   0     header          groups start at multiples of 4,096 and never share such a block, so a torn
//	          4096  header again    write cannot reach an acknowledged group
//	          8192  group, group, ... footer group
//	          size-4096  seal
//
//	segment header
//	  0 "FXS1"  4 crc of 8-63  8 u16 version=2  10 u16 flags (1 recycled)  12 u32 0  16 lane  24 epoch  32 salt
//	  40 size  48 i64 created us  56 log (a random number that all segments of a log share)
//	group
//	  0 "FXG1"  4 crc of 88..end of directory, 8-87, echo  8 lane  16 epoch  24 salt
//	  32 sequence  40 durable  48 i64 written us  56 u32 body bytes  60 u16 entries  62 u16 echoes
//	  64 term  72 vote  80 commit                                              hard state of consensus
//	  88 index  96 its term  104 u32 sum before  108 u32 flags (1 local)       place among the consensus entries
//	  112 entries x 32: shard, base, u32 count, u32 bytes, u32 crc of the batch, u8 kind, u8 flags, u16 0    directory
//	      echoes x 16:  shard, its end after the previous group
//	      body: the batches one after the other; then zeros to the next multiple of 4,096
//	batch
//	  0 u8 kind  1 u8 flags (1 producer fields, 2 moved by retention)  2 u16 extension bytes
//	  4 u32 count (register: slot << 24)  8 shard  16 base  24 i64 append time us  [producer, sequence]
//	  extensions: (u8 type, u16 bytes, value)*   records: count x (u32 big-endian bytes, payload)
//	seal
//	  0 "FXE1"  4 crc of 8-47  8 epoch  16 salt  24 position of the footer group  32 its sequence  40 u64 0
//	END
//	  0 "FXD1"  4 crc of 8-59  8 log  16 sequence  24 term  32 vote  40 term and 48 index of Uncertainty.Limit
//	  56 u32 flags (1 standalone, 2 offsets skipped)
//
//	kinds       1 records, the only ones with offsets  64 register (a named value of a shard, latest wins)
//	            128 start  129 truncate  130 delete  131 segment released (base = epoch)
//	            132 checkpoint  133 footer  134 index;  of copies: 135 members  136 share  137 install
//	extensions  1 publisher 2 trace 3 expiry (i64 ms) 4 key 5 headers; unknown ones are kept
//
//	checkpoint  u32 shards, segments, registers, 0; shards x (id start end lastWriteMicros); epochs;
//	            registers x (shard epoch position offset u16 entry u8 slot 5x0)
//	footer      u32 runs, 0; runs x (shard from to bytes minTime maxTime u32 moved u32 entries)
//	index       entries x (offset time u32 block u32 bytes before), the runs' one after the other; one per 256 KiB
//	mark        a group without entries
//
// A record costs 4 bytes beside its payload, a batch 64 (header and directory) and 16 (echo), a group 112 and the
// padding.
//
// Version 1 is refused. From version 2 on, each version reads the one before.
//
// # What proves durability
//
// A group carries the highest sequence known to be on disk when it was written (durable). The largest such number in
// the log is the durable mark. A group up to the mark that does not read back is damage; it is reported and never cut.
// The first one after the mark is the torn end; it and all behind it are cut, and the cut is synced, before anything is
// appended. A group whose sync returned, while no later group is on disk, cannot be told from a torn one: an idle lane
// therefore writes a mark after IdleMarkDelay, and a close writes one. Bit rot in the very last group before that is taken
// for a torn end. Every discarded tail is reported as Recovered.DiscardedTail, including a group with an unreadable header.
//
// A segment is made before the one in front of it is sealed, and none behind it is. So a sealed segment without a whole
// later one of that age has lost what followed, and the shards go on 2^40 offsets further, beyond all that can have
// been there (skipLostOffsets).
//
// A lost group is named by its own directory, else by the next group's echo, else (two in a row) by the ends in a later
// checkpoint; where none is left, shards that nothing later vouches for are Suspect and refuse appends.
//
// # Terms, indexes and sums
//
// A group that the owner appended is a consensus entry and has the next index. Groups that the lane writes for itself
// are local: marks, checkpoints, footers, moved batches, releases. They repeat index and term of the newest entry.
//
// An entry's sum covers its index, term, directory (which holds the checksums of its batches) and the sum of the entry
// before it, so it vouches for all entries up to it and is the same on every copy. Every group names the sum of the
// newest entry before it. Recovery compares: a group behind another than it was written behind shows a write that the
// disk has lost, or a segment of an older copy of the log.
//
// A lane that is alone votes for nobody, and what it has synced is committed. Each opening begins a new term.
//
// # Copies
//
// A lane that is one copy of several (copy.go) writes what consensus gives it, in segments of version 3. A group with
// an index that was seen before replaces that entry and all behind it; the file is never cut. Until an entry is
// committed (pending.go) readers do not see its records, and its starts, deletions and registers do not count: nothing
// is freed for what can be rolled back. Checkpoints carry the entries that are pending.
//
// A copy that is new or far behind takes a Snapshot (entry.go) and goes on from there with holes. Those, and the holes
// that damage leaves, are filled by shard and offset (fill.go). No file travels, so retention and formats stay each
// node's affair. A full copy that the others do not need takes no records, and a snapshot only if that frees room.
//
// # A replica's tail
//
// A discarded tail may have been acknowledged, and a zeroed tail leaves no trace in the segment. A replica therefore
// keeps the sequence of its newest synced group in the END file as well. The file is written after every sync of the log
// and synced within a second, off the append path; only a change of term or vote waits for that sync. If the log may
// have held more entries than it does now, or the END file is unreadable, Open reports an Uncertainty and stores it in
// the END file before it cuts the tail (recover_tail.go). Consensus decides when it is resolved.
//
// A loss goes undetected only if whole groups vanish without a trace and the END file does not know of them: after a
// power cut, the groups of the last second; or any groups, if the END file is rolled back too.
//
// # A standalone lane's tail
//
// A standalone lane records its newest synced entry in the END file, from a separate goroutine and at most every 100 ms.
// An unreadable group up to that entry is reported as Damage. If groups are missing altogether, every known shard skips
// 2^40 offsets, so that no acknowledged offset is used again. The file does not cover the last 100 ms before a crash of
// the process, or the last second before a power cut.
//
// # Invariants
//
//  1. Sequences grow by one over segments; a segment is synced whole before a group goes into the next.
//  2. An OnCommit batch completes without error only after a sync that covers it. After a failed write or sync nothing
//     does, and visible ends fall back to the last sync.
//  3. The index is a fold of the log (index.apply); recovery and the running lane share it.
//  4. An accepted append has room: promised <= room of the active or of the next segment. So has one that Reserve was
//     asked for, whenever it comes.
//  5. A moved batch is durable before the record that releases its old segment, that before the segment's name goes,
//     and that before its blocks get a new header.
//  6. A shard's end never goes back but by Truncate; a deleted shard's id is not used again.
//  7. Damage frees nothing: a segment with damage stays while any shard misses offsets.
//  8. Segments are of one log (header) and follow each other in sequence, written time and sums. Others refuse the
//     start: folding them would take a foreign checkpoint for the truth.
//  9. Both batches of a pair are in one group, so a torn end takes both or none.
//  10. The first group of a term is on disk before the next group is written, so that no index is used twice in one
//     term.
//
// # Limits
//
// 4,096 batches and MaxGroupBytes a group (one larger batch comes alone, MaxBatchBytes), Groups buffers (then ErrBusy),
// an eighth of the free space a segment, SpareSegments spares, IndexCacheSegments sparse indexes, a bounded set of open files.
// A full disk refuses appends (ErrDiskFull) before they are written, those first that no segment is large enough for.
// As soon as no next segment can be made, the rest of the last one is for registers and for batches that free room;
// start, truncate and delete records have a reserve in each segment besides. Where the file system cannot preallocate,
// a full disk can still fail a write, which stops the lane.
//
// # Decisions
//
//   - Groups are aligned to 4 KiB: simpler than proving what a shared block may lose, full pages are never read before
//     they are written, and at full rate the padding is under 1 %. A lone small publish pays one block.
//   - A checksum per batch in the directory instead of one per body: one rotten batch costs its shard only, and a
//     reader checks only what it reads.
//   - The salt keeps a payload from posing as a group when a scan has lost its way; epochs alone could be guessed.
//   - Writes are buffered and synced with fdatasync, since readers share the page cache. O_DIRECT was no faster.
//   - io_uring is the default where it runs: it leaves the processor to the broker, which then does 1.7 times the
//     records of 4 KiB, though a lone group takes 2 to 15 % longer than with calls (BenchmarkGroup, 2026-11-30).
//   - The whole active segment is scanned at start; older ones are taken from their footers. The scan runs at over 10
//     GB/s from the page cache (BenchmarkScan), so checkpoints within a segment only add safety.
//   - A segment is sparse by what it held when it was sealed, so that batches are moved for what was deleted around
//     them, and once for the padding of lone groups.
//   - One record is read through the directories of groups, without their bodies: positions that the caller keeps would
//     be faster, and change when retention moves batches. BenchmarkReadRecord has the figures.
//   - Read errors at start refuse the lane: a region that cannot be read is neither a torn end nor damage that is
//     understood.
//
// Start reading at lane.go, then writer.go; recover.go and open.go for the way back; format.go and batch.go for the
// bytes.
package wal
