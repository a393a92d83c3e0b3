// Package kafka tests other people's Kafka clients, tools and test suites against felixd processes.
//
// The listener's own tests use franz-go, whose message types the listener also uses, so both could
// share a misreading of the protocol. The programs here were written against Apache Kafka.
//
//	suites_test.go      the integration tests of franz-go and kafka-python, and ClientCompatibilityTest
//	clients_test.go     the same scenarios for the Java client, confluent-kafka, franz-go, sarama,
//	                    KafkaJS and kafka-python, each through a driver (package drivers)
//	recreation_test.go  a librdkafka group whose topic is deleted and created again
//	compaction_test.go  all clients and MirrorMaker on compacted topics
//	migration_test.go   the migration guide, from Apache Kafka and from another felix cluster
//	kcat_test.go        kcat
//	tools_test.go       Apache Kafka's command-line tools
//	share_test.go       share consumers, also through failovers, and kafka-share-groups
//	security_test.go    kafka-acls, and kafka-configs for SCRAM users
//	operator_tools*     third-party command-line tools, a terminal UI and a web UI
//	apis_test.go        the tables of APIs in docs/kafka.md, against Apache Kafka's own list
//	wide_topic_test.go  a topic with 10,000 partitions on three brokers
//	frameworks_test.go  Kafka Connect, Kafka Streams and Spring Kafka
//	debezium_test.go    Debezium's PostgreSQL connector in a Connect worker
//	spark_test.go       Spark's Kafka source, in a batch query and a streaming query
//	schema_registry*    the schema registry Karapace
//	schema_guide*       the registry and the web UI of docs/guides/kafka/schemas.md
//	exactly_once*       Kafka Streams, Flink, Connect and Quix Streams while brokers and workers are killed
//	quickstart_test.go  the programs of docs/guides/kafka/quick-start.md, as they are printed
//	differential*       the same raw requests to felixd and to Apache Kafka's broker
//
// # Rules
//
//  1. Clients are unmodified. Their versions are pinned in go.mod and in the directories below
//     drivers. They are installed on first use into felix-kafka-interop in the user's cache directory.
//  2. Every test of a suite must pass unless the suite's file in the directory excluded lists it. A
//     test that skips itself must be listed too. The reason must be a limit that docs/kafka.md or docs/guides/kafka
//     documents or a requirement of the test that only Apache Kafka can meet, never a bug in felix.
//  3. The module does not import felix. It sees only the program felixd.
//
// # Running the tests
//
//	go test -C client/interop/kafka -timeout 70m .    all tests; .ci/nightly runs this
//	go test -C client/interop/kafka -short .          a selection without a JVM; .ci/run runs this
//
// The selection needs python3.14 with its venv module. The other tests also need JDK 25,
// Maven, Node.js 26 with npm, kcat and a PostgreSQL server. A test is skipped if a program is missing, or
// fails if the variable CI is "true". The flag -programs names a directory with a felixd that is already
// built. The test of Karapace runs only if the flag -karapace names that program, so .ci/nightly skips it.
// The test of the schema guide likewise needs -compose, -kafdrop and -karapace-python.
package kafka
