package kafka

// expectedDifferences lists every way in which felix responds differently from Apache Kafka on purpose. A step has
// the form "scenario/step". The test fails if a row no longer matches any difference. docs/guides/kafka or
// docs/reference/kafka-differences.md must mention each difference that a user could notice.
var expectedDifferences = []expectedDifference{
	// Features that felix does not have.
	{"cluster/invalid software name", "ApiVersions.*", "INVALID_REQUEST|absent|-1", "*", "felix does not use the name"},
	{"cluster/versions", "ApiVersions.SupportedFeatures[group.version]*", "absent|0", "map*|1",
		"the consumer protocol cannot be disabled"},
	{"cluster/versions", "ApiVersions.SupportedFeatures[transaction.version]*", "absent|0", "map*|2",
		"the defences of KIP-890 cannot be disabled"},
	{"cluster/versions", "ApiVersions.*Features[share.version]*", "absent|0|2", "map*|1",
		"felix has the first version of share groups, and they cannot be disabled"},
	{"cluster/*", "ApiVersions.ApiKeys[*]", "map*", "absent", "felix offers fewer APIs"},
	{"cluster/*", "ApiVersions.ApiKeys[*].MaxVersion", "*", "*", "felix lacks the newest versions of some APIs"},
	{"cluster/*", "ApiVersions.SupportedFeatures[*]|ApiVersions.FinalizedFeatures[*]", "map*", "absent",
		"felix announces only the features of groups and transactions"},
	{"cluster/*", "ApiVersions.FinalizedFeaturesEpoch", "*", "*", "the epoch is a position in Kafka's metadata log"},
	{"cluster|metadata/operations", "DescribeCluster.ClusterAuthorizedOperations|Metadata.AuthorizedOperations",
		"8096", "5536", "Kafka clients cannot act as brokers or change their settings"},
	{"classic/operations", "*.AuthorizedOperations", "3400", "1352", "a classic group has no settings to change"},
	{"sasl/*", "*.SupportedMechanisms", "[PLAIN]", "[OAUTHBEARER PLAIN SCRAM-SHA-256 SCRAM-SHA-512]",
		"felix always offers all its mechanisms"},
	{"security/delete credential", "*.ErrorCode", "RESOURCE_NOT_FOUND", "SECURITY_DISABLED",
		"the first user would turn authentication on and lock the client out"},
	{"*/*", "Metadata*.LeaderEpoch|DescribeTopicPartitions*.LeaderEpoch|ListOffsets*.LeaderEpoch|OffsetFor*.LeaderEpoch",
		"0", "at least 2^20", "felix's epochs differ from the 0 that some clients send for an unknown epoch"},
	{"fetch|list-offsets/leader epoch 5", "*", "UNKNOWN_LEADER_EPOCH|-1", "*", "felix ignores an epoch below 2^20"},

	// Requests that name something twice.
	{"cluster|configs|offsets/repeated *|describe twice", "*]'", "map*", "absent",
		"felix responds once, so that a small request cannot cause a large response"},
	{"produce|list-offsets/repeated partition", "*]'", "absent", "map*",
		"felix responds to each element, where Kafka keeps only one of them"},

	// Topics.
	{"metadata/auto-creation", "Metadata.Topics[new].*", "UNKNOWN_TOPIC_OR_PARTITION|absent|zero", "NONE|map*|ID",
		"felix creates the topic before it responds, which saves the client a retry"},
	{"pages/unknown|invalid name", "*.AuthorizedOperations", "3576", "-2147483648",
		"felix reports operations only for topics that exist"},
	{"pages/negative cursor|cursor in another topic", "*", "INVALID_REQUEST|-2147483648|zero|absent", "*",
		"a cursor only selects the start of a page, so an invalid cursor does not fail other topics"},
	{"topics/assignment", "*.ErrorCode", "NONE", "INVALID_REPLICA_ASSIGNMENT", "felix places replicas itself"},
	{"topics/three replicas", "*.ErrorCode", "INVALID_REPLICATION_FACTOR", "NONE", "the cluster's factor applies"},
	{"topics/too many partitions", "*.ErrorCode", "POLICY_VIOLATION", "INVALID_PARTITIONS", "felix names the cause"},
	{"topics/colliding name", "*.ErrorCode", "INVALID_TOPIC_EXCEPTION", "NONE", "felix's metrics keep names apart"},
	{"topics/validate", "*.TopicID", "ID", "zero", "a topic that is not created has no ID"},

	// Operator tools.
	{"operator/*", "DescribeLogDirs.*.Dir", "*", `"/felix"`, "tenants do not learn the path of the data directory"},
	{"operator/*", "DescribeLogDirs.*.UsableBytes|DescribeLogDirs.*.TotalBytes", "*", "*",
		"the free space changes between two requests, and felix's total leaves out reserved blocks"},
	{"operator/quorum", "*.HighWatermark|*.LogEndOffset|*.LeaderEpoch|*Timestamp|*.ReplicaDirectoryID", "*", "*",
		"the positions belong to different logs, and felix has no directory IDs"},
	{"operator/quorum", "*.Listeners[*]", "*", "*", "felix has no listener for controllers"},

	// Settings.
	{"*/*", "*.Configs[max.message.bytes].Value", `"1048588"`, `"16777216"`, "the default is felix's frame limit"},
	{"*/*", "*.Configs[retention.ms].Value", `"604800000"`, `"-1"`, "by default, felix keeps records for ever"},
	{"*/*", "*.Configs[message.timestamp.after.max.ms].Value", `"3600000"`, `"9223372036854775807"`,
		"felix accepts any timestamp"},
	{"*/*", "*.Configs[min.insync.replicas].Source", "3|DYNAMIC_DEFAULT_BROKER_CONFIG", "5|DEFAULT_CONFIG",
		"felix has no dynamic broker settings"},
	{"configs/broker", "*.Source", "DEFAULT_CONFIG", "STATIC_BROKER_CONFIG", "the values come from felix's settings"},
	{"configs/synonyms", "*.ConfigSynonyms[*", "*", "*", "a default has the name of the topic setting"},
	{"configs/documentation", "*.Documentation", "*", "null", "Kafka's texts would not describe felix"},
	{"configs/group", "*.ErrorCode|*.Configs[*]", "NONE|map*", "INVALID_REQUEST|absent", "only share groups have settings"},
	{"configs/message.timestamp.before.*|min.insync.replicas=3", "*.ErrorCode", "NONE",
		"INVALID_CONFIG", "felix rejects a value whose promise it would break"},
	{"configs/compression.gzip.level=0", "*.ErrorCode", "INVALID_CONFIG", "NONE",
		"felix checks only the range of this setting, which has no effect"},
	{"configs/unknown operation", "*.ErrorCode", "UNKNOWN_SERVER_ERROR", "INVALID_REQUEST", "felix names the cause"},

	// Producing.
	{"produce|idempotence|transactions/*", "Produce*.LogStartOffset", "0", "-1",
		"clients use the start offset of an error only with UNKNOWN_PRODUCER_ID, which felix never sends"},
	{"produce/old version", "Produce", "closed", "*UNSUPPORTED_FOR_MESSAGE_FORMAT*", "felix names the cause"},
	{"produce/old magic", "*.ErrorCode", "INVALID_RECORD", "UNSUPPORTED_FOR_MESSAGE_FORMAT", "felix names the cause"},
	{"produce/invalid gzip|unknown codec", "*.ErrorCode", "UNKNOWN_SERVER_ERROR",
		"CORRUPT_MESSAGE|UNSUPPORTED_COMPRESSION_TYPE", "felix names the cause"},
	{"produce/binary header name", "*", "*", "INVALID_RECORD|-1|0|absent",
		"a header name must be UTF-8"},
	{"produce/bytes after the batch", "*", "*", "INVALID_RECORD|-1|0|absent", "felix does not drop data silently"},
	{"produce/equal offset deltas|gap in offset deltas", "Fetch.Records[*]", "key*|absent", "key*|absent",
		"felix gives records consecutive offsets, where Kafka stores the wrong offsets"},
	{"produce/* offset deltas, compressed", "*", "UNKNOWN_SERVER_ERROR|-1|0|absent", "*",
		"felix gives records consecutive offsets, where Kafka fails"},
	{"produce/far future", "*", "INVALID_TIMESTAMP|-1|0|absent|map*", "*",
		"felix accepts any timestamp, because retention uses the append time"},
	{"produce/compacted topic without a key", "*.ErrorRecords[*]", "map*", "absent",
		"felix rejects the batch without listing its invalid records"},
	{"idempotence|transactions/*", "Produce*.LogAppendTime", "1*", "-1",
		"for a duplicate, Kafka reports the producer's timestamp as an append time"},
	{"idempotence/negative epoch", "*", "NONE|0", "INVALID_RECORD|-1", "no broker hands out a negative epoch"},
	{"idempotence/sixth last batch", "*", "OUT_OF_ORDER_SEQUENCE_NUMBER|-1", "NONE|14", "felix remembers 16 batches"},
	{"idempotence/twentieth last batch", "*.ErrorCode", "OUT_OF_ORDER_SEQUENCE_NUMBER", "DUPLICATE_SEQUENCE_NUMBER",
		"felix knows that the batch is stored"},
	{"idempotence/unknown producer*", "*", "NONE|0|1", "NOT_ENOUGH_REPLICAS|-1",
		"only a retry shows that no earlier batch of the producer is outstanding"},

	// Transactions.
	{"transactions/after *", "*.ActiveProducers[].CoordinatorEpoch|*.LastTimestamp", "0|valid", "-1",
		"felix has no coordinator epochs, and knows a time only for an open transaction"},
	{"transactions/after *", "*.ActiveProducers[].ProducerEpoch|*.LastSequence", "1|2|-1", "0|1",
		"felix describes the producer's last batch, and Kafka its last marker"},
	{"transactions/open", "*.Topics[__consumer_offsets]", "map*", "absent", "felix does not keep offsets in a topic"},
	{"transactions/commit after a tool's abort", "EndTxn.*", "NONE|valid|6", "INVALID_PRODUCER_EPOCH|PRODUCER_FENCED|-1",
		"felix aborts the whole transaction, where Kafka commits its other partitions"},

	// Consuming.
	{"fetch/limit within a batch", "Fetch.Records[*]", "key*", "absent",
		"only the first record may exceed a limit, not the first batch"},

	// Groups.
	{"offsets/long group name", "*.ErrorCode", "NONE", "INVALID_GROUP_ID", "a name has at most 512 bytes"},
	{"offsets/group without offsets", "ListGroups.Groups[g]", "map*", "absent",
		"felix removes a group that never had members with its last offset, and Kafka at its next cleanup"},
	{"rebalance/interrupted generation", "*.MemberAssignment", `""`, `"for a"`,
		"felix keeps an assignment and its memory until it is replaced, so that a rebalance needs no more memory"},
	{"consumer/static member joins again", "*", "UNRELEASED_INSTANCE_ID|null|0", "*",
		"a static member whose first response was lost can repeat its request"},
	{"consumer/*", "*.HeartbeatIntervalMillis", "5000", "100", "frequent heartbeats shorten a rebalance"},
	{"consumer/both protocols", "JoinGroup.*", `MEMBER_ID_REQUIRED|"classic"`, `INCONSISTENT_GROUP_PROTOCOL|""`,
		"a group has members of only one protocol"},

	// Share groups.
	{"share/*", "*.CurrentLeader.LeaderID|*.CurrentLeader.LeaderEpoch", "0", "-1",
		"clients use these fields only after an error about the leader"},
	{"share/describe", "*.AssignmentEpoch|*.GroupEpoch|*.MemberEpoch", "*", "1", "share groups never rebalance"},
	{"share/offsets", "DescribeShareGroupOffsets*.LeaderEpoch", "0", "at least 2^20", "felix's epochs start at 2^20"},
}
