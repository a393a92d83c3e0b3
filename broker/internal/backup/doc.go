// Package backup defines the formats of backups. Package full stores them in a directory, package continuous stores
// them in an object store, and package restore reads both. Package bucket has the overall design.
//
// # Frames
//
// A frame is a kind byte, the length of the body as a little-endian uint32, and the body. A lane's backup is a sequence
// of data frames and snapshots. The last snapshot applies, and a restore ignores the data that it does not list. Data may
// occur in any order and more than once. Of two values of a slot with the same offset, the later value applies.
//
// A reader skips unknown keys of a manifest, and unknown frames from kind 128 upwards. Any other unknown frame is an error.
//
// # Directories
//
// A full backup has a file of frames for each lane, another for the catalog, and a Manifest, which is written last.
// Optional frames may form files of their own.
//
// # Points
//
// A Point is the manifest of the continuous backup at one time. It names an object with the catalog's frame, and a Chain
// of objects for each lane. Each of these objects has whole frames, and the last object of a chain has its last snapshot.
// The key of a point contains its sequence number and its time, so a listing suffices to select a point. Only the sequence
// numbers order the points, because the clocks of successive writers may differ. Consecutive points that name the same
// objects may share the random end of their keys, so that the sweeper needs to download only one manifest of an idle
// period.
//
// An incomplete point has the chains of an earlier point for some lanes. Its key has another form, so no reader takes
// it for a complete point by mistake.
//
// # Objects
//
//	object  "FXB", u8 version, block*, u32 little-endian CRC-32C of the key and of all preceding bytes
//	block   uvarint length, up to 256 KiB of the content in the block format of S2
//
// The checksum covers the key, so that an object under another object's name counts as corrupt. Keys are relative to the
// prefix, so a prefix can be copied. Every later version must keep the checksum, which distinguishes it from corruption.
// S2 skips incompressible data quickly, and removes most of the headers of small batches.
package backup
