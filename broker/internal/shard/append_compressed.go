package shard

import (
	"encoding/binary"
	"errors"
	"fmt"

	"felix/broker/internal/shard/dedup"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/wal"
)

// MayStoreCompressed reports whether the shard stores the records of a on disk and unchanged, as Append.Compressed
// requires.
func (a *Append) MayStoreCompressed() bool {
	return a.Shard.stream.Config.Durable && !a.HasIDs && a.Commit == nil && a.KeyExpansionBytes() == 0
}

// BodyBytes returns the size of the batch's records in the form that is forwarded and stored.
func (a *Append) BodyBytes() int {
	if a.Compressed != nil {
		return len(a.Compressed)
	}
	return len(a.Records)
}

// useCompressedBody replaces the records of b, the log's batch for a, with a.Compressed.
func (ln *Lane) useCompressedBody(b *wal.Batch, a *Append) {
	if a.Idempotent && a.RecordSequence == 0 {
		// A resent batch may be compressed differently, and followers must not decompress on their loops.
		var digest [8]byte
		binary.LittleEndian.PutUint64(digest[:], dedup.ExtendDigest(0, a.Records))
		b.Extensions = wal.AppendExtension(b.Extensions, wal.ExtDigest, digest[:])
	}
	b.SetOpaqueBody(a.Compressed, wal.EncodingKafkaBatch, uint8(kafkabatch.CodecOf(a.Compressed)))
	ln.extensionsBuf = b.Extensions // keeps the capacity
}

// expand restores the records of a forwarded append from a.Compressed. It runs off the loop. The sender holds the same
// records within its request budget until it has the response, which limits their total size.
func (a *inboundAppend) expand() (err error) {
	if !a.MayStoreCompressed() || a.HasAttributes != kafkabatch.HasAttributes(a.Compressed) {
		return errors.New("a compressed batch needs a durable stream and matching attributes, without IDs or a condition")
	}
	if _, err := kafkabatch.ParseHeader(a.Compressed); err != nil {
		return err
	}
	a.Records, a.Compressed, err = kafkabatch.Validate(make([]byte, 0, a.decodedBytes), a.Compressed, a.decodedBytes)
	if err == nil && len(a.Records) != a.decodedBytes {
		return fmt.Errorf("a compressed batch expands to %d bytes instead of %d", len(a.Records), a.decodedBytes)
	}
	return err
}

// chargeDecoded charges the expanded records to the tenant if sign is 1, and releases them if it is -1.
func (a *inboundAppend) chargeDecoded(sign int) {
	if a.decodedBytes > 0 {
		a.Shard.tenant.Memory.Add(flow.MemoryRequests, int64(sign*a.decodedBytes))
	}
}
