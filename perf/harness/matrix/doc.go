// Package matrix measures felix over TCP, felix over QUIC and NATS in turn, one pair per promise, and what the machine can do
// without a broker.
//
//	go run -C perf/harness ./matrix                       everything, about 45 minutes on two quiet CPUs
//	go run -C perf/harness ./matrix -only lone -runs 20   some pairs, for themselves
//	go test -C perf/matrix -run 'Cells|Starts' -cells -runs 3       queues and caches against streams; starts
//	go test -C perf/matrix -run 'Access|Idle' -cells                what tokens and rules cost; idle connections
//	go test -C perf/matrix -timeout 0 -run Clusters -clusters       three brokers, one, and NATS with three copies
//
// It is a module of its own, so that felix does not depend on NATS. It leaves three files, written again after each
// round, so that a session that is cut short is of use:
//
//	perf/results/session.txt   every run, in Go's benchmark format: benchstat -col /broker perf/results/session.txt
//	perf/results/session.md    one page with the medians, what they mean, and the table of README.md
//	docs/nats.svg              the ratios as a picture
//
// # What runs
//
//	felixd                    (TLS on loopback, log in a temporary directory) <- client  <- perf/load
//	the tests as a server     (nats-server in it, likewise)                   <- nats.go <- perf/load
//	the tests as a server     (a bare loop on QUIC and on TCP)                <- the ceilings
//
// Each run starts its broker and ends it. In a round every pair runs each side once, in the next round the next side
// first, so that the medians are over all phases of a machine that changes its speed; round 0 does not count. Windows,
// schedules, clocks, counts and the rules by which a run is void are those of perf/load on all sides. A run that
// fails or is void is made again, three times at most; then the pair keeps what it has, and the page says why.
//
// # How NATS is used
//
//   - A stream of 48 shards is 48 JetStream streams with a subject each, as keys are spread over shards: one JetStream
//     stream is one order and one lock, and would be a poorer use of NATS. A subject for core NATS likewise.
//   - NATS has no batches: a batch is the same number of records, one publish each, into the buffer of nats.go, which
//     sends what has gathered. A batch is acknowledged when all its records are.
//   - Answers of JetStream come through the handler of nats.go, without a future per record; a lone publish is a
//     call on the publisher's goroutine. Both are the cheapest way that the library offers.
//   - Memory streams keep 65,536 records and 64 MiB each, oldest out first, as the replay rings of felix do.
//   - As many connections as the felix client opens over TCP: four per listening core of the broker.
//   - Requests go to another client, which answers with what it gets. nats.go handles them one after the other, and so
//     does felix in one of the two pairs; in the other it has as many handlers as it takes by itself.
//   - A work queue has consumers with explicit acks and a connection each, and each a stream of JetStream for itself, so
//     that none waits for another's lock. Its files are synced later, while felix answers an ack once it is on disk.
//   - A cache is a key-value bucket, in memory or, synced before each answer, in files.
//   - Records are counted at the server: the last sequences of the streams, and in_msgs of core NATS.
//
// # Judging
//
// A row shows the medians of all sides and how many times better than NATS felix is over TCP, which its client tries
// first. Where the Mann-Whitney U test, which benchstat uses, finds no difference at 5 %, the row says so.
//
// Start reading at measure in session_test.go, then pairs_test.go and nats_test.go.
package main
