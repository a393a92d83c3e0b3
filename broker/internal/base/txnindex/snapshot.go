package txnindex

import (
	"errors"
	"fmt"

	"felix/broker/internal/base/txn"
	"felix/wal/record"
)

// A snapshot consists of uvarints. Each list starts with its length.
//
//	version, end of the last committed transactional batch
//	hidden runs   gap after the previous run, width, count
//	aborted       producer ID, marker - previous marker, marker - first, first - last stable offset
//	open          txn.ID, txn.Key, first offset, runs
//	uncommitted   producer ID, base offset, count, decision
//
// The snapshot follows the uncommitted batches in the log, so they are committed whenever it is read.
const snapshotVersion = 1

var errMalformed = errors.New("restore transactions: malformed snapshot")

// SnapshotBytes returns the approximate size of a snapshot.
func (x *Index) SnapshotBytes() int { return int(x.MemoryBytes() / 2) }

// AppendSnapshot appends the encoded index to dst. The index must not be unreadable.
func (x *Index) AppendSnapshot(dst []byte) []byte {
	dst = record.AppendUvarints(dst, snapshotVersion, uint64(x.end))
	dst = x.hidden.appendTo(dst)
	dst = record.AppendUvarints(dst, uint64(len(x.aborted)))
	var previous record.Offset
	for _, a := range x.aborted {
		dst = record.AppendUvarints(dst,
			a.ProducerID, uint64(a.Marker-previous), uint64(a.Marker-a.First), uint64(a.First-a.stableEnd))
		previous = a.Marker
	}
	dst = record.AppendUvarints(dst, uint64(x.open.Len()))
	for m := x.open.Front(); m != nil; m = m.link.Next() {
		dst = m.ID.AppendTo(dst)
		dst = m.Key.AppendTo(dst)
		dst = record.AppendUvarints(dst, uint64(m.first))
		dst = m.records.appendTo(dst)
	}
	dst = record.AppendUvarints(dst, uint64(len(x.uncommitted)))
	for _, w := range x.uncommitted {
		dst = record.AppendUvarints(dst, w.producerID, uint64(w.from), uint64(w.to-w.from), uint64(w.decision))
	}
	return dst
}

func (rs runList) appendTo(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(len(rs)))
	for i, r := range rs {
		dst = record.AppendUvarints(dst, uint64(r.from-rs[:i].end()), uint64(r.to-r.from), rs.count(i))
	}
	return dst
}

// A decoder also checks the ranges of numbers.
type decoder struct {
	record.Decoder
	isOutOfRange bool
}

// upTo reads a number that must not exceed limit.
func (d *decoder) upTo(limit record.Offset) record.Offset {
	n := d.Offset()
	d.isOutOfRange = d.isOutOfRange || n > limit
	return min(n, limit)
}

// decodeRuns reads runs that must not extend beyond end.
func decodeRuns(d *decoder, end record.Offset) (rs runList) {
	for range d.ListLen() {
		from := rs.end() + d.upTo(end-rs.end())
		width := d.upTo(end - from)
		rs = rs.push(from, from+width, uint64(d.upTo(width)))
	}
	return rs
}

// Restore loads a snapshot into a new index. After an error the index is empty. The error for another version wraps
// record.ErrUnknownFormat.
func (x *Index) Restore(snapshot []byte) error {
	d := decoder{Decoder: record.NewDecoder(snapshot)}
	if version := d.Uvarint(); version != snapshotVersion && !d.Failed() {
		return fmt.Errorf("%w of a snapshot of transactions: version %d", record.ErrUnknownFormat, version)
	}
	defer x.publish()
	if !x.decode(&d) {
		*x = Index{name: x.name}
		return errMalformed
	}
	return nil
}

func (x *Index) decode(d *decoder) (ok bool) {
	x.end = d.Offset()
	x.hidden = decodeRuns(d, x.end)
	var a abortedEntry
	for range d.ListLen() {
		a.ProducerID = d.Uvarint()
		a.Marker += d.upTo(x.end - a.Marker)
		a.First = a.Marker - d.upTo(a.Marker)
		a.stableEnd = a.First - d.upTo(a.First)
		x.aborted = append(x.aborted, a)
	}
	for range d.ListLen() {
		m := new(member)
		m.ID = txn.DecodeID(&d.Decoder)
		m.Key = txn.DecodeKey(&d.Decoder)
		m.first = d.Offset()
		m.records = decodeRuns(d, x.end)
		if d.Failed() || m.first == noOffset || x.members[m.ID.Producer.ID] != nil {
			return false
		}
		x.insert(m)
	}
	for range d.ListLen() {
		w := write{producerID: d.Uvarint(), from: d.Offset()}
		w.to = w.from + d.Offset()
		w.decision = txn.Decision(d.upTo(record.Offset(txn.Abort)))
		if d.Failed() || w.from < x.end || w.to <= w.from || x.members[w.producerID] == nil && !w.isGap() {
			return false
		}
		x.apply(w)
	}
	return d.Done() && !d.isOutOfRange
}
