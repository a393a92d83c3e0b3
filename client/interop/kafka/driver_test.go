package kafka

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"testing"
	"time"

	"felix/client/interop/kafka/drivers"
)

// A driver runs commands in a driver process, against one endpoint. If a command gets no response,
// the next command starts a new process.
type driver struct {
	owner    *testing.T // the test at whose end the process is killed
	command  func(*testing.T) *exec.Cmd
	endpoint drivers.Endpoint

	process *process
	input   io.Writer
	output  *os.File
	results *json.Decoder
}

func newDriver(t *testing.T, command func(*testing.T) *exec.Cmd, endpoint drivers.Endpoint) *driver {
	d := &driver{owner: t, command: command, endpoint: endpoint}
	d.start(t)
	return d
}

func (d *driver) start(t *testing.T) {
	cmd := d.command(t)
	var err error
	d.input, err = cmd.StdinPipe()
	check(t, err)
	reader, writer, err := os.Pipe()
	check(t, err)
	defer writer.Close()
	d.owner.Cleanup(func() { reader.Close() })
	cmd.Stdout = writer
	d.output = reader
	d.results = json.NewDecoder(reader)
	d.process = start(d.owner, "the driver", cmd)
}

// try runs a command and returns its result, which may be an error. The command uses the driver's
// endpoint unless it has its own.
func (d *driver) try(t *testing.T, timeout time.Duration, c drivers.Command) drivers.Result {
	t.Helper()
	if d.process.hasExited() {
		d.start(t)
	}
	if c.Brokers == "" {
		c.Endpoint = d.endpoint
	}
	check(t, json.NewEncoder(d.input).Encode(c))
	check(t, d.output.SetReadDeadline(time.Now().Add(timeout)))
	var result drivers.Result
	if err := d.results.Decode(&result); err != nil {
		d.process.kill()
		t.Fatalf("%s: no result within %v: %v", summary(c), timeout, err)
	}
	return result
}

// do runs a command that must succeed.
func (d *driver) do(t *testing.T, c drivers.Command) drivers.Result {
	t.Helper()
	result := d.try(t, waitTimeout, c)
	if result.Error != "" {
		t.Fatalf("%s: %s", summary(c), result.Error)
	}
	return result
}

// summary identifies a command in a failure message.
func summary(c drivers.Command) string {
	if c.Op == drivers.Tool {
		return fmt.Sprint(c.MainClass, c.Args)
	}
	return fmt.Sprint(c.Op, " ", c.Topic)
}

// createTopic creates a topic that keeps its records for a day.
func (d *driver) createTopic(t *testing.T, topic string, partitions int32) {
	t.Helper()
	d.do(t, drivers.Command{Op: drivers.Create, Topic: topic, Partitions: partitions, RetentionMs: "86400000"})
}

func javaDriver(t *testing.T) *exec.Cmd   { return java(t, "Driver") }
func franzDriver(t *testing.T) *exec.Cmd  { return exec.Command(buildFranzDriver(t)) }
func saramaDriver(t *testing.T) *exec.Cmd { return exec.Command(buildSaramaDriver(t)) }

func confluentDriver(t *testing.T) *exec.Cmd {
	return exec.Command(python(t), "drivers/python/confluent_driver.py")
}

func kafkaPythonDriver(t *testing.T) *exec.Cmd {
	return exec.Command(python(t), "drivers/python/kafka_python_driver.py")
}

func kafkaJSDriver(t *testing.T) *exec.Cmd {
	cmd := exec.Command("node", "drivers/node/driver.js")
	cmd.Env = environ("NODE_PATH=" + nodeDir(t) + "/node_modules")
	return cmd
}
