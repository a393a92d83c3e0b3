package wal

import "slices"

// This file estimates how many bytes compression saves in each shard. The estimate affects no limit.

// A savingRate is the number of bytes that compression has saved per stored byte. Unlike a number of bytes, it needs
// no adjustment when an extent is clipped.
type savingRate float32

// savingRateOf returns the rate of a batch that occupies storedBytes, including its header.
func savingRateOf(b *Batch, storedBytes uint32) savingRate {
	if !b.IsOpaque {
		return 0
	}
	return savingRate(max(b.DecodedBytes()-len(b.Records), 0)) / savingRate(storedBytes)
}

// mixedWith returns the mean of r and other, weighted by their stored bytes.
func (r savingRate) mixedWith(bytes uint32, other savingRate, otherBytes uint32) savingRate {
	return r + (other-r)*savingRate(otherBytes)/savingRate(bytes+otherBytes)
}

func (r savingRate) savedBytes(storedBytes uint32) int64 {
	return int64(float64(r) * float64(storedBytes))
}

// A ratedExtent is an extent with its saving rate. The index stores the two separately, because padding would add
// 8 bytes to every extent, even in shards without compression.
type ratedExtent struct {
	extent
	saving savingRate
}

// savingRates holds the rates of a shard's extents, at the same positions. Extents beyond its length have the rate 0,
// so it is empty for a shard without compression.
type savingRates []savingRate

func (r savingRates) at(i int) savingRate {
	if i < len(r) {
		return r[i]
	}
	return 0
}

func (r *savingRates) set(i int, rate savingRate) {
	if rate != r.at(i) {
		*r = append(*r, make(savingRates, max(i+1-len(*r), 0))...)
		(*r)[i] = rate
	}
}

func (r *savingRates) insert(i int, rate savingRate) {
	if i < len(*r) {
		*r = slices.Insert(*r, i, 0)
	}
	r.set(i, rate)
}

// remove deletes the positions [i, j).
func (r *savingRates) remove(i, j int) {
	switch n := len(*r); {
	case i > 0:
		*r = slices.Delete(*r, min(i, n), min(j, n))
	case j < n:
		*r = (*r)[j:]
	default:
		*r = nil
	}
}

// cut removes and returns the rates from position i on.
func (r *savingRates) cut(i int) savingRates {
	rest := slices.Clone((*r)[min(i, len(*r)):])
	r.remove(i, len(*r))
	return rest
}
