package kafka

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"felix/client/interop/kafka/drivers"
)

func TestKcat(t *testing.T) {
	skipIfShort(t)
	requirePrograms(t, "kcat")
	t.Parallel()
	forEachDeployment(t, testKcat)
	t.Run("SCRAM", func(t *testing.T) { testKcat(t, asUser(startSecuredCluster(t), "SCRAM-SHA-512")) })
}

func testKcat(t *testing.T, endpoint drivers.Endpoint) {
	connect := []string{"-b", endpoint.Brokers}
	if endpoint.Mechanism != "" {
		connect = append(connect, "-X", "security.protocol=SASL_SSL", "-X", "ssl.ca.location="+endpoint.CAFile,
			"-X", "sasl.mechanism="+endpoint.Mechanism,
			"-X", "sasl.username="+endpoint.User, "-X", "sasl.password="+endpoint.Password)
	}
	kcat := func(input string, args ...string) string {
		t.Helper()
		cmd := exec.Command("kcat", connect...)
		cmd.Args = append(cmd.Args, args...)
		cmd.Stdin = strings.NewReader(input)
		return output(t, waitTimeout, cmd)
	}
	// kcat cannot create a topic.
	const topic = "events"
	newDriver(t, franzDriver, endpoint).createTopic(t, topic, 2)

	// The second round must resume at the offset that the first round committed.
	value := strings.Repeat("compressible ", 20)
	offset := 0
	for _, codecs := range [][]string{allCodecs, {"none"}} {
		var want string
		for _, codec := range codecs {
			// With -Z, an empty value is sent as null, whose length is printed as -1.
			input := fmt.Sprintf("key:%s\ntombstone:\n", value)
			kcat(input, "-P", "-t", topic, "-p", "1", "-K", ":", "-Z", "-H", "codec="+codec, "-z", codec)
			want += fmt.Sprintf("1 %d key codec=%s %d %s\n", offset, codec, len(value), value)
			want += fmt.Sprintf("1 %d tombstone codec=%s -1 NULL\n", offset+1, codec)
			offset += 2
		}
		got := kcat("", "-G", "readers", "-X", "auto.offset.reset=earliest", "-c", fmt.Sprint(2*len(codecs)),
			"-Z", "-f", `%p %o %k %h %S %s\n`, topic)
		if got != want {
			t.Fatalf("the group received:\n%s\nwant:\n%s", got, want)
		}
	}

	expectLines(t, kcat("", "-C", "-t", topic, "-p", "1", "-o", "-1", "-e", "-f", `%o %k\n`), "11 tombstone")
	expectLines(t, kcat("", "-Q", "-t", topic+":1:-1"), `events \[1\] offset 12`)
	brokers := strings.Count(endpoint.Brokers, ",") + 1
	expectLines(t, kcat("", "-L"), fmt.Sprintf("%d brokers:", brokers), `topic "events" with 2 partitions:`,
		`partition 1, leader \d+, replicas: [\d,]+, isrs: [\d,]+`)
}
