// Package load is felix's load generator. It drives a broker, verifies the
// record counts, and reports throughput, latency and the resource usage of both
// sides. The felix bench command and the programs under perf use it.
//
//	report, err := load.Run(ctx, target, load.DefaultConfig(load.ScenarioPublish))
//
// The package implements scheduling, in-flight windows, latency histograms and
// validation. A [Target] implements the transport: [Felix] uses the public Go
// client, and perf/harness/compare has a Target for NATS.
//
//	schedule -> publisher -> Target ... broker ... Target -> reader
//	                ^          |          |                    |
//	                +- outcome +       Counters        offsets, timestamps
//	                |                     |                    |
//	                +------> samples, validation, Report <-----+
//
// # Measurements
//
//   - Throughput is the median rate between samples, ignoring the first and last
//     tenth of the measured period. Samples are taken about once per second, and
//     at least ten times per run. Records are counted by the broker's metrics if
//     these are available, and otherwise by acks. Config.MeasureTotals selects
//     the mean rate up to the last ack or delivery instead.
//   - In an open loop (RecordsPerSec > 0), each batch has a fixed scheduled time. Latency
//     from that time is corrected for coordinated omission; latency from the call
//     of Publish is not. In a closed loop (no rate), both start at the call, and
//     they do not predict latency under a load that arrives at its own pace.
//   - A cache client sends one request at a time. Each response counts as the
//     ack of a batch of one record.
//   - A batch of jobs stays in the publisher's window until consumers have
//     finished as many jobs, so publishers cannot run ahead of consumers.
//   - A payload of at least 16 bytes starts with its scheduled and actual send
//     times, in nanoseconds on the run's monotonic clock. Gaps and duplicates are
//     detected by offset.
//   - Counts cover the whole run, including the warm-up and the final drain.
//     Rates and latencies cover only the measured period.
//
// # Validation
//
// A run is invalid ("void" in reports) unless all of the
// following hold. The report lists each violation.
//
//  1. The broker's count of appended records agrees with the generator's, and
//     the broker did not restart.
//  2. Every reading subscriber received every acknowledged record exactly once.
//     The consumers of a queue count as a single subscriber.
//  3. The broker's final state passes the [FinalStateChecker]: every job is finished,
//     dead-lettered or unprocessed, every key holds its last written value, and
//     the counters sum to the number of acknowledged adds.
//  4. A run without acks sent at least twice the capacity of all buffers, and
//     the broker counted every record.
//  5. At least one record was acknowledged or received in the measured period.
//
// An interruption or a rejected record is reported as a warning, and does not by
// itself make a run invalid.
//
// # Threading
//
// Run starts one goroutine per publisher and per reading subscriber, and waits
// for all of them before it returns. Publishers share eight histogram stripes,
// each with a mutex that is taken once per batch.
//
// # Processes
//
// The publishers run in the process that calls Run. With Config.SubscriberCommand,
// the subscribers run in a child process, so that an ack does not wait behind their
// goroutines. The child reports its counts, CPU time and latency histograms as JSON
// over its standard streams, and the parent validates them as usual. The wall clock
// passes the origin of the run's clock to the child once. A run is invalid if the
// child exits or does not respond for 20 seconds. The child ends with its parent.
//
// # Brokers
//
// The package also has the launcher that the felix command and all programs of perf/harness use. A [Process] is one
// run of a broker, a [Node] restarts it, and a [Cluster] configures one or more nodes and waits for their state.
//
// # Limits
//
// The limits of a [Config] are in config.go. Latencies are clamped to ten
// minutes. At the end of a run, outstanding acks and records count as missing
// after ten seconds without activity.
//
// # Decisions
//
//   - With several batches in flight, acks are handled by callbacks on the
//     client's reading goroutine. With 64 publishers, 64 records in flight each
//     and 256-byte payloads, callbacks reached 1.41 M records/s, and a future
//     plus a goroutine reached 1.26 M (2 vCPU EPYC, 2026-11-30).
//   - With one record in flight, the publisher uses the client's blocking
//     Publish, as an application would. An ack took 66 us this way, and 72 us
//     through a future (2 vCPU EPYC, 2026-11-30).
//
// Start reading at Run in run.go, then publish.go, subscribe.go and validate.go.
package load
