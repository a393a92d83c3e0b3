package client

import (
	"crypto/sha256"
	"encoding/hex"
	"hash/maphash"
	"strings"
	"unsafe"

	"felix/wal/record"
)

// ID sets the message ID, of 1 to 256 bytes. If the shard has stored a message with this ID within the
// stream's deduplication window, the publish stores nothing and succeeds with Ack.Duplicate and the offset
// of the original. Payloads are not compared. Unlike the client's own retries, this also works across
// restarts of the publisher. The window is 2 minutes unless the stream sets another; see [StreamOptions].
//
// Each shard has its own IDs, so a retry must use the same [Key], [ToShard] or [Ordered] option. Without
// these options, the ID selects the shard. With PublishBatch, the ID identifies the whole batch; see also
// [BatchRecord]. Consumers
// receive it in the header "felix-id", and setting that header is the same as calling ID. If a publish has both,
// ID takes precedence. Together with [Delay] or [DeliverAt], the header gives a derived ID; see DeliverAt.
//
// The publish fails with ErrInvalid if the ID is empty or too long.
func ID(id string) IDOption {
	return IDOption{publishSetting{kind: optionID, value: id}}
}

const conditionalIDMessage = "PublishIf does not accept an ID; its offset already prevents duplicates"

// setID validates and sets the message ID. stream is used only in errors.
func (o *publishOptions) setID(stream, id string) error {
	if o.conditional {
		return invalidf("publish", stream, conditionalIDMessage)
	}
	if err := record.CheckID(len(id)); err != nil {
		return invalidf("publish", stream, "%v", err)
	}
	o.id = id
	return nil
}

// deriveDelayedID replaces an ID that a delayed publish has only as a header, which was probably copied from a received
// record. The new ID differs from that of the original, but is the same whenever the publish is repeated. It depends
// on the records, because all records of a batch are received with the same ID. Further calls have no effect.
func (m *publishInput) deriveDelayedID() {
	if m.id == "" || m.hasIDOption || !m.hasDelay && m.deliveryTime == "" {
		return
	}
	const separator, hashBytes = "/delayed-", 16
	hash := sha256.New()
	hash.Write([]byte(m.id))
	for i := range m.records {
		hash.Write(m.records[i].Data)
	}
	suffix := separator + hex.EncodeToString(hash.Sum(nil)[:hashBytes])
	original, _, _ := strings.Cut(m.id, separator)
	m.id = original[:min(len(original), record.MaxIDBytes-len(suffix))] + suffix
	m.hasIDOption = true
}

// idHashes holds the hashes of the message IDs of the first and last record of a publish. The broker treats adjacent
// records with the same ID as one message, so adjacent publishes in a frame must differ where they meet.
type idHashes struct{ first, last uint32 }

// hashID returns a hash of a message ID, which is 0 only for the empty ID.
func hashID(id string) uint32 {
	if id == "" {
		return 0
	}
	return uint32(maphash.String(idSeed, id)) | 1
}

var idSeed = maphash.MakeSeed()

// separatesEqualIDs reports whether the publishes before and after publish i may have the same ID.
func (f *publishFrame) separatesEqualIDs(i int) bool {
	if i == 0 || i == len(f.publishes)-1 {
		return false
	}
	before := f.publishes[i-1].idHashes.last
	return before != 0 && before == f.publishes[i+1].idHashes.first
}

// shardOfID returns the shard for a message that has an ID and no key.
func (r *route) shardOfID(id string) uint32 {
	return record.ShardOf(r.routing, unsafe.Slice(unsafe.StringData(id), len(id)), true, r.idShardCount)
}
