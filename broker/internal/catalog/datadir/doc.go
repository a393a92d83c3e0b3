// Package datadir owns a broker's data directory: the identity files, the catalog journal, the
// signing secrets and the directories of the lanes. A lane is a write-ahead log that many shards
// share; package wal defines the files inside it.
//
// # Threading
//
// Nothing here runs on an event loop, and most functions block on the disk. A Store is opened and
// closed by one goroutine, and its reporting methods may be called from any goroutine in between.
// The catalog serializes the calls to the Journal. A Keyring is safe for concurrent use.
//
// # Layout
//
//	meta/lock              locked while a broker runs; holds its process ID
//	meta/secret            source of the keys for QUIC stateless resets and Retry tokens; mode 0600
//	meta/node-id           random part of the default node name
//	meta/signing           token signing secrets; created with the first identity; mode 0600
//	meta/catalog.journal   catalog entries (see Journal)
//	meta/catalog.end       revision of the last journal entry, to detect truncation
//	meta/version           cluster version that a build must support; absent for the first version
//	meta/history           a day of metrics and a month of problems (see package health)
//	meta/restoring         progress of a restore; no broker starts until the restore has written the catalog
//	meta/cluster           cluster only: the ClusterIdentity; mode 0600
//	meta/node-key          cluster only: this node's private key; mode 0600
//	meta/peers             cluster only: peer addresses, for refetching a corrupt catalog
//	meta/removed           cluster only: empty file that marks a removed node
//	lanes/lane-N/          one directory per lane; their number follows the cores (lanecount.go)
//	lanes/catalog/         cluster only: replica of the lane that holds the catalog entries
//	stall/                 felixd's diagnostics of the last stall
//	tls/                   development certificate and its key
//	tls/restored-ca        standalone only: a PortableCA from a backup, as a checksummed line; mode 0600
//	admin.sock             admin API for the owner of the process, while a broker runs
//
// # Formats
//
// A checksummed line is the CRC-32C of a payload as 8 hexadecimal digits, a space, the payload and
// a newline. The journal is a header line followed by checksummed lines. Each of these files is a
// single checksummed line, with this payload:
//
//	secret        64 hexadecimal digits
//	node-id       8 hexadecimal digits
//	node-key      EC private key in SEC 1 DER form
//	catalog.end   revision as 20 decimal digits
//	version       JSON, see versionMarker
//	signing       JSON, see secretSet
//	cluster       JSON, see ClusterIdentity
//	peers         JSON, see peerList
//
// The journal header and the last three files carry FormatVersion. testdata has a golden file for each
// format.
//
// # Missing and corrupt files
//
// The table shows how a standalone broker starts if a file is missing, empty, truncated, has a
// flipped bit, or comes from another broker. A test in package broker reads the table and checks
// every cell.
//
//	file                      missing   empty     truncated flipped   foreign
//	meta/lock                 intact    intact    intact    intact    intact
//	meta/secret               intact    rejected  rejected  rejected  intact
//	meta/node-id              intact    rejected  rejected  rejected  intact
//	meta/catalog.journal      rejected  rejected  rejected  rejected  rejected
//	meta/history              intact    intact    intact    intact    intact
//	meta/catalog.end          paused    rejected  rejected  rejected  intact
//	meta/version              intact    intact    intact    intact    intact
//	lanes                     rejected  rejected  -         -         rejected
//	lanes/lane-0              rejected  rejected  -         -         rejected
//	lanes/lane-0/LOCK         intact    intact    intact    intact    intact
//	lanes/lane-0/END          intact    intact    intact    intact    intact
//	lanes/lane-0/2.seg        partial   partial   partial   partial   rejected
//	lanes/lane-0/3.seg        partial   partial   partial   partial   rejected
//	lanes/lane-0/1.seg.index  intact    intact    intact    intact    intact
//	lanes/lane-0/RESERVE      intact    intact    intact    intact    intact
//	lanes/lane-0/f0.spare     intact    intact    intact    intact    intact
//	lanes/lane-0/f1.new       intact    intact    intact    intact    intact
//	tls/cert.pem              intact    intact    intact    intact    intact
//	tls/key.pem               intact    intact    intact    intact    intact
//
// The outcomes mean:
//
//   - intact: every stream and record is available, and the file is recreated if needed. Clients
//     treat a broker with a new secret or node ID as a different broker, and they must be given a
//     new certificate if that has changed.
//   - paused: like intact, but retention is paused, because the journal may have lost its last entries.
//   - rejected: the start fails with an error that names the file, and the file is not modified.
//     The operator can give up a lane that is permanently lost (StoreConfig.AcceptLostLane).
//   - partial: the broker starts. Shards return an error for the lost records and serve all others.
//     /ready and the log name the file. A start does not read sealed segments in full, so a
//     flipped bit in a sealed segment is first reported by the read that hits it.
//
// A cluster member fetches a missing or corrupt catalog from a peer instead of failing.
//
// A running broker has the catalog and the checksummed files in memory. Store.ScrubMetaFiles
// verifies their files periodically, and rewrites the files that are corrupt or missing.
//
// # Invariants
//
//  1. At most one broker uses a directory at a time.
//  2. Identity files are replaced atomically and survive a power failure.
//  3. An identity file that exists but cannot be parsed is overwritten only with its former content.
//  4. A directory with an unsupported format or cluster version is rejected before any file in it is written.
//  5. A journal entry is synced before it takes effect, and a failed sync is never retried.
package datadir
