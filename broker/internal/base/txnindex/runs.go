package txnindex

import (
	"slices"
	"sort"

	"felix/wal/record"
)

const (
	// maxRuns is the length at which a runList is coarsened. The list then takes 24 KiB.
	maxRuns = 1024
	// exactRuns is the number of the newest runs that coarsening keeps, and coarseRuns limits the others.
	exactRuns, coarseRuns = maxRuns / 2, maxRuns / 4
	// wideRun is the width from which coarsening avoids merging an exact run, such as a gap, with its neighbours.
	wideRun = 1 << 16
)

// A run counts the members of a set among the offsets [from, to). It is exact if all of them are members.
type run struct {
	from, to record.Offset
	total    uint64 // the number of members below to
}

// A runList approximates a set of offsets by sorted, disjoint runs. Its total is exact. Only absorb changes an element.
type runList []run

// totalBefore returns the number of members in the first n runs.
func (rs runList) totalBefore(n int) uint64 {
	if n == 0 {
		return 0
	}
	return rs[n-1].total
}

func (rs runList) count(i int) uint64 { return rs[i].total - rs.totalBefore(i) }
func (rs runList) isExact(i int) bool { return rs.count(i) == uint64(rs[i].to-rs[i].from) }
func (rs runList) isWide(i int) bool  { return rs.isExact(i) && rs.count(i) >= wideRun }

func (rs runList) end() record.Offset {
	if len(rs) == 0 {
		return 0
	}
	return rs[len(rs)-1].to
}

// search returns the index of the first run that ends after o.
func (rs runList) search(o record.Offset) int {
	return sort.Search(len(rs), func(i int) bool { return rs[i].to > o })
}

// countBetween returns the largest number of members that [from, to) can have.
func (rs runList) countBetween(from, to record.Offset) uint64 {
	overlap := func(i int) uint64 {
		if i == len(rs) || rs[i].from >= to {
			return 0
		}
		return min(rs.count(i), uint64(min(to, rs[i].to)-max(from, rs[i].from)))
	}
	if from >= to {
		return 0
	}
	first, last := rs.search(from), rs.search(to)
	if first == last {
		return overlap(first)
	}
	return overlap(first) + rs.totalBefore(last) - rs[first].total + overlap(last)
}

// push appends a run of count members, which must not start before the end of the list.
func (rs runList) push(from, to record.Offset, count uint64) runList {
	return append(rs, run{from, to, rs.totalBefore(len(rs)) + count})
}

// absorb adds count members to the last run, and extends it to the given offset. No view may share rs.
func (rs runList) absorb(to record.Offset, count uint64) {
	last := &rs[len(rs)-1]
	last.to = max(last.to, to)
	last.total += count
}

// extend is like push, but merges runs that overlap, and exact runs that touch. No view may share rs.
func (rs runList) extend(from, to record.Offset, count uint64) runList {
	touches := len(rs) > 0 && from == rs.end() && rs.isExact(len(rs)-1) && count == uint64(to-from)
	if from >= rs.end() && !touches {
		return rs.push(from, to, count)
	}
	rs.absorb(to, count)
	return rs
}

// union adds the members of other, none of which may be in rs. It copies rs unless they all follow it.
func (rs runList) union(other runList) runList {
	if len(other) > 0 && other[0].from < rs.end() {
		return merge(rs, other)
	}
	for i, r := range other {
		rs = rs.push(r.from, r.to, other.count(i))
	}
	return rs
}

// merge returns the union of two disjoint sets as a new list.
func merge(a, b runList) runList {
	merged := make(runList, 0, len(a)+len(b)+1)
	for i, j := 0, 0; i < len(a) || j < len(b); {
		if j == len(b) || i < len(a) && a[i].from < b[j].from {
			merged = merged.extend(a[i].from, a[i].to, a.count(i))
			i++
		} else {
			merged = merged.extend(b[j].from, b[j].to, b.count(j))
			j++
		}
	}
	return merged
}

// limit returns rs, or a coarser copy if it has reached maxRuns. As in an exponential histogram (Datar, Gionis, Indyk
// and Motwani, 2002), the width of a merged run is a fraction of its distance from the end. That fraction limits the
// error of a reader's lag.
func (rs runList) limit() runList {
	if len(rs) < maxRuns {
		return rs
	}
	rs = merge(rs, nil)
	if len(rs) <= exactRuns+coarseRuns {
		return slices.Clone(rs)
	}
	old := len(rs) - exactRuns
	coarse := make(runList, 0, maxRuns)
	// With a divisor of 1 the distance halves every two runs, so the loop ends there at the latest.
	for divisor := record.Offset(coarseRuns); len(coarse) == 0 || len(coarse) > coarseRuns; divisor /= 2 {
		coarse = append(coarse[:0], rs[0])
		for i := 1; i < old && len(coarse) <= coarseRuns; i++ {
			staysExact := divisor > 1 && (rs.isWide(i) || rs.isWide(i-1))
			if r := rs[i]; !staysExact && r.to-coarse[len(coarse)-1].from <= (rs.end()-r.to)/divisor {
				coarse.absorb(r.to, rs.count(i))
			} else {
				coarse = append(coarse, r)
			}
		}
	}
	return append(coarse, rs[old:]...)
}
