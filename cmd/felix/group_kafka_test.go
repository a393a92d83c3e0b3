package main

import (
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker"
	"felix/core/golden"
)

// TestKafkaGroupScenario runs the group commands on a Kafka group and compares their output with a golden file.
func TestKafkaGroupScenario(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{Kafka: broker.KafkaConfig{Listen: "127.0.0.1:0", Plaintext: true}})
	f.mustRun("", "pub", "jobs", "one", "two", "three")
	f.mustRun("", "group", "create", "jobs", "mail", "--from", "latest")
	c, err := kgo.NewClient(kgo.SeedBrokers(f.broker.KafkaAddr().String()))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	request := kmsg.NewPtrOffsetCommitRequest()
	request.Group = "my group"
	// The group has no lag, so the output has no age.
	request.Topics = []kmsg.OffsetCommitRequestTopic{
		{Topic: "jobs", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: 3}}},
	}
	response, err := request.RequestWith(t.Context(), c)
	if err != nil || response.Topics[0].Partitions[0].ErrorCode != 0 {
		t.Fatalf("the commit returned %+v, %v", response, err)
	}

	const name = "kafka:my%20group"
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "group", "ls", "jobs")
	step("", "group", "show", "jobs", name)
	step("", "group", "show", "jobs", "kafka:none")
	step("", "group", "reset", "jobs", name, "--to", "1")
	step("", "group", "reset", "jobs", name, "--to", "4")
	step("", "group", "reset", "jobs", "kafka:none", "--to", "latest")
	step("", "group", "reset", "jobs", name, "--to", "latest")
	step("", "group", "reset", "jobs", name, "--to", "latest", "--yes")
	step("", "group", "rm", "jobs", name)
	step("", "group", "create", "jobs", name)
	step("", "group", "dead-letters", "ls", "jobs", name)
	step("", "group", "poll", "jobs", name)
	golden.Check(t, "testdata/groups_kafka.txt", f.maskAddresses(text.String()))
}
