// Kafka compares felix's Kafka listener with Apache Kafka, using the same franz-go client, and prints a
// Markdown table. It needs Linux, Java 17, and a directory with the jars of the Kafka broker:
//
//	go run -C perf/harness ./kafka -kafka-lib /opt/kafka/libs
//	go run -C perf/harness ./kafka -kafka-lib /opt/kafka/libs -rounds 3 -only Consume kafka
//	go run -C perf/harness ./kafka -old-felixd /tmp/old native idle old
//	go run -C perf/harness ./kafka -kafka-lib /opt/kafka/libs -brokers 3 transactions
//
// Each scenario starts its own brokers, with TLS and the same certificate, and creates topics with 48
// partitions. A comparison alternates between its two sides and reports medians. The JVM is warmed up
// first, and the first round of each workload is discarded.
//
// Producers are idempotent, wait for all replicas and do not compress. A topic "with fsync" has
// flush.messages=1 on Kafka and the fsync mode on_commit on felix. A topic "without fsync" has Kafka's
// default and the fsync mode none. Consumers read a topic that was written just before, without a group.
// Broker CPU is the user and system time of the broker's process during the run.
//
// The scenario transactions has two workloads. In "Small transactions", one producer writes a record to each
// of three partitions, waits for the acknowledgements, and commits. Both systems write their markers after
// they have acknowledged the commit, which can delay the next transaction, so the table also has the time of
// the whole transaction. With -pause, the markers have time to finish. In "Bulk transactions", each producer
// flushes and commits every 100 ms, and the baseline is the same system without transactions. Kafka "with
// fsync" also has flush.messages=1 on its transaction log. felix always syncs transactions.
//
// With -results, the scenarios kafka and felix save their medians for "matrix report".
//
// The exit code is 1 if a measurement could not be made or a consumer missed a record.
package main
