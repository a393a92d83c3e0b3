package kafka

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client/interop/kafka/drivers"
)

// pythonTools returns a function that installs the packages of a requirements file once, and returns the directory
// of their programs.
func pythonTools(requirements string) func(*testing.T) string {
	return installOnce(func() (string, error) {
		dir, err := cached(requirements, createVirtualEnv)
		return filepath.Join(dir, "venv/bin"), err
	}, pythonProgram)
}

var (
	operatorUIs  = pythonTools("drivers/operator-ui/requirements.txt")
	operatorCLI  = pythonTools("drivers/operator-cli/requirements.txt")
	kafkaConsole = installOnce(func() (string, error) {
		dir, err := cached("drivers/operator-node/package.json", installNodePackages)
		return filepath.Join(dir, "node_modules/.bin/kafka-console"), err
	}, "node", "npm")
)

// Each tool gets only the addresses and the credentials. It inspects the topic "orders", which has 3 partitions with 7
// records each, and the group "billing", which has committed offset 2 in each partition.
func TestThirdPartyOperatorTools(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := startSecuredCluster(t)
	c := newTableClient(t, endpoint)
	_, err := c.admin.CreateTopic(t.Context(), 3, -1, map[string]*string{"retention.ms": new("3600500")}, "orders")
	check(t, err)
	var offsets kadm.Offsets
	for partition := range int32(3) {
		for i := range 7 {
			r := &kgo.Record{Topic: "orders", Partition: partition, Value: fmt.Appendf(nil, "order-%d-%d", partition, i)}
			check(t, c.client.ProduceSync(t.Context(), r).FirstErr())
		}
		offsets.AddOffset("orders", partition, 2, -1)
	}
	check(t, c.admin.CommitAllOffsets(t.Context(), "billing", offsets))

	t.Run("kafka-util", func(t *testing.T) { testKafkaUtil(t, endpoint) })
	t.Run("kafka-console", func(t *testing.T) { testKafkaConsole(t, endpoint) })
	t.Run("kaskade", func(t *testing.T) { testKaskade(t, endpoint) })
	t.Run("kafka-viewer", func(t *testing.T) { testKafkaViewer(t, endpoint) })
}

// toolCommand returns a command that keeps its files in home.
func toolCommand(home, program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Env = environ("HOME="+home, "XDG_CONFIG_HOME="+home, "XDG_STATE_HOME="+home, "TERM=xterm", "COLUMNS=200")
	return cmd
}

// withoutBorders replaces the box-drawing characters of a table with spaces.
func withoutBorders(text string) string {
	return strings.Map(func(r rune) rune {
		if '\u2500' <= r && r <= '\u259f' {
			return ' '
		}
		return r
	}, text)
}

const kafkaUtilConfig = `default: {organization: shop, cluster: felix}
organizations:
  shop:
    name: shop
    clusters:
      felix:
        bootstrap_servers: %q
        auth: {mechanism: sasl_plain, security_protocol: SASL_SSL, username: %q, password: %q, ssl_ca_location: %q}
`

func testKafkaUtil(t *testing.T, e drivers.Endpoint) {
	home := t.TempDir()
	dir := filepath.Join(home, ".kafka-cli")
	check(t, os.Mkdir(dir, 0o700))
	writeFile(t, dir, "config.yaml", fmt.Sprintf(kafkaUtilConfig, e.Brokers, e.User, e.Password, e.CAFile))
	run := func(args string, patterns ...string) {
		t.Helper()
		cmd := toolCommand(home, filepath.Join(operatorCLI(t), "kafka"), strings.Fields(args)...)
		expectLines(t, withoutBorders(output(t, waitTimeout, cmd)), patterns...)
	}
	run("cluster brokers", `1 127\.0\.0\.1 \d+.*`, `2 127\.0\.0\.1 \d+.*`, `3 127\.0\.0\.1 \d+.*`)
	run("topic describe orders --output json", `"value": "3600500",`)
	run("group describe billing", "orders 0 0 2 7 5", "orders 2 0 2 7 5", "Total Lag: 15")
}

func testKafkaConsole(t *testing.T, e drivers.Endpoint) {
	run := func(args string, patterns ...string) {
		t.Helper()
		connect := []string{
			"--brokers", e.Brokers, "--ssl", "--mechanism", "plain", "--username", e.User, "--password", e.Password,
		}
		cmd := toolCommand(t.TempDir(), kafkaConsole(t), append(connect, strings.Fields(args)...)...)
		cmd.Env = append(cmd.Env, "NODE_EXTRA_CA_CERTS="+e.CAFile)
		printed := strings.Join(strings.Fields(output(t, waitTimeout, cmd)), "")
		expectLines(t, printed, patterns...)
	}
	run("list", `.*orders.*`)
	run("config --resource topic --resourceName orders", `.*retention\.ms\W+\w+\W+3600500.*`)
	run("topic:offsets orders", `.*partition\W+2\W+offset\W+7\W.*`)
	run("topic:offsets orders --group billing", `.*partition\W+2\W+offset\W+2\W.*`)
}

func testKaskade(t *testing.T, e drivers.Endpoint) {
	bin := operatorUIs(t)
	args := []string{"drivers/operator-ui/terminal.py", filepath.Join(bin, "kaskade"), "admin", "-b", e.Brokers}
	for _, setting := range []string{
		"security.protocol=SASL_SSL", "sasl.mechanism=PLAIN",
		"sasl.username=" + e.User, "sasl.password=" + e.Password, "ssl.ca.location=" + e.CAFile,
	} {
		args = append(args, "--kafka", setting)
	}
	dir := t.TempDir()
	screen, err := os.Create(filepath.Join(dir, "screen"))
	check(t, err)
	defer screen.Close()
	cmd := toolCommand(dir, filepath.Join(bin, "python"), args...)
	cmd.Stdout = screen
	defer start(t, "kaskade", cmd).kill() // kaskade ends when its terminal closes
	// The columns are partitions, replicas, replicas in sync, groups, members, records and lag.
	eventually(t, func() error {
		return missingLine(withoutBorders(readFile(t, screen.Name())), `orders 3 3 3 1 0 \D?21 \D?15`)
	})
}

func testKafkaViewer(t *testing.T, e drivers.Endpoint) {
	dir := t.TempDir()
	config := writeFile(t, dir, "viewer.properties", "kafka.bootstrap.servers="+e.Brokers+"\n"+javaProperties(e, "kafka."))
	cmd := toolCommand(dir, filepath.Join(operatorUIs(t), "python"), "drivers/operator-ui/viewer.py", "--config", config)
	expectLines(t, output(t, 3*waitTimeout, cmd), "Status: Connected", "Total Records: 21", "Partitions: 3", "order-2-6")
}
