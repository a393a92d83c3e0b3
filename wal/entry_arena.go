package wal

// An entryArena provides the memory in which a leader builds its commit groups, so that a group becomes
// Entry.Data without a copy. It belongs to the owner.
//
// Raft and the connections share an entry for an unknown time, so the memory is never reused. Groups are
// cut one after another from a chunk, which the garbage collector frees after its last entry. Each body
// is preceded by space for its directory. Both sizes are predicted from the recent groups, and a group
// that outgrows either space is copied.
type entryArena struct {
	unused []byte // the rest of the current chunk; its length is 0
	// These are the sizes of the largest recent group. They fall by an eighth with each smaller group.
	recentBytes, recentBatches int
}

const (
	// groupsPerChunk is the number of groups of the predicted size that a chunk holds, as far as
	// Options.MaxGroupBytes allows. At most one group's space is left over at the end of a chunk.
	groupsPerChunk = 8
	// spareDirectoryEntries is added to the predicted number of batches, which varies most when it is small.
	spareDirectoryEntries = 4
)

// makeSpace ensures that size more bytes fit into the body of the open group g.
func (a *entryArena) makeSpace(g *groupBuffer, size, maxGroupBytes int) {
	if g.entryHead != nil && size <= cap(g.body)-len(g.body) {
		return
	}
	batches := 2*max(a.recentBatches, len(g.directory)) + spareDirectoryEntries
	headBytes := entryHeadLen(min(batches, maxGroupBatches))
	bodyBytes := max(len(g.body)+size, min(a.recentBytes, maxGroupBytes))
	if cap(a.unused) < headBytes+bodyBytes {
		chunkBytes := min(groupsPerChunk*(headBytes+bodyBytes), headBytes+max(bodyBytes, maxGroupBytes))
		a.unused = make([]byte, 0, chunkBytes)
	}
	g.entryHead = a.unused[:headBytes]
	g.body = append(a.unused[headBytes:headBytes], g.body...)
	a.unused = nil
}

// closeGroup takes back the space that g has not used.
func (a *entryArena) closeGroup(g *groupBuffer) {
	if g.entryHead == nil {
		return
	}
	if len(g.body) < cap(g.body) { // an empty rest would keep the chunk of an oversized batch in memory
		a.unused = g.body[len(g.body):]
	}
	a.recentBytes = max(len(g.body), a.recentBytes*7/8)
	a.recentBatches = max(len(g.directory), a.recentBatches*7/8)
}

// entryHeadLen returns the number of bytes that precede the body in Entry.Data.
func entryHeadLen(batches int) int { return 4 + batches*dirEntrySize }

// entryData returns the closed group g as Entry.Data.
func (g *groupBuffer) entryData() []byte {
	start := len(g.entryHead) - entryHeadLen(len(g.directory))
	if start < 0 {
		return packBatches(g.directory, g.body)
	}
	setChecksums(g.directory, g.body)
	head := le.AppendUint32(g.entryHead[start:start], uint32(len(g.directory)))
	head = appendDirectory(head, g.directory)
	size := len(head) + len(g.body)
	return head[:size:size]
}
