package model

import (
	"errors"
	"slices"

	"felix/wal/record"
)

const (
	// IncarnationMask limits an incarnation to 53 bits, so that JSON readers that use float64 can represent it exactly.
	IncarnationMask = 1<<53 - 1
	// maxRecoveryDistance exceeds the total by which the recoveries of a cluster advance an incarnation. Two random
	// incarnations are this close with a probability of 2^-21.
	maxRecoveryDistance = 1 << 32
	// maxRollbacks is the number of rollbacks that a shard remembers. Beyond it, the shard forgets the oldest.
	maxRollbacks = 32
)

// LeadsTo reports whether the incarnation later equals earlier, or has resulted from it by recoveries of a cluster. A
// recovery adds a catalog revision to an incarnation, whereas a restore chooses a random number.
func LeadsTo(earlier, later record.Incarnation) bool {
	return (later-earlier)&IncarnationMask < maxRecoveryDistance
}

// A Rollback locates a restore or a recovery in a shard's log. The offsets from End on may have been assigned twice.
type Rollback struct {
	// Last is the last incarnation before the rollback. All incarnations that lead to it also precede the rollback.
	Last record.Incarnation `json:"last"`
	// End is the shard's end offset directly after the rollback.
	End record.Offset `json:"end"`
}

// Rollbacks lists the rollbacks of a shard, oldest first. It is the value of SlotRollbacks, and is never modified.
type Rollbacks []Rollback

// With returns a copy of list that ends with r.
func (list Rollbacks) With(r Rollback) Rollbacks {
	return append(slices.Clone(list[max(len(list)+1-maxRollbacks, 0):]), r)
}

// Since returns the rollbacks that have happened after the given incarnation began.
func (list Rollbacks) Since(incarnation record.Incarnation) Rollbacks {
	for i, r := range list {
		if LeadsTo(incarnation, r.Last) {
			return list[i:]
		}
	}
	return nil
}

// Encode returns the fields of each rollback as unsigned varints.
func (list Rollbacks) Encode() (value []byte) {
	for _, r := range list {
		value = record.AppendUvarints(value, uint64(r.Last), uint64(r.End))
	}
	return value
}

// DecodeRollbacks reverses Rollbacks.Encode.
func DecodeRollbacks(value []byte) (list Rollbacks, _ error) {
	d := record.NewDecoder(value)
	for len(d.Rest()) > 0 && len(list) < maxRollbacks {
		list = append(list, Rollback{Last: record.Incarnation(d.Uvarint()), End: d.Offset()})
	}
	if !d.Done() {
		return nil, errors.New("the stored rollbacks are malformed or have an unknown format")
	}
	return list, nil
}
