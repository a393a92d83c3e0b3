package kafka

import (
	"bytes"
	"fmt"
	"maps"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/client/interop/kafka/drivers"
)

// suiteTimeout limits one run of a test suite.
const suiteTimeout = 15 * time.Minute

// readExclusions returns the names in a file of the directory excluded. Each line is a
// comment or has the form "NAME: reason".
func readExclusions(t *testing.T, file string) []string {
	t.Helper()
	var names []string
	for line := range strings.Lines(readFile(t, filepath.Join("excluded", file))) {
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		name, _, hasReason := strings.Cut(line, ": ")
		if !hasReason {
			t.Fatalf("excluded/%s gives no reason for %q", file, name)
		}
		names = append(names, name)
	}
	return names
}

// selectTests returns the tests of a suite that must pass: shortSelection with -short, and otherwise
// all tests that the file does not exclude.
func selectTests(t *testing.T, all []string, file string, shortSelection []string) []string {
	t.Helper()
	excluded := readExclusions(t, file)
	for _, name := range excluded {
		if !slices.Contains(all, name) {
			t.Errorf("excluded/%s lists %s, which is not a test of the suite", file, name)
		}
	}
	if testing.Short() {
		return shortSelection
	}
	t.Logf("the suite has %d tests, of which %d are excluded", len(all), len(excluded))
	return slices.DeleteFunc(slices.Clone(all), func(name string) bool { return slices.Contains(excluded, name) })
}

// runSuite runs a suite and requires every selected test to pass. The groups "name" and "outcome"
// of resultLine extract the results from the suite's standard output.
func runSuite(t *testing.T, cmd *exec.Cmd, selected []string, resultLine *regexp.Regexp) {
	t.Helper()
	var stdout bytes.Buffer
	cmd.Stdout = &stdout
	if err := start(t, "the suite", cmd).wait(t, suiteTimeout); err != nil {
		t.Errorf("the suite failed: %v", err)
	}
	outcomes := map[string]string{}
	for _, name := range selected {
		outcomes[name] = "no result"
	}
	for _, match := range resultLine.FindAllStringSubmatch(stdout.String(), -1) {
		outcomes[match[resultLine.SubexpIndex("name")]] = match[resultLine.SubexpIndex("outcome")]
	}
	for _, name := range slices.Sorted(maps.Keys(outcomes)) {
		if !strings.HasPrefix(outcomes[name], "PASS") {
			t.Errorf("%s: %s", name, outcomes[name])
		}
	}
	if t.Failed() {
		t.Fatalf("output of the suite:\n%s", &stdout)
	}
	t.Logf("%d tests passed", len(selected))
}

var (
	goResultLine     = regexp.MustCompile(`(?m)^ *--- (?P<outcome>[A-Z]+): (?P<name>\S+) \(`)
	pytestResultLine = regexp.MustCompile(`(?m)^(?P<outcome>PASSED|FAILED|ERROR) (?P<name>test_\S+::\S+)`)
)

// shortKgoTests cover producing, fetching, both group protocols and SCRAM in a few seconds.
var shortKgoTests = []string{
	"TestClient_ProduceLargeMessages", "TestAddRemovePartitions", "TestGroupSimple",
	"TestSCRAMAuth", "TestSCRAMAuthBadCredentials",
}

// isolatedKgoTest contacts no broker. It counts the load errors of a client whose own connection attempts must have
// failed within 100 ms, so it cannot share a process with the busy tests.
const isolatedKgoTest = "TestReadersWaitForFirstPartitions"

func TestKgoSuite(t *testing.T) {
	t.Parallel()
	all := strings.Fields(output(t, waitTimeout, exec.Command(kgoTests(t), "-test.list", "^Test")))
	selected := selectTests(t, all, "kgo.txt", shortKgoTests)
	if i := slices.Index(selected, isolatedKgoTest); i >= 0 {
		selected = slices.Delete(selected, i, i+1)
		t.Run("isolated", func(t *testing.T) {
			cmd := exec.Command(kgoTests(t), "-test.v", "-test.run", "^"+isolatedKgoTest+"$")
			runSuite(t, cmd, []string{isolatedKgoTest}, goResultLine)
		})
	}
	sourceDir := strings.TrimSpace(output(t, waitTimeout, exec.Command("go", "list", "-f", "{{.Dir}}", kgoPackage)))
	run := func(t *testing.T, endpoint drivers.Endpoint, replicas int) {
		cmd := exec.Command(kgoTests(t), "-test.v", "-test.timeout", (suiteTimeout - time.Minute).String(),
			"-test.parallel", "8", "-test.run", "^("+strings.Join(selected, "|")+")$")
		cmd.Dir = sourceDir
		secured := startBroker(t, "--kafka-tls=false")
		const tenant = "/v1/tenants/default"
		check(t, secured.admin(http.MethodPost, tenant+"/users",
			map[string]string{"name": "alice", "password": alicePassword}, nil))
		check(t, secured.admin(http.MethodPost, tenant+"/rbac/groupings",
			map[string]string{"user": "user:alice", "role": "role:viewer"}, nil))
		cmd.Env = environ("KGO_SEEDS="+endpoint.Brokers, fmt.Sprint("KGO_TEST_RF=", replicas), "KGO_TEST_RECORDS=50000",
			"KGO_TEST_SCRAM_SEEDS="+secured.Kafka, "KGO_TEST_SCRAM=alice:"+alicePassword)
		runSuite(t, cmd, selected, goResultLine)
	}
	t.Run("broker", func(t *testing.T) { run(t, startDevelopmentBroker(t), 1) })
	t.Run("cluster", func(t *testing.T) {
		skipIfShort(t)
		run(t, startDevelopmentCluster(t), clusterSize)
	})
}

// shortKafkaPythonTests cover the codecs, committed offsets and administration in a few seconds.
// They have no timeout below 30 s, so a busy machine does not fail them.
var shortKafkaPythonTests = []string{
	"test_admin_integration.py::test_create_delete_topics",
	"test_admin_integration.py::test_delete_groups_with_errors",
	"test_consumer_integration.py::test_kafka_consumer__offset_commit_resume",
	"test_producer_integration.py::test_end_to_end[gzip]",
	"test_producer_integration.py::test_end_to_end[snappy]",
	"test_producer_integration.py::test_end_to_end[lz4]",
	"test_producer_integration.py::test_end_to_end[zstd]",
	"test_producer_integration.py::test_idempotent_producer_high_throughput",
}

func TestKafkaPythonSuite(t *testing.T) {
	t.Parallel()
	archives, err := filepath.Glob(filepath.Join(pythonDir(t), "kafka_python-*.tar.gz"))
	if len(archives) != 1 {
		t.Fatalf("found the source distributions %q, want one: %v", archives, err)
	}
	// Only the tests are unpacked. They import the installed package.
	root := t.TempDir()
	testDir := strings.TrimSuffix(filepath.Base(archives[0]), ".tar.gz") + "/test"
	check(t, runStep(root, "tar", "-xzf", archives[0], "--strip-components=1", testDir))
	writeFile(t, root, "test/__init__.py", "")
	writeFile(t, root, "test/service.py", readFile(t, "drivers/python/service.py"))

	// The suite's own brokers also accept short sessions, and create topics with four partitions.
	endpoint := endpointOf(startBroker(t, "--kafka-tls=false", "--kafka-groups=min_session_ms=1000", "--dev-shards", "4"))
	pytest := func(args ...string) *exec.Cmd {
		cmd := exec.Command(python(t), "-m", "pytest", "-p", "no:cacheprovider", "--timeout=120", "--tb=short")
		cmd.Args = append(cmd.Args, args...)
		cmd.Dir = filepath.Join(root, "test/integration")
		// KAFKA_VERSION is the version that kafka-python infers from felix's APIs.
		// KAFKA_ROOT stands for an installation of Apache Kafka and only has to exist.
		cmd.Env = environ("KAFKA_URI=kafka://"+endpoint.Brokers, "KAFKA_VERSION=4.0", "KAFKA_ROOT="+root)
		return cmd
	}
	collected := output(t, waitTimeout, pytest("--collect-only", "--quiet"))
	all := regexp.MustCompile(`(?m)^test_\S+::\S+$`).FindAllString(collected, -1)
	selected := selectTests(t, all, "kafka-python.txt", shortKafkaPythonTests)
	runSuite(t, pytest(append([]string{"-rpfE"}, selected...)...), selected, pytestResultLine)
}

// ClientCompatibilityTest is told which features the broker has. It tests these features, and
// requires the other features to fail with UnsupportedVersionException. It must finish within 10 s,
// so it does not run in parallel with other tests.
func TestJavaClientCompatibility(t *testing.T) {
	skipIfShort(t)
	excluded := readExclusions(t, "client-compatibility.txt")
	run := func(t *testing.T, endpoint drivers.Endpoint, nodes int) {
		d := newDriver(t, javaDriver, endpoint)
		d.createTopic(t, "compatibility", 1)
		args := []string{
			"--bootstrap-server", endpoint.Brokers, "--topic", "compatibility",
			"--num-cluster-nodes", fmt.Sprint(nodes), "--expect-record-too-large-exception", "false",
		}
		for _, feature := range []string{
			"offsets-for-times", "cluster-id", "create-topics",
			"describe-acls", "describe-configs", "idempotent-producer",
		} {
			args = append(args, "--"+feature+"-supported", fmt.Sprint(!slices.Contains(excluded, feature)))
		}
		command := drivers.Command{Op: drivers.Tool, MainClass: toolsPackage + "ClientCompatibilityTest", Args: args}
		expectLines(t, d.do(t, command).Output, `SUCCESS\.`)
	}
	t.Run("broker", func(t *testing.T) { run(t, startDevelopmentBroker(t), 1) })
	t.Run("cluster", func(t *testing.T) { run(t, startDevelopmentCluster(t), clusterSize) })
}
