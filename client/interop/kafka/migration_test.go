package kafka

import (
	"context"
	"fmt"
	"maps"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/client/interop/kafka/drivers"
)

const (
	migratedTopic      = "orders"
	migratedTable      = "prices"
	migratedGroup      = "billing"
	migratedPartitions = 3
	// migratedKeys is a multiple of migratedPartitions, so that each key stays in one partition.
	migratedKeys = 30
)

// securedKafkaSettings extends kafkaSettings with an authorizer and a user for the application. The broker's own
// connections are anonymous.
const securedKafkaSettings = `authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:kafka
listener.name.sasl_plaintext.plain.sasl.jaas.config=\
  org.apache.kafka.common.security.plain.PlainLoginModule required user_kafka="secret" user_bob="bobs-secret";
`

// A site is one side of a migration, with the logins of an administrator and of the application.
type site struct{ admin, application drivers.Endpoint }

func startKafkaSite(t *testing.T) site {
	addrs, dir := unusedAddrs(t, 3), t.TempDir()
	text := fmt.Sprintf(kafkaSettings, addrs[0], addrs[1], addrs[2], dir+"/data") + securedKafkaSettings
	settings := writeFile(t, dir, "settings", text)
	output(t, waitTimeout, java(t, "kafka.tools.StorageTool", "format", "-t", "ZmVsaXgtZGlmZmVyZW5jZQ", "-c", settings))
	start(t, "Apache Kafka", java(t, "kafka.Kafka", settings))
	eventually(t, func() error {
		conn, err := net.Dial("tcp", addrs[1])
		if err != nil {
			return err
		}
		return conn.Close()
	})
	return site{
		admin:       drivers.Endpoint{Brokers: addrs[1], Mechanism: "PLAIN", User: "kafka", Password: "secret"},
		application: drivers.Endpoint{Brokers: addrs[1], Mechanism: "PLAIN", User: "bob", Password: "bobs-secret"},
	}
}

func startFelixSite(t *testing.T) site {
	endpoint := startSecuredCluster(t)
	s := site{admin: asUser(endpoint, "SCRAM-SHA-512"), application: endpoint}
	s.application.User, s.application.Password = endpoint.User+"/bob", "bobs-secret"
	bob := kadm.UpsertSCRAM{User: "bob", Mechanism: kadm.ScramSha512, Iterations: 4096, Password: "bobs-secret"}
	altered, err := kadm.NewClient(loginWithPlain(t, s.admin)).AlterUserSCRAMs(t.Context(), nil, []kadm.UpsertSCRAM{bob})
	check(t, err)
	check(t, altered.Error())
	return s
}

// loginWithPlain returns a client that uses TLS if the endpoint has a CA.
func loginWithPlain(t *testing.T, e drivers.Endpoint, options ...kgo.Opt) *kgo.Client {
	options = append(options, kgo.SASL(plain.Auth{User: e.User, Pass: e.Password}.AsMechanism()))
	if e.CAFile != "" {
		config, err := e.TLSConfig()
		check(t, err)
		options = append(options, kgo.DialTLSConfig(config))
	}
	return newTableClient(t, drivers.Endpoint{Brokers: e.Brokers}, options...).client
}

// adminProperties is like javaProperties, but uses TLS only if the site has a CA.
func (s site) adminProperties(prefix string) string {
	properties := javaProperties(s.admin, prefix)
	if s.admin.CAFile != "" {
		return properties
	}
	return strings.NewReplacer("SASL_SSL", "SASL_PLAINTEXT", prefix+"ssl.truststore.location=\n", "").Replace(properties)
}

var buildFelix = goProgram(repositoryRoot, "./cmd/felix")

// checkMigration runs felix migrate check, which must succeed and print a line for every pattern.
func checkMigration(t *testing.T, s site, patterns ...string) {
	file := writeFile(t, t.TempDir(), "kafka.properties", s.adminProperties(""))
	cmd := exec.Command(buildFelix(t), "migrate", "check", s.admin.Brokers, "--command-config", file, "-o", "csv")
	expectLines(t, output(t, waitTimeout, cmd), patterns...)
}

// guideProperties returns the first block of properties on a page of the guide.
func guideProperties(t *testing.T, page string) string {
	_, rest, _ := strings.Cut(readFile(t, repositoryRoot+"/docs/guides/kafka/"+page), "```properties\n")
	properties, _, _ := strings.Cut(rest, "```")
	return properties
}

// startMirrorMaker runs MirrorMaker with the configuration of the guide, followed by the extra properties.
func startMirrorMaker(t *testing.T, from, to site, extra string) *process {
	dir := t.TempDir()
	passwords := writeFile(t, dir, "passwords", "old="+from.admin.Password+"\nnew="+to.admin.Password+"\n")
	from.admin.Password = "${file:" + passwords + ":old}"
	to.admin.Password = "${file:" + passwords + ":new}"
	properties := strings.NewReplacer("kafka-1:9092", from.admin.Brokers, "felix-1:9092", to.admin.Brokers).
		Replace(guideProperties(t, "migration-copy.md"))
	properties += from.adminProperties("old.") + to.adminProperties("new.") + extra
	file := writeFile(t, dir, "mirror.properties", properties)
	return start(t, "MirrorMaker", javaWith(t, mirrorClassPath(t), "org.apache.kafka.connect.mirror.MirrorMaker", file))
}

// A migratedApplication writes numbered records to both topics, and consumes migratedTopic in a group.
type migratedApplication struct {
	t *testing.T
	// stopProducer and stopConsumer stop the clients that are running now.
	stopProducer, stopConsumer func()

	mu       sync.Mutex
	produced int         // the records with lower numbers are acknowledged
	consumed map[int]int // how often each number was consumed
}

// repeat calls step until stop is called or the test ends. The function stop waits for the current call.
func (a *migratedApplication) repeat(step func()) (stop func()) {
	ctx, cancel := context.WithCancel(a.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil && !a.t.Failed() {
			step()
		}
	})
	stop = func() {
		cancel()
		running.Wait()
	}
	a.t.Cleanup(stop)
	return stop
}

func (a *migratedApplication) startProducer(s site) (stop func()) {
	client := loginWithPlain(a.t, s.application, kgo.RecordDeliveryTimeout(waitTimeout))
	ticks := time.Tick(20 * time.Millisecond)
	return a.repeat(func() {
		<-ticks
		const count = 10
		var records []*kgo.Record
		for n := a.produced; n < a.produced+count; n++ {
			for _, topic := range []string{migratedTopic, migratedTable} {
				records = append(records, &kgo.Record{
					Topic: topic, Partition: int32(n % migratedPartitions),
					Key: []byte(strconv.Itoa(n % migratedKeys)), Value: []byte(strconv.Itoa(n)),
				})
			}
		}
		if err := client.ProduceSync(context.Background(), records...).FirstErr(); err != nil {
			a.t.Errorf("produce: %v", err)
		}
		a.mu.Lock()
		defer a.mu.Unlock()
		a.produced += count
	})
}

func (a *migratedApplication) startConsumer(s site) (stop func()) {
	client := loginWithPlain(a.t, s.application,
		kgo.ConsumerGroup(migratedGroup), kgo.ConsumeTopics(migratedTopic), kgo.AutoCommitInterval(200*time.Millisecond))
	stopPolling := a.repeat(func() {
		for _, r := range pollBriefly(client) {
			n, _ := strconv.Atoi(string(r.Value))
			a.mu.Lock()
			a.consumed[n]++
			a.mu.Unlock()
		}
	})
	return func() {
		stopPolling()
		client.Close()
	}
}

func pollBriefly(client *kgo.Client) []*kgo.Record {
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	return client.PollFetches(ctx).Records()
}

// awaitConsumed waits until the group has consumed all records so far, and the next extra records.
func (a *migratedApplication) awaitConsumed(extra int) {
	a.t.Helper()
	a.mu.Lock()
	end := a.produced + extra
	a.mu.Unlock()
	eventually(a.t, func() error {
		a.mu.Lock()
		defer a.mu.Unlock()
		for n := range end {
			if a.consumed[n] == 0 {
				return fmt.Errorf("record %d of %d was not consumed", n, end)
			}
		}
		return nil
	})
}

// awaitLastRecords waits until each key of a topic ends with the last value written. The producer must be stopped.
func (a *migratedApplication) awaitLastRecords(s site, topic string) {
	a.t.Helper()
	got, want := map[string]string{}, map[string]string{}
	for n := a.produced - migratedKeys; n < a.produced; n++ {
		want[strconv.Itoa(n%migratedKeys)] = strconv.Itoa(n)
	}
	client := loginWithPlain(a.t, s.application, kgo.ConsumeTopics(topic))
	eventually(a.t, func() error {
		for _, r := range pollBriefly(client) {
			got[string(r.Key)] = string(r.Value)
		}
		if !maps.Equal(got, want) {
			return fmt.Errorf("%s ends with %v, want %v", topic, got, want)
		}
		return nil
	})
}

// awaitGroupOffsets waits until the group has an offset above 0 in every partition.
func awaitGroupOffsets(t *testing.T, admin *kadm.Client) {
	t.Helper()
	eventually(t, func() error {
		offsets, err := admin.FetchOffsets(t.Context(), migratedGroup)
		for partition := range int32(migratedPartitions) {
			if offset, _ := offsets.Lookup(migratedTopic, partition); err == nil && offset.At <= 0 {
				return fmt.Errorf("the group has no offset in partition %d", partition)
			}
		}
		return err
	})
}

// allowApplication creates ACLs for the application's user, and waits until they can be read.
func allowApplication(t *testing.T, admin *kadm.Client, acls *kadm.ACLBuilder) {
	t.Helper()
	results, err := admin.CreateACLs(t.Context(), acls)
	check(t, err)
	for _, result := range results {
		check(t, result.Err)
	}
	awaitACLs(t, admin, acls)
}

func awaitACLs(t *testing.T, admin *kadm.Client, acls *kadm.ACLBuilder) {
	t.Helper()
	eventually(t, func() error {
		results, err := admin.DescribeACLs(t.Context(), acls)
		if slices.ContainsFunc(results, func(r kadm.DescribeACLsResult) bool { return len(r.Described) == 0 }) {
			return fmt.Errorf("an ACL is missing: %+v", results)
		}
		return err
	})
}

func TestMigrationFromKafka(t *testing.T) {
	skipIfShort(t)
	testMigration(t, startKafkaSite(t), startFelixSite(t), `differs,topic,orders,.*default retention.ms=604800000.*`)
}

func TestMigrationBetweenFelixClusters(t *testing.T) {
	skipIfShort(t)
	testMigration(t, startFelixSite(t), startFelixSite(t), `differs,user,bob,.*`)
}

// applicationACLs returns the ACLs that the application needs.
func applicationACLs() (readTopics, writeTopics, readGroup *kadm.ACLBuilder) {
	acl := func(operation kadm.ACLOperation) *kadm.ACLBuilder {
		return kadm.NewACLs().Allow("User:bob").AllowHosts("*").ResourcePatternType(kadm.ACLPatternLiteral).
			Operations(operation)
	}
	return acl(kadm.OpRead).Topics(migratedTopic, migratedTable), acl(kadm.OpWrite).Topics(migratedTopic, migratedTable),
		acl(kadm.OpRead).Groups(migratedGroup)
}

// deleteTopics deletes topics, and waits until they are no longer listed.
func deleteTopics(t *testing.T, admin *kadm.Client, topics ...string) {
	t.Helper()
	deleted, err := admin.DeleteTopics(t.Context(), topics...)
	check(t, err)
	check(t, deleted.Error())
	eventually(t, func() error {
		listed, err := admin.ListTopics(t.Context())
		if slices.ContainsFunc(topics, listed.Has) {
			return fmt.Errorf("the topics are still %v", listed.Names())
		}
		return err
	})
}

// testMigration follows docs/guides/kafka/migration.md and the pages after it, including the way back. The check must
// report wantFinding.
func testMigration(t *testing.T, from, to site, wantFinding string) {
	source, target := kadm.NewClient(loginWithPlain(t, from.admin)), kadm.NewClient(loginWithPlain(t, to.admin))
	readTopics, writeTopics, readGroup := applicationACLs()
	_, err := source.CreateTopic(t.Context(), migratedPartitions, -1, nil, migratedTopic)
	check(t, err)
	tableClient{t: t, admin: source}.create(migratedTable, migratedPartitions)
	for _, acls := range []*kadm.ACLBuilder{readTopics, writeTopics, readGroup} {
		allowApplication(t, source, acls)
	}
	app := &migratedApplication{t: t, consumed: map[int]int{}}
	app.stopProducer, app.stopConsumer = app.startProducer(from), app.startConsumer(from)
	app.awaitConsumed(1000)
	awaitGroupOffsets(t, source)

	checkMigration(t, from, wantFinding, `differs,ACL,ALLOW User:bob WRITE on LITERAL TOPIC orders .*`)
	mirrorMaker := startMirrorMaker(t, from, to, "")
	app.switchClients(from, to)
	mirrorMaker.kill()
	deleteTopics(t, target, "mm2-configs.old.internal", "mm2-offsets.old.internal", "mm2-status.old.internal",
		"mm2-offset-syncs.old.internal", "old.checkpoints.internal", "heartbeats")

	// The way back. Apache Kafka has only one broker here.
	deleteTopics(t, source, migratedTopic, migratedTable)
	startMirrorMaker(t, to, from, strings.ReplaceAll(guideProperties(t, "migration-back.md"), "= 3", "= 1"))
	app.switchClients(to, from)

	app.stopProducer()
	app.awaitConsumed(0)
	app.stopConsumer()
	app.awaitLastRecords(from, migratedTable)
	deliveries := 0
	for _, count := range app.consumed {
		deliveries += count
	}
	t.Logf("%d records were consumed, with %d repetitions", app.produced, deliveries-app.produced)
}

// switchClients moves the running consumer and producer to another site, to which MirrorMaker must be copying.
func (a *migratedApplication) switchClients(from, to site) {
	t := a.t
	source, target := kadm.NewClient(loginWithPlain(t, from.admin)), kadm.NewClient(loginWithPlain(t, to.admin))
	readTopics, writeTopics, readGroup := applicationACLs()
	awaitACLs(t, target, readTopics)
	allowApplication(t, target, readGroup)
	awaitGroupOffsets(t, target)

	// The consumer moves first, while the producer keeps writing to the old cluster.
	a.stopConsumer()
	<-time.After(15 * time.Second) // the guide's wait for the last offsets
	a.stopConsumer = a.startConsumer(to)
	a.awaitConsumed(500)

	a.stopProducer()
	_, err := source.DeleteACLs(t.Context(), writeTopics)
	check(t, err)
	a.awaitLastRecords(to, migratedTopic)
	a.awaitLastRecords(to, migratedTable)
	allowApplication(t, target, writeTopics)
	a.stopProducer = a.startProducer(to)
	a.awaitConsumed(500)

	a.mu.Lock()
	count := a.consumed[0]
	a.mu.Unlock()
	if count != 1 {
		t.Errorf("the first record was consumed %d times, so the group did not resume at its offsets", count)
	}
	configs, err := target.DescribeTopicConfigs(t.Context(), migratedTable)
	check(t, err)
	isCompacted := func(c kadm.Config) bool { return c.Key == "cleanup.policy" && c.MaybeValue() == "compact" }
	if !slices.ContainsFunc(configs[0].Configs, isCompacted) {
		t.Errorf("the copy of %s is not compacted", migratedTable)
	}
}
