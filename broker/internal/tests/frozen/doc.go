// Package frozen has only tests. They check that this build can use the data that earlier builds
// have written. CONTRIBUTING.md says how to add the data of a new cluster version.
//
// # The data
//
// The directory testdata/vN holds the archives of cluster version N, and their checksums:
//
//	standalone.tar.zst  a data directory after a crash, with a torn write and a running move
//	cluster.tar.zst     two crashed brokers, and a third that was stopped before the last writes
//	backup.tar.zst      a backup of such a cluster, with its certificate authority
//	restored.tar.zst    from version 21 on, a data directory that was restored from the bucket of that backup
//
// The generator uses every entry of the table features in two tenants. After the tenant "early", it
// forces checkpoints, a purge and a snapshot of the catalog. The state of the tenant "late" is
// mostly still in the logs. Each feature is therefore stored both as a snapshot and as changes.
//
// Each archive also contains notes.json, with the credentials that the brokers issued, and with the
// records and REST responses that they served before they stopped. The keys protect nothing else.
//
// From version 16 on, each archive has the objects of its store in the directory bucket. The backup
// is restored both from its files and from the newest restore point among those objects.
//
// # The test
//
// TestFrozenData starts brokers on each archive twice. They must report compat.Baseline, or the archive's version if
// that is higher. Each round compares the brokers' responses with the notes, checks the behaviour of each feature,
// and writes more. The second round has more cores and starts two hours later, when delays, leases, TTLs and tokens
// must have ended.
//
// # Invariants
//
//  1. An archive never changes. If a build cannot use an archive, the build is wrong.
//  2. Every version since compat.First has archives.
//  3. Every stored constant that coverage_test.go finds in the source code occurs in an archive, or
//     is listed there with the reason for its absence.
//
// # Decisions
//
// The generator and the test run in synctest bubbles on an in-memory network. The test sets its
// clock to the time in the notes, so the data never ages, and the stored ports are always free.
//
// Requests to the REST API are JSON text, so a change to package api cannot alter both sides at once.
package frozen
