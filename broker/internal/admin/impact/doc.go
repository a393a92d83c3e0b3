// Package impact counts what an operator's request would delete or skip, and ties a confirmation to that count.
//
// The handler of a destructive request creates a Tally and adds each affected object to it. For a dry run, it responds
// with Tally.Impact, whose summary is the only wording that the CLI, the console and a reload use. For a confirmed
// request, it counts again and calls Tally.Check. The broker stores no preview, so another broker can receive the
// confirmed request.
//
//	tally.go     the counts of streams, caches and groups
//	leader.go    the count of one shard, which its leader makes
//	summary.go   the summary and the confirmation token
//
// # Confirmation tokens
//
// A token has three parts. The identity is a hash of the affected objects and of the settings that the request
// replaces. The extent is a hash of the offsets below which the request deletes, or of the dead letters that it
// selects. The counts are those of the summary. A request passes if its identity and extent are unchanged and no count
// has grown, so the progress of a consumer does not invalidate a token. A stream with a busy publisher would never
// pass, so a token with only the identity confirms any amount. A client uses it after it has told its user so.
//
// A trim, a reset and a discard then act on exactly the offsets that were checked. The deletion of a whole object and a
// new limit also cover the records that arrive between the check and the change of the catalog.
//
// # Decisions
//
//   - A lower age limit counts the records that it deletes within a minute. Otherwise a limit of one second would look
//     harmless for the jobs that were published just before. It also counts the delayed records that would expire
//     before they are due, which a publish would have rejected under that limit.
//   - A lower size limit counts the batch that crosses it, which stays only until more records arrive.
//   - The records that compaction by key would delete are not counted, because that needs all keys of the shard. The
//     summary gives an upper limit.
//   - A request without a token is executed. Programs state their intent with the request itself, and the published
//     tools, Kafka's protocol and FLX1 have no means to confirm.
//
// # Limits
//
// A count sends one request to the leader of each shard, at most 64 at a time, and one more for the Kafka groups of a
// shard that loses records. It reads no records, except for up to 8 MiB of a shard with delayed records.
package impact
