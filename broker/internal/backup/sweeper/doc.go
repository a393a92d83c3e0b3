// Package sweeper deletes the objects in the bucket that nothing refers to, and reports the referenced objects that are
// missing or corrupt. Package bucket gives the overall design.
//
// # Steps of a sweep
//
// The catalog's leader sweeps soon after its election, and then once per Settings.SweepInterval:
//
//  1. It lists the restore points (points.go).
//  2. It fetches the directory of each tiered shard from the lane's leader (directories.go), and compares it with a
//     listing of the shard's objects (tiered.go).
//  3. It reads the new manifests, and deletes the expired manifests. A point expires when a later point is older than
//     Settings.BackupRetention, so a restore can go back that far.
//  4. It lists the whole prefix, deletes the objects that are due, and stores the newly unreferenced objects of tiered
//     shards as a garbage list (garbage.go).
//  5. It deletes the temporary files that crashes have left in a directory store.
//
// A sweep can be interrupted or repeated at any step, and a deposed leader's sweep may overlap with its successor's.
//
// # Corruption
//
// Steps 2 and 3 look for missing and corrupt objects before anything is deleted (corruption.go). They use listings, the
// findings of the archiver, and the marks in the bucket. A broker, the scrubber or a verification stores a mark as soon
// as it finds a corrupt object.
//
// Each sweep downloads the marked objects, and deletes the marks of those that are intact or no longer
// needed. The marks are also listed once a minute, and a new mark causes an early sweep.
//
//   - If a corrupt tiered object has local copies, the sweeper asks the shard's leader to replace it.
//   - If its records have left the disks, an old point may have them in its chains. If a binary search finds such a
//     point, no point expires. The same holds for records that were lost before their upload, for those that the
//     newest point lists as lost, and for all records of a shard whose directory is unavailable. The points of a
//     released timeline are not searched, and stay during any such loss.
//   - If the newest point is corrupt, no point expires, and released timelines stay. The archiver replaces the object.
//
// The sweep then fails with an error that names the reason, and the bucket grows until the corruption is gone.
//
// # Scrubbing
//
// Listings do not find a changed byte. The catalog's leader therefore also downloads all tiered objects in passes
// (scrubber.go), and only stores marks, so the sweeps confirm, report and repair what it finds. Its bytes and requests
// per day have a fixed limit, and a pass over a large bucket takes as long as that limit requires.
//
// A pass consists of steps. Each step but the last stores its position as the key of an empty object, and deletes the
// previous position. The next leader continues there, or starts a pass if there is none. No stored time is involved.
//
// # Incomplete points
//
// Only complete points define the present and let earlier points expire. The objects of an incomplete point are kept
// like those of any other, until the complete point before it expires. Everywhere else, "the newest point" is a
// complete one.
//
// # Garbage lists
//
// A retained point can refer to a tiered object that retention or a deletion has since removed from the live directory.
// The point's directories are scattered over its chains, which are too large to read. The sweeper instead uses the fact
// that no directory gains a reference to an old object. If such an object is unreferenced now, then only the points up to
// now can need it. It enters a garbage list, and is deleted once every retained point is Settings.Grace younger than the
// list. That margin covers a point whose snapshots precede the list and whose manifest follows it.
//
// Losing a list only delays deletions. The recovery of a lane from an outdated replica can bring references back. A
// sweep that finds such a reference discards the list.
//
// A list is an object of package backup. Its content is the version 1 as a byte, followed by the first 8 bytes of the
// SHA-256 of each key. The directory testdata has a golden file.
//
// # Time
//
// All ages are differences between modification times in the store, and the newest point defines the present. A full
// bucket can therefore be swept. Deletion stands still while the backup does, which also protects the uploads of a
// backup that is catching up. The differences between the times in the keys of the points, which come from the brokers'
// clocks, must confirm an age. A jump of only one of the two clocks thus deletes nothing early. Settings.Grace must not
// be lower on the catalog's leader than on the other brokers.
//
// DeletionTime states when deleted data has left the bucket. The setting purge_after covers only the brokers' disks,
// because a backup exists to undo deletions. A cache retains a replaced value in its changelog for up to purge_after, so
// the two times add up for such values.
//
// # Invariants
//
//  1. An object that a live directory or a retained point refers to is never deleted. That includes unfinished bases.
//  2. An object younger than Settings.Grace is never deleted, and neither is a key that this build would not write.
//  3. Doubt deletes nothing. Without a readable newest point, there is no sweep. Another unreadable manifest protects all
//     chains and catalogs until it expires. An unreadable directory or page protects its shard.
//  4. Earlier timelines are swept only after their release, and later timelines never.
//  5. The ownership of the prefix is confirmed before each batch of deletions.
//  6. A point that is known to have the last good copy of retained records does not expire.
//
// # Limits
//
// A sweep holds 16 bytes for each object of one shard, which is 50 MB if that shard has 100 TB in objects of 32 MiB,
// and about ten times as much if the shard is corrupt. It also holds 24 bytes for each entry of the garbage lists, up
// to maxGarbageObjects, and about 200 bytes for each shard and each point. Only the keys of the points and of their
// runs stay in memory between sweeps. A sweep lists tiered objects and the newest chains twice, and reads every page
// once, with at most eight requests in flight. It downloads no records unless there is corruption.
package sweeper
