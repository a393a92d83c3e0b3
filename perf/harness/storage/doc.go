// Storage measures how many bytes a broker reads, writes and keeps on disk, and compares each
// figure with its target.
//
//	go run -C perf/harness ./storage
//	go run -C perf/harness ./storage large
//
// Each scenario starts real felixd processes with one core, and so one lane, and observes them from
// the outside: through /proc, the sizes of their files, their metrics and the public client. The
// exception is the index scenario, which runs a test of package wal on synthetic segments. The
// program ends with a Markdown table, and its exit code is 1 if a target was missed, other than
// the latency during defragmentation and uploads.
//
// # Rules
//
//  1. Reads are counted twice. "Read" is rchar of /proc/PID/io: the bytes that system calls
//     returned, including the few bytes of requests. "From disk" is read_bytes, which includes whole
//     pages and the kernel's readahead. A row about cold reads is judged by the larger number, and
//     every other row by rchar.
//  2. Before a cold read, the broker is restarted to empty its replay rings, and its files are
//     evicted from the page cache. A cold read that does not reach the disk fails the scenario.
//  3. The payload of a record is a function of its stream, shard and offset. Every scenario reads
//     its surviving records back and compares all their bytes, and keeps only one offset per key.
//  4. Live data is the size of the payloads that can still be read. Disk usage is the size of the
//     blocks of the whole data directory, as du reports it. The fixed reserve is six segments.
//  5. -scale multiplies the amount of data. Below 1 it also shrinks the segments, and so the fixed
//     reserve, which would otherwise hide a miss. It scales the memory of compaction in keys/distinct.
//
// The brokers keep their data in $TMPDIR, which must be on a disk and have 15 GB free, or 30 GB for
// the large scenario. The scenarios full-disk, bucket/small-disk and large need root. -programs selects other
// executables, for example those of an earlier commit.
//
// # Object stores
//
// The scenarios in bucket/ install SeaweedFS with micromamba and Azurite with npm into the user's cache directory, and
// run them on loopback. The two that measure speed use a minimal S3 server in memory. -store selects another server.
package main
