package txn

import (
	"fmt"

	"felix/wal"
	"felix/wal/record"
)

// AppendTo appends the stored form of id to dst.
func (id ID) AppendTo(dst []byte) []byte {
	return record.AppendUvarints(dst, id.Producer.ID, uint64(uint16(id.Producer.Epoch)), id.Number)
}

// DecodeID reads the result of ID.AppendTo. The caller must check d for a failure.
func DecodeID(d *record.Decoder) ID {
	return ID{Producer: Producer{ID: d.Uvarint(), Epoch: int16(d.Uvarint())}, Number: d.Uvarint()}
}

// AppendTo appends the stored form of k to dst.
func (k Key) AppendTo(dst []byte) []byte {
	dst = record.AppendUvarints(dst, record.PackFlags(k.IsNative))
	dst = record.AppendBytes(dst, k.Tenant)
	dst = record.AppendBytes(dst, k.Namespace)
	return record.AppendBytes(dst, k.Name)
}

// DecodeKey reads the result of Key.AppendTo. The caller must check d for a failure.
func DecodeKey(d *record.Decoder) (k Key) {
	d.UnpackFlags(&k.IsNative)
	k.Tenant = string(d.Bytes())
	k.Namespace = string(d.Bytes())
	k.Name = string(d.Bytes())
	return k
}

// A BatchInfo is the value of wal.ExtTransaction. The marker of a transaction is a batch with one empty record and no
// producer fields.
type BatchInfo struct {
	ID       ID
	Decision Decision // Undecided unless the batch is a marker
	// EncodedKey is the result of Key.AppendTo in the transaction's first batch in a shard, and otherwise empty.
	EncodedKey []byte
}

// Mark sets the flags of b and appends the extension to b.Extensions.
func (info BatchInfo) Mark(b *wal.Batch) {
	value := info.ID.AppendTo(make([]byte, 0, 128)) // most values fit on the stack
	value = record.AppendUvarints(value, uint64(info.Decision))
	value = record.AppendBytes(value, info.EncodedKey)
	b.Extensions = wal.AppendExtension(b.Extensions, wal.ExtTransaction, value)
	b.IsTransactional = true
	b.IsMarker = info.Decision != Undecided
}

// MarkGap makes b the marker that skips the offsets from b.Base up to end. It is a commit marker of the producer 0,
// which no transaction has.
func MarkGap(b *wal.Batch, end record.Offset) {
	b.SetGap(end)
	BatchInfo{Decision: Commit}.Mark(b)
}

// InfoOf decodes the extension of a batch that has IsTransactional. The result points into b.Extensions. Further bytes of
// the value are ignored. The error wraps record.ErrUnknownFormat.
func InfoOf(b *wal.Batch) (BatchInfo, error) {
	value, _ := b.Extension(wal.ExtTransaction)
	d := record.NewDecoder(value)
	id := DecodeID(&d)
	decision := d.Uvarint()
	key := d.Bytes()
	if d.Failed() || decision > uint64(Abort) || b.IsMarker != (decision != uint64(Undecided)) {
		return BatchInfo{}, fmt.Errorf("the transaction of the batch at offset %d: %w", b.Base, record.ErrUnknownFormat)
	}
	return BatchInfo{ID: id, Decision: Decision(decision), EncodedKey: key}, nil
}
