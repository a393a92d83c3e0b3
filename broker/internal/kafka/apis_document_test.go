package kafka_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka"
	"felix/core/golden"
)

// Reasons and alternatives that several APIs share.
const (
	withinKafka = "Only Kafka's brokers and controllers send it. | Clients do not need it."
	noTokens    = "felix has no delegation tokens. | Use API keys, or tokens with OAUTHBEARER."
	noTelemetry = "felix collects no metrics from clients, which then send none. | Export them from the application."
	ownVoters   = "felix chooses the voters itself. | Add or remove brokers with `felix cluster`."
	noStreams   = "felix lacks the Streams group protocol (KIP-1071). | Keep `group.protocol=classic` in Kafka Streams."
)

// unsupportedAPIs holds the reason and the alternative, as two table cells, for each API that felix does not offer.
var unsupportedAPIs = map[kmsg.Key]string{

	kmsg.AlterReplicaLogDirs:       "A broker has one data directory. | Use `felix shard move` to change a shard's lane.",
	kmsg.ElectLeaders:              "All shards of a lane have the same leader. | felix restores preferred leaders itself.",
	kmsg.AlterPartitionAssignments: "All shards of a lane have the same replicas. | Use `felix shard move`.",
	kmsg.UpdateFeatures:            "Features follow the cluster version. | Use `felix cluster upgrade --finalize`.",
	kmsg.UnregisterBroker:          "A removal has to move the broker's replicas. | Use `felix cluster nodes rm`.",
	kmsg.UnregisterController:      "felix has no separate controllers. | Use `felix cluster nodes rm`.",

	kmsg.CreateDelegationToken:   noTokens,
	kmsg.RenewDelegationToken:    noTokens,
	kmsg.ExpireDelegationToken:   noTokens,
	kmsg.DescribeDelegationToken: noTokens,

	kmsg.GetTelemetrySubscriptions: noTelemetry,
	kmsg.PushTelemetry:             noTelemetry,

	kmsg.AddRaftVoter:    ownVoters,
	kmsg.RemoveRaftVoter: ownVoters,

	kmsg.StreamsGroupHeartbeat:                 noStreams,
	kmsg.StreamsGroupDescribe:                  noStreams,
	kmsg.StreamsGroupTopologyDescriptionUpdate: noStreams,

	kmsg.LeaderAndISR:               withinKafka,
	kmsg.StopReplica:                withinKafka,
	kmsg.UpdateMetadata:             withinKafka,
	kmsg.ControlledShutdown:         withinKafka,
	kmsg.Vote:                       withinKafka,
	kmsg.BeginQuorumEpoch:           withinKafka,
	kmsg.EndQuorumEpoch:             withinKafka,
	kmsg.AlterPartition:             withinKafka,
	kmsg.Envelope:                   withinKafka,
	kmsg.FetchSnapshot:              withinKafka,
	kmsg.BrokerRegistration:         withinKafka,
	kmsg.BrokerHeartbeat:            withinKafka,
	kmsg.AllocateProducerIDs:        withinKafka,
	kmsg.ControllerRegistration:     withinKafka,
	kmsg.AssignReplicasToDirs:       withinKafka,
	kmsg.UpdateRaftVoter:            withinKafka,
	kmsg.InitializeShareGroupState:  withinKafka,
	kmsg.ReadShareGroupState:        withinKafka,
	kmsg.WriteShareGroupState:       withinKafka,
	kmsg.DeleteShareGroupState:      withinKafka,
	kmsg.ReadShareGroupStateSummary: withinKafka,
}

// kafkaAPINames holds Apache Kafka's names where those of kmsg differ.
var kafkaAPINames = strings.NewReplacer(
	"SASL", "Sasl", "ISR", "Isr", "ACL", "Acl", "SCRAM", "Scram", "ID", "Id",
	"AlterPartitionAssignments", "AlterPartitionReassignments",
)

// TestAPIDocument checks that docs/kafka.md lists each API that kmsg knows, as offered or with a reason. A test in
// client/interop/kafka compares the same tables with Apache Kafka's own list.
func TestAPIDocument(t *testing.T) {
	offered := map[kmsg.Key]kmsg.ApiVersionsResponseApiKey{}
	for _, api := range kafka.OfferedAPIs() {
		offered[kmsg.Key(api.ApiKey)] = api
	}
	supported := "### Supported APIs\n\n| Key | API | Versions |\n|---|---|---|\n"
	unsupported := "### Unsupported APIs\n\n| Key | API | Reason | Alternative |\n|---|---|---|---|\n"
	for key := range kmsg.Key(kmsg.MaxKey + 1) {
		api, isOffered := offered[key]
		reason, name := unsupportedAPIs[key], kafkaAPINames.Replace(key.Name())
		switch {
		case isOffered && reason != "":
			t.Errorf("%s is offered; remove it from unsupportedAPIs", name)
		case isOffered && api.MinVersion == api.MaxVersion:
			supported += fmt.Sprintf("| %d | %s | %d |\n", key, name, api.MinVersion)
		case isOffered:
			supported += fmt.Sprintf("| %d | %s | %d to %d |\n", key, name, api.MinVersion, api.MaxVersion)
		case reason == "":
			t.Errorf("%s is not offered; add a reason and an alternative to unsupportedAPIs", name)
		default:
			unsupported += fmt.Sprintf("| %d | %s | %s |\n", key, name, reason)
		}
	}
	const file, begin, end = "../../../docs/kafka.md", "<!-- apis -->\n", "<!-- /apis -->\n"
	page, err := os.ReadFile(file)
	must(t, err)
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, hasMarkers := strings.Cut(rest, end)
	if !hasMarkers {
		t.Fatalf("%s lacks the markers %q and %q", file, begin, end)
	}
	golden.Check(t, file, before+begin+"\n"+supported+"\n"+unsupported+"\n"+end+after)
}
