package service

import (
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file rejects the records that some reader could not receive. The limits do not depend on max_frame_bytes, so a
// record stays readable when that setting is lowered.

const (
	// clientFrameBytes is the largest frame body that published clients accept by default.
	clientFrameBytes = 16 << 20
	// eventOverheadBytes is the size of an event frame's offset, count, length of the publisher and one timestamp.
	eventOverheadBytes = 8 + 4 + 1 + 8
	// MaxDurableRecordBytes limits a record of a durable stream, including its key and headers. Polls and reads return
	// records in Base64. The margin covers the routing key and the other fields of those responses.
	MaxDurableRecordBytes = clientFrameBytes/4*3 - 64<<10
)

// MaxRecordBytes returns the size of the largest record, including its attributes, that the readers of stream can
// receive from this session.
func (s *Session) MaxRecordBytes(stream *shard.Stream) int {
	if stream.Config.Durable {
		return MaxDurableRecordBytes
	}
	return clientFrameBytes - eventOverheadBytes - len(s.Principal) - record.LengthPrefixBytes
}

// checkReadable returns an error unless every kind of response can carry the records of a. It visits the records only
// if the batch exceeds MaxDurableRecordBytes.
func checkReadable(a *shard.Append) error {
	keyBytes := int(a.KeyExpansionBytes())
	batchBytes := len(a.Records) + keyBytes
	if batchBytes <= MaxDurableRecordBytes {
		return nil
	}
	stream := &a.Shard.Stream().Config
	for r := range record.All(a.Records) {
		if size := len(r) + keyBytes/int(a.RecordCount); stream.Durable && size > MaxDurableRecordBytes {
			return tooLargef("a record has %d bytes with its key and headers, and consumers of the durable stream %s "+
				"can receive at most %d; publish smaller records", size, stream.Name, MaxDurableRecordBytes)
		}
	}
	if limit := clientFrameBytes - eventOverheadBytes - len(a.Publisher); batchBytes > limit {
		return tooLargef("the batch has %d bytes with its keys, and subscribers of stream %s can receive at most %d; "+
			"publish smaller records or batches", batchBytes, stream.Name, limit)
	}
	return nil
}

func tooLargef(format string, args ...any) *Error {
	err := errorf(KindInvalid, format, args...)
	err.IsTooLarge = true
	return err
}
