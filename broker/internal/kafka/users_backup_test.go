package kafka_test

import (
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
)

func TestUserIsRejectedIfTheBackupCannotKeepItsPassword(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.ObjectStore.URL = "file://" + t.TempDir() })
	request := kmsg.AlterUserSCRAMCredentialsRequest{}
	request.Upsertions = append(request.Upsertions, upsertion("alice", "secret", 1))
	result := b.createAdministrator().do(&request).(*kmsg.AlterUserSCRAMCredentialsResponse).Results[0]
	if result.ErrorCode == 0 || !strings.Contains(*result.ErrorMessage, "--backup-key-file off") {
		t.Errorf("got %+v", result)
	}
}
