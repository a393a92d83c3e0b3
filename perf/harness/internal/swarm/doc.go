// Package swarm runs ordinary applications against real brokers, and checks everything that they receive.
// The program swarm runs random combinations of them on brokers that are built with the race detector, which also
// makes them poison released memory. The program crash runs a fixed set of them through a [Driver].
//
// # Why subsets
//
// A test that always uses every feature explores little, because features suppress each other: retention
// removes the backlog that a slow reader needs, and large records keep queues short. Each seed therefore
// omits a random part of the features (Groce et al., "Swarm Testing", ISSTA 2012). A feature is an
// application, a property of the records, a background operation or a group of broker settings.
//
// # A trial
//
//	start      one or three brokers start, and their idle state is measured
//	backlog    publishers may fill the streams before any reader exists
//	activity   all applications and background operations run for -duration
//	drain      an end marker is published to every shard, and each reader must reach it
//	audit      the streams are read again and compared with all that was published and received
//	idle       the clients have gone, and then the streams are deleted; the brokers must be idle again
//	stop       the brokers must exit with status 0, and their logs must verify
//
// # Checks
//
//  1. All clients agree on the payload, key and headers at each offset.
//  2. Every acknowledged record is stored, unless retention or a trim has deleted it. No record is stored
//     more often than it was published, and a rejected record is not stored.
//  3. A subscriber receives each shard in order. It misses only deleted records, and is told about them.
//  4. A group delivers every record, not before its delivery time, and in key order if that is configured.
//  5. No application goes without progress for -stall.
//  6. Only documented errors occur. Temporary errors are retried, and the summary of a seed counts them.
//  7. No broker crashes or reports a data race.
//  8. Memory counters, goroutines and descriptors return to their idle values.
//  9. The scrubber finds no corruption.
//  10. A consumer skips no record of a recreated topic, and stops processing trimmed records.
//  11. A Kafka search by time returns the first matching record that has not been deleted.
//  12. In a compacted stream, readers may also miss superseded records and expired tombstones, but none that is
//     younger than the minimum lag, and they are not told about them. table.go has the model.
//  13. A replay of a compacted stream loses no key and resurrects no value, on any replica or after a restore.
//     Superseded records disappear, and the stream cannot gain shards.
//  14. No reader receives an aborted record, or passes a committed record as if it were a transaction marker. The final
//     state and a restored backup have all or none of each transaction, as far as its streams have deleted no records.
//  15. Tiering changes none of these results. A broker that is restored from the object store has every record that was
//     known when its restore point was requested.
//  16. A backup and a restore point are consistent cuts. They have a prefix of the publishes, acknowledgements and
//     Kafka offset commits that a worker makes one after another; see causality.go.
//  17. The history of a contended cache is linearizable, and the records of a Kafka producer are stored in order.
//  18. An HTTP worker gets no lease on a job after its ack, and the condition of an HTTP put holds only once.
//  19. An idle Kafka group keeps an offset whose record exists, and can commit with a leader epoch from Metadata.
//  20. A recreated key or user has no role of its predecessor.
//
// Swarm does not notice a stall or a leak that ends within -stall, nor a needless temporary error. It checks key
// order only within a shard. After a backup, it does not wait for superseded records to disappear. It kills at most
// one broker and cuts no connection; the programs crash and faults do more. Only reads of the object store hang, and
// no object becomes old enough for the sweeper to delete it. It restores no incomplete point, and fills no disk.
//
// # Trials of a Driver
//
// A Driver has no start, idle or stop phase, because the brokers belong to its caller. Its activity lasts as long as
// the caller injects faults. No feature deletes records and the clients outlast every outage, so it checks more:
//
//  1. No idempotent publish, no subscription and no consumer fails, and each shard keeps the order of a publisher.
//  2. No message ID is stored twice, although its producer keeps restarting and repeats its latest messages.
//  3. A job is not leased again after Ack has returned nil, and no job becomes a dead letter.
//  4. The leases of one key do not overlap, and its jobs complete in order; see leases.go.
//  5. A Kafka group skips no record, and a new owner of a partition does not start below an acknowledged commit.
//     One group uses the classic protocol and another KIP-848, and a member of each keeps joining and leaving.
//  6. No broker's OffsetFetch returns less than an earlier acknowledged commit or an earlier OffsetFetch.
//  7. Kafka consumers get only the errors that an outage or a rebalance explains, and never OFFSET_OUT_OF_RANGE.
//  8. Whenever the caller asks, the Kafka producers and both groups make progress in every partition.
//
// # Other builds
//
// Two scenarios run the same trials with other builds, and only if they are named:
//
//	upgrade       the brokers change to the build with the tag nextversion during the activity, one at a time
//	old-clients   the swarm program of scenario.PinnedRevision, with its Go client and CLI, uses the new brokers
//
// An upgrade includes a rollback. The plan's background operations continue, and the feature kills also kills brokers
// while their builds differ. Finalization must fail until every broker has the next build, and the gated feature until
// finalization. Afterwards the previous build must reject the data directory without changing it.
//
// # Long runs
//
// The scenario long keeps one cluster for hours, with TLS, credentials, an S3 server and short periods for all
// background work (long.go). Its trials are called rounds. Each round has new clients and a new random subset of the
// features, is audited as usual, and then deletes its data. Broker a is never restarted. The rounds may also slow or
// cut the links to a broker, and two of them replace the CA and the signing secret. After a failed round, the run
// continues, and fails at its end.
//
// Three streams and their clients outlast the rounds (canary.go), so the brokers are never idle. Check 8 is therefore
// replaced by charts of the brokers' resources after each round, which a person must judge.
//
// # Failures
//
// A seed determines the features, the settings and the random choices of each application, but not the
// schedule of goroutines, so a failure may need several runs to recur. After a failure, swarm removes
// features for as long as the trial still fails, and prints the command for the smallest set that it has
// found. It keeps the logs, metrics and goroutines of the brokers in a temporary directory.
//
// # Adding a feature
//
// Add a row to the table in features.go. An application that writes calls trial.startWriter, and reports its
// records to the stream's history, usually through app.publish. An application that reads calls
// trial.startReader, and passes its records to a sequence or to a coverage. Record sizes need no care, because
// sizes.go finds new thresholds in the source code.
package swarm
