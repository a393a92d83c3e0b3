package kafka

import (
	"flag"
	"fmt"
	"maps"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// The differential test runs the same scenarios against Apache Kafka and felixd, and compares the responses.
//
//	differential_expected_test.go   the intended differences, with their reasons
//	differential_session_test.go    connections, and the normalization of responses
//	differential_*_test.go          the scenarios for topics, records, compaction, groups and transactions

var runningKafka = flag.String("kafka", "",
	"plaintext and SASL addresses of a running Kafka with kafkaSettings, separated by a comma")

// A scenario is a sequence of requests. It runs once for each version from 0 to lastVersion. Each request uses the
// version of its API that is closest to this number.
type scenario struct {
	name        string
	lastVersion int16
	run         func(*session)
}

var scenarios = []scenario{
	{"cluster", 6, clusterScenario},
	{"sasl", 2, saslScenario},
	{"security", 3, securityScenario},
	{"metadata", 12, metadataScenario},
	{"pages", 0, pagesScenario},
	{"topics", 7, topicsScenario},
	{"configs", 4, configsScenario},
	{"operator", 4, operatorScenario},
	{"quotas", 1, quotasScenario},
	{"produce", 12, produceScenario},
	{"idempotence", 12, idempotenceScenario},
	{"fetch", 16, fetchScenario},
	{"epochs", 4, epochsScenario},
	{"list-offsets", 10, listOffsetsScenario},
	{"delete-records", 2, deleteRecordsScenario},
	{"compaction", 0, compactionScenario},
	{"classic", 9, classicScenario},
	{"static", 9, staticScenario},
	{"rebalance", 9, rebalanceScenario},
	{"offsets", 9, offsetsScenario},
	{"consumer", 1, consumerScenario},
	{"share", 2, shareScenario},
	{"transactions", kip890Version, transactionsScenario},
	{"random", 12, randomScenario},
}

// kafkaSettings configures one node with both KRaft roles. Kafka's defaults apply, except for delays that would
// make its responses depend on timing.
const kafkaSettings = `process.roles=broker,controller
node.id=1
listeners=PLAINTEXT://%[1]s,SASL_PLAINTEXT://%[2]s,CONTROLLER://%[3]s
controller.quorum.voters=1@%[3]s
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
log.dirs=%[4]s
sasl.enabled.mechanisms=PLAIN
listener.name.sasl_plaintext.plain.sasl.jaas.config=\
  org.apache.kafka.common.security.plain.PlainLoginModule required user_kafka="secret";
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
group.initial.rebalance.delay.ms=0
group.consumer.assignment.interval.ms=0
group.consumer.assignor.offload.enable=false
group.coordinator.append.linger.ms=0
controller.quorum.append.linger.ms=0
broker.session.timeout.ms=120000
log.cleaner.dedupe.buffer.size=2097152
`

// A target is one of the two brokers.
type target struct {
	addr, saslAddr string
	saslUser       string
	// appliesChangesLate is set for Kafka, whose controller responds before the broker has applied a change.
	appliesChangesLate bool
	// hasStaleWatermarks is set for Kafka, whose fetch can return a record with the high watermark from before its append.
	hasStaleWatermarks bool
}

// unusedAddrs returns count different loopback addresses on which nothing listens.
func unusedAddrs(t *testing.T, count int) (addrs []string) {
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(t, err)
		defer listener.Close()
		addrs = append(addrs, listener.Addr().String())
	}
	return addrs
}

func startApacheKafka(t *testing.T) target {
	addrs := strings.Split(*runningKafka, ",")
	if *runningKafka == "" {
		addrs = unusedAddrs(t, 3)
		dir := t.TempDir()
		settings := writeFile(t, dir, "settings", fmt.Sprintf(kafkaSettings, addrs[0], addrs[1], addrs[2], dir+"/data"))
		const clusterID = "ZmVsaXgtZGlmZmVyZW5jZQ"
		output(t, waitTimeout, java(t, "kafka.tools.StorageTool", "format", "-t", clusterID, "-c", settings))
		start(t, "Apache Kafka", java(t, "kafka.Kafka", settings))
	}
	for _, addr := range addrs[:2] {
		eventually(t, func() error {
			conn, err := net.Dial("tcp", addr)
			if err != nil {
				return err
			}
			return conn.Close()
		})
	}
	return target{addr: addrs[0], saslAddr: addrs[1], saslUser: "kafka", appliesChangesLate: true, hasStaleWatermarks: true}
}

// An apiVersion is one version of one API.
type apiVersion struct {
	key     kmsg.Key
	version int16
}

func TestResponsesMatchApacheKafka(t *testing.T) {
	skipIfShort(t)
	addr := startBroker(t, "--kafka-tls=false", "--kafka-groups", "initial_delay_ms=0").Kafka
	targets := []target{startApacheKafka(t), {addr: addr, saslAddr: addr, saslUser: "default/default"}}
	offered := offeredVersions(t, addr)
	startTime := time.Now()
	runID := strconv.FormatInt(startTime.Unix(), 36) // a Kafka that keeps running has the topics of earlier runs

	c := comparison{covered: map[apiVersion]bool{}, occurred: map[*expectedDifference]bool{}}
	completed := 0
	for _, sc := range scenarios {
		t.Run(sc.name, func(t *testing.T) {
			c.unexpected = map[string][]int16{}
			defer c.report(t)
			for version := range sc.lastVersion + 1 {
				var sessions [2]*session
				var running sync.WaitGroup
				for i, target := range targets {
					sessions[i] = &session{
						t: t, target: target, offered: offered, version: version, startMillis: startTime.UnixMilli(),
						prefix: fmt.Sprintf("%s-%s-%d-", runID, sc.name, version),
					}
					running.Go(func() { sessions[i].run(sc.run) })
				}
				running.Wait()
				c.compareTranscripts(t, sc.name, sessions[0].transcript, sessions[1].transcript)
			}
			completed++
		})
	}
	t.Logf("compared %d pairs of responses in %d versions of %d APIs", c.count, len(c.covered), len(offered))
	if completed == len(scenarios) {
		c.checkCompleteness(t, offered)
	}
}

// offeredVersions returns the APIs that a broker offers.
func offeredVersions(t *testing.T, addr string) map[kmsg.Key]kmsg.ApiVersionsResponseApiKey {
	conn, err := net.Dial("tcp", addr)
	check(t, err)
	defer conn.Close()
	request := kmsg.NewPtrApiVersionsRequest()
	check(t, writeRequest(conn, request))
	response, err := readResponse(conn, request)
	check(t, err)
	offered := map[kmsg.Key]kmsg.ApiVersionsResponseApiKey{}
	for _, api := range response.(*kmsg.ApiVersionsResponse).ApiKeys {
		offered[kmsg.Key(api.ApiKey)] = api
	}
	return offered
}

// A comparison collects the results of all scenarios.
type comparison struct {
	count      int
	covered    map[apiVersion]bool
	occurred   map[*expectedDifference]bool
	unexpected map[string][]int16 // the versions in which each difference of the current scenario occurred
}

func (c *comparison) compareTranscripts(t *testing.T, scenarioName string, kafka, felix []exchange) {
	for i := range min(len(kafka), len(felix)) {
		step := scenarioName + "/" + kafka[i].step
		if kafka[i].step != felix[i].step {
			t.Fatalf("%s: felix is at step %q instead", step, felix[i].step)
		}
		c.count++
		c.covered[kafka[i].apiVersion] = true
		compareValues(kafka[i].key.Name(), kafka[i].response, felix[i].response, func(field, inKafka, inFelix string) {
			if expected := findExpected(step, field, inKafka, inFelix); expected != nil {
				c.occurred[expected] = true
				return
			}
			text := fmt.Sprintf("%s: %s is %.150s in Kafka and %.150s in felix", step, field, inKafka, inFelix)
			c.unexpected[text] = append(c.unexpected[text], kafka[i].version)
		})
	}
	if len(kafka) != len(felix) {
		t.Fatalf("Kafka completed %d steps and felix %d", len(kafka), len(felix))
	}
}

func (c *comparison) report(t *testing.T) {
	for _, text := range slices.Sorted(maps.Keys(c.unexpected)) {
		t.Errorf("%s, versions %v", text, slices.Compact(c.unexpected[text]))
	}
}

func (c *comparison) checkCompleteness(t *testing.T, offered map[kmsg.Key]kmsg.ApiVersionsResponseApiKey) {
	for key, api := range offered {
		for version := api.MinVersion; version <= api.MaxVersion; version++ {
			if !c.covered[apiVersion{key, version}] {
				t.Errorf("felix offers version %d of %s, but no scenario uses it", version, key.Name())
			}
		}
	}
	for i := range expectedDifferences {
		if expected := &expectedDifferences[i]; !c.occurred[expected] {
			t.Errorf("this difference no longer occurs; remove it here and from docs/guides/kafka: %+v", *expected)
		}
	}
}

// compareValues calls report for each field in which two results of session.normalize differ.
func compareValues(path string, kafka, felix any, report func(field, inKafka, inFelix string)) {
	kafkaFields, isKafkaObject := kafka.(object)
	felixFields, isFelixObject := felix.(object)
	if !isKafkaObject || !isFelixObject {
		if kafka == nil {
			kafka = "absent"
		} else if felix == nil {
			felix = "absent"
		}
		if inKafka, inFelix := fmt.Sprint(kafka), fmt.Sprint(felix); inKafka != inFelix {
			report(path, inKafka, inFelix)
		}
		return
	}
	union := maps.Clone(kafkaFields)
	maps.Copy(union, felixFields)
	for name := range union {
		compareValues(path+name, kafkaFields[name], felixFields[name], report)
	}
}

// An expectedDifference is a difference that felix has on purpose. All fields but the reason are patterns, in
// which "*" matches any text and "|" separates alternatives.
type expectedDifference struct {
	step, field  string
	kafka, felix string
	reason       string
}

// compiledPatterns caches the patterns of expectedDifferences.
var compiledPatterns = map[string]*regexp.Regexp{}

func matchesPattern(pattern, text string) bool {
	if compiledPatterns[pattern] == nil {
		expression := strings.NewReplacer(`\*`, ".*", `\|`, "|").Replace(regexp.QuoteMeta(pattern))
		compiledPatterns[pattern] = regexp.MustCompile("(?s)^(" + expression + ")$")
	}
	return compiledPatterns[pattern].MatchString(text)
}

// findExpected returns the first row of expectedDifferences that matches a difference, or nil.
func findExpected(step, field, inKafka, inFelix string) *expectedDifference {
	scenarioName, stepName, _ := strings.Cut(step, "/")
	for i := range expectedDifferences {
		e := &expectedDifferences[i]
		scenarioPattern, stepPattern, _ := strings.Cut(e.step, "/")
		if matchesPattern(scenarioPattern, scenarioName) && matchesPattern(stepPattern, stepName) &&
			matchesPattern(e.field, field) && matchesPattern(e.kafka, inKafka) && matchesPattern(e.felix, inFelix) {
			return e
		}
	}
	return nil
}
