// Compare measures the speed of felix against other commits, Kafka and NATS. It needs an idle Linux machine. -h lists
// all scenarios and their flags, and perf/results/README.md has the current figures.
//
//	go run -C perf/harness ./compare -old HEAD~1                  the scenario workloads; 15 minutes
//	go run -C perf/harness ./compare -old HEAD~1 -only Lone -runs 20
//	go run -C perf/harness ./compare baseline                     four metrics against a fixed commit
//	go run -C perf/harness ./compare -kafka-lib DIR sustained     felix, Kafka and NATS at fixed rates
//	go run -C perf/harness ./compare -only cpu/ network/degraded  as root: one broker of three lacks CPU time
//
// # What the scenarios share
//
// brokers.go starts felix, NATS and Apache Kafka, and run.go selects cases and reports. The sides of a comparison take
// turns in an order that rotates between rounds, so that changes in the machine's speed affect all sides alike. A
// warm-up round is discarded, and the results are medians.
//
// The program ends with one table of results and their targets. A missed target fails only the scenario baseline. Any
// scenario fails if a measurement cannot be made. The scenario sustained appends to the file of -results, from which
// the scenario report writes tables and a chart.
//
// Kafka needs Java 25 and the jars of a broker, which this command downloads:
//
//	mvn -f client/interop/kafka/drivers/java/pom.xml dependency:copy-dependencies -DoutputDirectory=DIR
//
// # The scenarios in network/
//
// They need root, TUN and loop devices, iproute2, util-linux and e2fsprogs. Each case has a testbed (network.go), whose
// hosts are network namespaces of package links, so the kernel's TCP reacts to delay and loss as on a real path. A round
// trip takes 2 ms unless the case changes it, and a rate limit has a queue of 100 ms. The brokers are child processes
// in those namespaces. The clients run in this process, and open their sockets in a namespace.
//
// A scenario fails if felix loses or duplicates a durable record. A program that is killed during a fault leaves its
// cgroup or its frozen file system behind, whereas an interrupted program removes them.
//
// With a degraded broker, the load is 200 operations of 256 bytes per second on 12 shards. They start on schedule, even
// if earlier operations are still waiting. The fault affects the broker that Go clients dial first, and lasts for 8 s:
//
//	frozen-disk   fsfreeze blocks all writes
//	slow-disk     a cgroup allows 20 writes per second
//	cpu           a cgroup allows 3 ms of CPU time in every 100 ms
//	loss          25 % of the incoming packets are lost
//	delay         round trips take 200 ms
//	unreachable   all packets between the broker and the clients are lost
//
// A wait of about 8 s therefore means that only the end of the fault helped. Kafka's broker sessions expire after 9 s,
// and it removes a replica from the in-sync set after 30 to 45 s, so use -duration 60s to see its own recovery.
//
// A count of round trips is the median time with a round trip of 50 ms, less the median time without delay, divided by
// 50 ms. Its noise is about 0.25. The bytes of a zone are counted on the links, and include handshakes and headers.
//
// # The driver for NATS
//
// The program runs itself as a NATS server with TLS (children.go). These choices let NATS run at its best:
//
//   - The publish method and the number of streams come from short trials, and the report names them. With
//     sync_interval always, one server syncs each message, except in an atomic batch. A replicated stream syncs its
//     Raft log instead.
//   - Acknowledgements arrive through a handler, without a future per record. A single publish in flight is a blocking
//     call. Both are the cheapest ways that nats.go offers.
//   - Publishers use as many connections as the felix client over TCP, and connect to the leader of their streams.
//   - Each work queue consumer has explicit acks, its own connection and its own JetStream stream, so that consumers do
//     not contend for a lock. It does not wait for the confirmation of an ack.
//   - The server's limits on buffered messages and open batches are raised, so that it rejects nothing.
//
// The driver does not use persist_mode async, which loses acknowledged messages if the server's process crashes.
// In-memory streams keep 65,536 records and 64 MiB each. A cache becomes key-value buckets. A single server counts the
// records from the streams' last sequence numbers or, for core NATS, from in_msgs.
package main
