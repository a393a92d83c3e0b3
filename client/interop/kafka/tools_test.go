package kafka

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client/interop/kafka/drivers"
)

// toolsPackage is the Java package of Apache Kafka's command-line tools.
const toolsPackage = "org.apache.kafka.tools."

// The main classes of the scripts in Apache Kafka's directory bin.
const (
	aclsTool           = "AclCommand"
	topicsTool         = "TopicCommand"
	configsTool        = "ConfigCommand"
	consumerGroupsTool = "consumer.group.ConsumerGroupCommand"
	getOffsetsTool     = "GetOffsetShell"
	deleteRecordsTool  = "DeleteRecordsCommand"
	producerTool       = "ConsoleProducer"
	consumerTool       = "consumer.ConsoleConsumer"
	apiVersionsTool    = "BrokerApiVersionsCommand"
	transactionsTool   = "TransactionsCommand"
	logDirsTool        = "LogDirsCommand"
	quorumTool         = "MetadataQuorumCommand"
	reassignTool       = "reassign.ReassignPartitionsCommand"
)

// missingLine returns an error unless every pattern matches a whole line of text. Runs of blanks
// in the text count as one space.
func missingLine(text string, patterns ...string) error {
	var lines []string
	for line := range strings.Lines(text) {
		lines = append(lines, strings.Join(strings.Fields(line), " "))
	}
	for _, pattern := range patterns {
		if !slices.ContainsFunc(lines, regexp.MustCompile("^(?:"+pattern+")$").MatchString) {
			return fmt.Errorf("no line matches %q:\n%s", pattern, text)
		}
	}
	return nil
}

func expectLines(t *testing.T, text string, patterns ...string) {
	t.Helper()
	check(t, missingLine(text, patterns...))
}

// javaProperties returns the Java client's settings for TLS and SASL. Each key starts with prefix.
func javaProperties(e drivers.Endpoint, prefix string) string {
	if e.Mechanism == "" {
		return ""
	}
	const login = "org.apache.kafka.common.security.%s required username=%q password=%q;"
	module := "plain.PlainLoginModule"
	if strings.HasPrefix(e.Mechanism, "SCRAM") {
		module = "scram.ScramLoginModule"
	}
	var properties string
	for _, line := range []string{
		"security.protocol=SASL_SSL",
		"ssl.truststore.type=PEM",
		"ssl.truststore.location=" + e.CAFile,
		"sasl.mechanism=" + e.Mechanism,
		"sasl.jaas.config=" + fmt.Sprintf(login, module, e.User, e.Password),
	} {
		properties += prefix + line + "\n"
	}
	return properties
}

// connectionFile returns the path of a file with the Java client's settings for the brokers, TLS and SASL.
func connectionFile(t *testing.T, e drivers.Endpoint) string {
	properties := "bootstrap.servers=" + e.Brokers + "\n" + javaProperties(e, "")
	return writeFile(t, t.TempDir(), "connection.properties", properties)
}

// A toolRunner runs Apache Kafka's command-line tools in a Java driver.
type toolRunner struct {
	t          *testing.T
	driver     *driver
	configFile string
}

// pipe runs a tool with the space-separated args and the standard input, and returns its output.
func (r toolRunner) pipe(input, tool, args string) string {
	r.t.Helper()
	connect := []string{"--bootstrap-server", r.driver.endpoint.Brokers, "--command-config", r.configFile}
	command := drivers.Command{
		Op:        drivers.Tool,
		MainClass: toolsPackage + tool,
		Args:      append(connect, strings.Fields(args)...),
		Input:     input,
	}
	printed := r.driver.do(r.t, command).Output
	// Some tools print an exception and exit with status 0.
	if strings.Contains(printed, "Exception") {
		r.t.Fatalf("%s %s:\n%s", tool, args, printed)
	}
	return printed
}

// run runs a tool whose output must have a line for every pattern.
func (r toolRunner) run(tool, args string, patterns ...string) {
	r.t.Helper()
	expectLines(r.t, r.pipe("", tool, args), patterns...)
}

// await repeats a tool until its output has a line for every pattern.
func (r toolRunner) await(tool, args string, patterns ...string) {
	r.t.Helper()
	eventually(r.t, func() error { return missingLine(r.pipe("", tool, args), patterns...) })
}

func TestCommandLineTools(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	forEachDeployment(t, func(t *testing.T, endpoint drivers.Endpoint) {
		d := newDriver(t, javaDriver, endpoint)
		configFile := writeFile(t, t.TempDir(), "client.properties", javaProperties(endpoint, ""))
		t.Run("topics", func(t *testing.T) { testTopicTools(toolRunner{t, d, configFile}) })
		t.Run("records", func(t *testing.T) { testRecordTools(toolRunner{t, d, configFile}) })
		t.Run("operators", func(t *testing.T) { testOperatorTools(toolRunner{t, d, configFile}) })
		t.Run("transactions", func(t *testing.T) { testTransactionsTool(toolRunner{t, d, configFile}) })
		t.Run("share group", func(t *testing.T) { testShareGroupTools(toolRunner{t, d, configFile}) })
		for _, protocol := range bothProtocols {
			t.Run(protocol+" group", func(t *testing.T) { testGroupTools(toolRunner{t, d, configFile}, protocol) })
		}
	})
}

func testTopicTools(r toolRunner) {
	r.run(apiVersionsTool, "", `Produce\(0\): 0 to \d+ \[usable: \d+\],`)
	r.run(topicsTool, "--create --topic orders --partitions 2 --config retention.ms=3600000", `Created topic orders\.`)
	r.run(topicsTool, "--create --topic orders --if-not-exists")
	r.await(topicsTool, "--list", "orders")
	r.run(topicsTool, "--alter --topic orders --partitions 3")
	r.await(topicsTool, "--describe --topic orders",
		`Topic: orders TopicId: \S+ PartitionCount: 3 ReplicationFactor: \d Configs: .*retention.ms=3600000.*`,
		`Topic: orders Partition: 2 Leader: \d+ Replicas: [\d,]+ Isr: [\d,]+.*`)

	const entity = "--entity-type topics --entity-name orders "
	r.run(configsTool, entity+"--alter --add-config max.message.bytes=65536 --delete-config retention.ms",
		`Completed updating config for topic orders\.`)
	r.await(configsTool, entity+"--describe", `max.message.bytes=65536 sensitive=false .*`)
	r.await(configsTool, entity+"--describe --all", `cleanup.policy=delete .*`, `retention.ms=(-1|604800000) .*`)
	r.run(configsTool, "--entity-type topics --describe", `Dynamic configs for topic orders are:`)
	r.run(configsTool, "--entity-type brokers --describe --all", `All configs for broker \d+ are:`)

	r.run(topicsTool, "--delete --topic orders")
	r.await(topicsTool, "--list", "")
}

func testOperatorTools(r toolRunner) {
	r.driver.createTopic(r.t, "sized", 1)
	r.pipe("one record\n", producerTool, "--topic sized")
	r.await(logDirsTool, "--describe --topic-list sized", `.*"partition":"sized-0","size":[1-9]\d*,.*`)
	r.run(quorumTool, "describe --status", `LeaderId: [1-3]`, `HighWatermark: [1-9]\d*`, `CurrentVoters: .*"id": 1,.*`)
	r.run(quorumTool, "describe --replication", `[1-3] .* Leader`)
	r.run(reassignTool, "--list", `No partition reassignments found\.`)
	r.run(configsTool, "--entity-type client-metrics --describe")
	r.run(configsTool, "--entity-type clients --describe")
}

func testRecordTools(r toolRunner) {
	r.driver.createTopic(r.t, "log", 1)
	r.pipe("color:red\ta\tone\ncolor:blue\tb\ttwo\ncolor:green\tc\tnil\n", producerTool,
		"--topic log --reader-property parse.key=true --reader-property parse.headers=true "+
			"--reader-property null.marker=nil")
	const consume = "--topic log --from-beginning --formatter-property print.key=true " +
		"--formatter-property print.headers=true --formatter-property print.offset=true --max-messages "
	r.run(consumerTool, consume+"3",
		"Offset:0 color:red a one", "Offset:1 color:blue b two", "Offset:2 color:green c null")
	r.run(getOffsetsTool, "--topic log", "log:0:3")
	r.run(getOffsetsTool, "--topic log --time 1000", "log:0:0")

	const request = `{"version": 1, "partitions": [{"topic": "log", "partition": 0, "offset": 2}]}`
	r.run(deleteRecordsTool, "--offset-json-file "+writeFile(r.t, r.t.TempDir(), "offsets.json", request),
		"partition: log-0 low_watermark: 2")
	r.run(getOffsetsTool, "--topic log --time earliest", "log:0:2")
	r.run(consumerTool, consume+"1", "Offset:2 color:green c null")
}

func testGroupTools(r toolRunner, protocol string) {
	// The topic and the group have the same name.
	name := "jobs-" + protocol
	group := "--group " + name + " "
	both := group + "--topic " + name + " "
	consume := both + "--command-property group.protocol=" + protocol + " --from-beginning --max-messages "
	r.driver.createTopic(r.t, name, 1)
	r.pipe("one\ntwo\nthree\nfour\n", producerTool, "--topic "+name)
	r.run(consumerTool, consume+"3", "one", "two", "three")

	r.run(consumerGroupsTool, "--list", name)
	r.run(consumerGroupsTool, "--list --state --type", "(?i)"+name+" "+protocol+" Empty")
	r.run(consumerGroupsTool, group+"--describe", name+" "+name+" 0 3 4 1 - - -")
	r.run(consumerGroupsTool, group+"--describe --state", name+" .* Empty 0")

	reset := both + "--reset-offsets --execute "
	r.run(consumerGroupsTool, reset+"--to-latest", name+" "+name+" 0 4")
	r.run(consumerGroupsTool, reset+"--to-datetime 2020-01-01T00:00:00.000", name+" "+name+" 0 0")
	r.run(consumerGroupsTool, reset+"--shift-by 1", name+" "+name+" 0 1")
	r.run(consumerTool, consume+"1", "two")

	r.run(consumerGroupsTool, both+"--delete-offsets", name+" 0 Successful")
	r.run(consumerTool, consume+"1", "one")
	r.run(consumerGroupsTool, group+"--delete", "Deletion of requested consumer groups .* was successful.")
	if listed := r.pipe("", consumerGroupsTool, "--list"); missingLine(listed, name) == nil {
		r.t.Fatalf("the deleted group is still listed:\n%s", listed)
	}
}

func testTransactionsTool(r toolRunner) {
	t := r.t
	for id, abort := range map[string]string{
		"by-offset": "abort --topic by-offset --partition 0 --start-offset 1",
		"by-id":     "forceTerminateTransaction --transactionalId by-id",
	} {
		// The topic has the name of the transactional ID.
		topic := " --topic " + id
		r.driver.createTopic(t, id, 2)
		plain := newTableClient(t, r.driver.endpoint)
		owner := newTableClient(t, r.driver.endpoint, kgo.TransactionalID(id), kgo.TransactionTimeout(10*time.Minute))
		plain.put(id, 0, "a")
		check(t, owner.client.BeginTransaction())
		for partition := range int32(2) {
			owner.put(id, partition, "x")
		}
		plain.put(id, 0, "b")
		plain.put(id, 1, "c")
		producer, epoch, err := owner.client.ProducerID(t.Context())
		check(t, err)

		describe := "describe --transactional-id " + id
		r.run(transactionsTool, "list", fmt.Sprintf(`%s \d+ %d Ongoing`, id, producer))
		r.run(transactionsTool, describe,
			fmt.Sprintf(`\d+ %s %d %d Ongoing 600000 \d+ \d+ %[1]s-[01],%[1]s-[01]`, id, producer, epoch))
		r.run(transactionsTool, "describe-producers --partition 0"+topic,
			fmt.Sprintf(`%d %d -?\d+ 0 -?\d+ 1`, producer, epoch))
		// A transaction that its coordinator knows is not hanging, however old it is.
		hanging := r.pipe("", transactionsTool, "find-hanging --max-transaction-timeout 0"+topic)
		expectLines(t, hanging, "Topic Partition ProducerId .*")
		if strings.Contains(hanging, id) {
			t.Fatalf("an open transaction is reported as hanging:\n%s", hanging)
		}

		// Both commands abort the transaction in all of its partitions.
		r.run(transactionsTool, abort)
		r.await(transactionsTool, describe, `\d+ `+id+` \d+ \d+ (CompleteAbort|Empty) .*`)
		if err := owner.client.EndTransaction(t.Context(), kgo.TryCommit); err == nil {
			t.Fatalf("the producer has committed after %q", abort)
		}
		r.run(consumerTool, "--from-beginning --isolation-level read_committed --max-messages 3"+topic, "a+", "b+", "c+")
	}
}
