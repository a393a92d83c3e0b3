package kafka

import (
	"strings"
	"testing"

	"felix/client/interop/kafka/drivers"
)

func TestSecurityTools(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := asUser(startSecuredCluster(t), "SCRAM-SHA-512")
	d := newDriver(t, javaDriver, endpoint)
	runnerFor := func(e drivers.Endpoint) toolRunner {
		return toolRunner{t, d, writeFile(t, t.TempDir(), "client.properties", javaProperties(e, ""))}
	}
	admin := runnerFor(endpoint)
	admin.run(topicsTool, "--create --topic orders")

	const bob = "--entity-type users --entity-name bob "
	admin.run(configsTool, bob+"--alter --add-config SCRAM-SHA-256=[iterations=8192,password=bobs-secret]",
		`Completed updating config for user bob\.`)
	admin.run(aclsTool, "--add --allow-principal User:bob --producer --idempotent --topic orders --transactional-id app")
	admin.run(aclsTool, "--add --allow-principal User:bob --consumer --topic ord --group shop- "+
		"--resource-pattern-type prefixed")
	admin.run(aclsTool, "--list --topic orders --resource-pattern-type match",
		`Current ACLs for resource .*name=ord, patternType=PREFIXED.*`,
		`\(principal=User:bob, host=\*, operation=READ, permissionType=ALLOW\)`,
		`\(principal=User:bob, host=\*, operation=WRITE, permissionType=ALLOW\)`)

	endpoint.Mechanism, endpoint.User, endpoint.Password = "SCRAM-SHA-256", "shop/sales/bob", "bobs-secret"
	application := runnerFor(endpoint)
	application.pipe("hello\n", producerTool, "--topic orders")
	application.run(consumerTool, "--topic orders --group shop-1 --from-beginning --max-messages 1", "hello")

	admin.run(aclsTool, "--remove --force --topic orders")
	if listed := admin.pipe("", aclsTool, "--list"); strings.Contains(listed, "name=orders") ||
		!strings.Contains(listed, "name=shop-") {
		t.Errorf("the ACLs after the removal are:\n%s", listed)
	}
	admin.run(configsTool, bob+"--alter --delete-config SCRAM-SHA-256", `Completed updating config for user bob\.`)
}
