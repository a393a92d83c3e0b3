// Package tier defines how a tiered shard stores its records in an object store. Package tiering writes them, and
// package tiercache reads them. Package bucket has the overall design.
//
// The uploaded records of a shard form a tree, each node of which is described by an Entry in its parent:
//
//	Directory  in model.SlotTierDirectory  lists pages and objects
//	page       an object of its own        lists 32 objects, or 32 pages of the next lower level
//	index      at the end of an object     lists the blocks of that object
//	Block      about 1 MiB of an object    holds batches as the live log stored them
//
// An entry has the location and the checksum of its node, so one ranged request reads and verifies any node. It also
// summarizes the offsets, sizes and times below the node, so a search needs at most one request per level.
//
// # Growth and retention
//
// An upload appends an object to the directory. Whenever the last 32 entries have the same level, a page replaces them,
// like a carry in a counter. Retention drops entries from the front, and Directory.Prune replaces a page with its
// entries when it becomes the first entry. The levels therefore rise from both ends of the directory towards its middle.
// No page is ever rewritten, and retention decides from the directory alone.
//
// The shard's oldest retained offset is not part of the directory; see package history. Nodes that end at or before that
// offset may have been deleted, even if a page still lists them. Searches and walks never load them.
//
// # Repairs
//
// Writer.Replace puts a new object in the place of a missing or corrupt object or page. If only some of the node's
// records are available, the others keep a clipped entry, which covers fewer offsets than its node. They become
// readable again if an operator recovers the node.
//
// # Threading
//
// Directories, entries and blocks are immutable, and any goroutine may use them. A Builder belongs to one goroutine.
// A method that takes a Loader blocks only if the Loader does.
//
// # Invariants
//
//  1. The entries of a list, and the batches of a block, cover consecutive offsets. Markers and aborted batches are
//     stored too, so a missing offset always means corruption. Offsets that were already lost have an empty block.
//  2. Every stored transaction has ended. Each batch of an aborted transaction names that transaction's first offset,
//     so a reader needs no state besides the block.
//  3. The entries of a node are exactly one level below it, so every descent ends.
//  4. A new directory refers only to new objects, and to objects that its predecessor refers to.
//  5. A page is read back before a directory refers to it.
//
// # Limits
//
// A directory has fewer than 96 entries of each level. BenchmarkHundredTerabytes gives these figures for one shard that
// grows to 100 TB in objects of 32 MiB. Its directory peaks at 127 entries, which take 7.4 kB in the slot and 25 kB in
// memory. The bucket has 96,000 pages with 177 MB, and a read with an empty cache needs six requests in sequence.
//
// # Formats
//
// Numbers are unsigned varints, and differences wrap around. Checksums are CRC-32C. Golden files are in testdata.
//
//	object  block+, list
//	block   version, batch*
//	batch   flags, count, append time in us since the previous batch, [skip], [producer, sequence],
//	        [offsets since the start of the aborted transaction], [gap], length and bytes of the extensions,
//	        length and bytes of the records
//	flags   1 opaque, 2 transactional, 4 marker, 8 has a producer, 16 aborted, 32 has a gap
//	list    version, first offset, number of entries, entry*; this is a directory, a page or an index
//	entry   level, offsets, the fields of Size, first append time since the previous entry's last append time,
//	        last append time since the first, largest timestamp, position, length, checksum,
//	        length of the prefix that the key shares with the previous key, length and bytes of the key's rest
package tier
