// Package kafkabatch converts between Kafka's record batches (magic 2) and felix's records with attributes
// (package record).
//
// A batch is a header of 61 bytes, followed by its records, which may be compressed as a whole:
//
//	batch   i64 base offset, i32 length, i32 leader epoch, i8 magic, u32 CRC-32C of the rest, i16 attributes,
//	        i32 last offset delta, i64 base timestamp, i64 maximum timestamp, i64 producer ID,
//	        i16 producer epoch, i32 base sequence, i32 record count, record*
//	record  length, i8 attributes, timestamp delta, offset delta, key, value, header count, (name, value)*
//
// The numbers in a record are zigzag varints. A key, a value or a name is a length and its bytes, and a
// negative length means null.
//
// # Bodies
//
// A body is a compressed batch that felix stores, replicates and delivers as it is. It is the only compressed encoding
// of records, whether a Kafka producer, the Go client or the broker has compressed them. Validate admits a body once.
// Besides invalid records, it looks for anything that a consumer would reject, because one such batch would block its
// partition.
//
// Native records may lack timestamps, or all attributes. A body marks that in bits 13 and 14 of its attributes, so
// Expand restores the records exactly. AppendForFetch clears these bits.
//
// ParseHeader reports the transactional and the control attribute, and Validate clears both in a body. Only
// SetTransaction sets them again, so no client can forge them for a consumer.
//
// # Rules
//
// The functions may be called from any goroutine. They start no goroutines and do not block.
//
// Invariants:
//
//  1. No part of a record is dropped. A header name that is not UTF-8 fails its batch.
//  2. The output of Decode passes record.Check and record.CheckAttributes.
//  3. A size that the input declares never causes an allocation beyond the caller's limit. Every codec
//     decompresses into one buffer, which also serves as its window, so the zstd window size and the LZ4
//     block size cost no memory. The other state of a codec has a fixed size, below 1 MiB.
//  4. Decoding an uncompressed batch and encoding do not allocate if the destination is large enough.
//
// Encoder does not compress. For each consumer, compressing a record of 256 bytes would cost 0.25 to 1.5 us, whereas
// converting it costs about 40 ns. Compressor.CompressBatches exists for records that have survived compaction by key,
// whose original bodies are gone.
package kafkabatch
