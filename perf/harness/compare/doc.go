// Compare measures the speed of felix against other commits, against Kafka and NATS, and against the limits
// of the machine. It needs an idle Linux machine. -h lists all scenarios and their flags.
//
//	go run -C perf/harness ./compare -old HEAD~1                  the scenario workloads; 15 minutes
//	go run -C perf/harness ./compare -old HEAD~1 -only Lone -runs 20
//	go run -C perf/harness ./compare baseline                     four metrics against a fixed commit
//	go run -C perf/harness ./compare -old HEAD~1 cores            pinned and default mode
//	go run -C perf/harness ./compare -old HEAD~1 everyday         their CPU time at moderate rates
//	go run -C perf/harness ./compare groups                       key order, delays and message IDs
//	go run -C perf/harness ./compare -kafka-lib /opt/kafka/libs kafka
//	go run -C perf/harness ./compare nats
//	go run -C perf/harness ./compare -only cpu/ network/degraded  as root: one broker of three lacks CPU time
//
// # What the scenarios share
//
// brokers.go starts felix, NATS and Apache Kafka, and run.go selects cases, compares and reports. The other
// files are named after their scenarios. The sides of a comparison take turns in an order that rotates between
// rounds, so that changes in the machine's speed affect all sides alike. A warm-up round is discarded, and the
// results are medians.
//
// The program ends with one table of results and their targets. A missed target fails only the scenario
// baseline. Any scenario fails if a measurement cannot be made. workloads and cluster produce Go's benchmark
// format instead of table rows.
//
// The scenarios sustained, empty, fio, large-batches, queue-scaling, baseline, kafka/apache and kafka/felix append
// to the file of -results, from which the scenario report writes tables and a chart. perf/results/sustained.md
// gives their commands and their method.
//
// # The scenarios in network/
//
// Each case has a testbed (network.go), whose hosts are network namespaces of package links. The brokers are child
// processes in those namespaces. The clients run in this process, and open their sockets in a namespace.
// perf/results/networks.md lists the cases and explains the method. A scenario fails if felix loses or duplicates a
// durable record. A program that is killed during a fault leaves its cgroup or its frozen file system behind, whereas
// an interrupted program removes them.
//
// # The scenario nats
//
// perf/results/nats.md explains the method and the differences between the guarantees of the two brokers.
// The scenario rewrites three files after each round, so an interrupted session still leaves results:
//
//	perf/results/session.txt   every run, in Go's benchmark format, for "benchstat -col /broker"
//	perf/results/session.md    the medians, and the tables that other pages copy
//	docs/nats.svg              a chart of the ratios
//
// It runs these processes:
//
//	felixd                 (TLS on loopback, log in a temporary directory) <- client  <- perf/load
//	compare serve-nats     (embedded nats-server, configured likewise)     <- nats.go <- perf/load
//
// Each single-broker run starts and kills its own broker. The three-broker runs of a round share one
// cluster per product. In a round, every pair runs once on each side. Package load
// provides the windows, schedules, clocks, counts and validity rules for all sides. A run is
// attempted at most three times; after that the report gives the reason, and the pair runs again in
// the next round.
//
// # How NATS is used
//
//   - A warm-up round tries the publish methods and stream counts that keep a pair's guarantee
//     (nats_variants.go). The measured rounds use the fastest, and the report names it.
//   - Acknowledgements arrive through a handler, without a future per record. A single publish in
//     flight is a blocking call. Both are the cheapest ways that nats.go offers.
//   - In-memory streams keep 65,536 records and 64 MiB each and evict the oldest first.
//   - Publishers use as many connections as the felix client over TCP: four per listening core.
//   - Requests go to a second client, which echoes them. nats.go handles them sequentially. felix is
//     measured both with one handler and with its default number of handlers.
//   - Each work queue consumer has explicit acks, its own connection and its own JetStream stream,
//     so that consumers do not contend for a lock.
//   - A cache becomes key-value buckets, either in memory or in files with an fsync per write.
//   - A single server counts the records, from the streams' last sequence numbers or, for core NATS,
//     from in_msgs. In a cluster, the generator counts acknowledgements, as it does for felix.
//
// # Statistics
//
// A row shows the median of each side, and one ratio to NATS for each of felix's transports. If the
// Mann-Whitney U test, which benchstat also uses, finds no difference at the 5 % level, the ratio
// reads "no clear difference".
package main
