package kafka_test

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

func TestGroupWithoutTopicsRequiresPermissionForItsName(t *testing.T) {
	t.Parallel()
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("orders", 1)
	narrow := b.dialRawWithKey(b.createKey("narrow",
		"group.consume group:default/default/orders/billing", "group.manage group:default/default/orders/billing"))
	reader := b.dialRawWithKey(b.createKey("reader", "stream.subscribe stream:default/default/orders"))
	denied := kerr.GroupAuthorizationFailed

	intruder := newRawMember(narrow, "payroll")
	wantGroupError(t, "classic join without topics", intruder.join("consumer"), denied)
	request := consumerJoin("payroll", "m")
	request.SubscribedTopicRegex = new("nothing")
	response := narrow.do(request).(*kmsg.ConsumerGroupHeartbeatResponse)
	wantGroupError(t, "join without matches", response.ErrorCode, denied)
	owner := newRawMember(reader, "payroll")
	owner.wantListed("")

	wantGroupError(t, "join with the permission for a topic", owner.join("consumer"), nil)
	wantGroupError(t, "join with the permission for the group", newRawMember(narrow, "billing").join("consumer"), nil)
	wantGroupError(t, "describe", intruder.describe().ErrorCode, denied)
	intruder.wantListed("billing:Stable")
	wantGroupError(t, "leave", owner.leave(), nil)
	wantGroupError(t, "delete", intruder.deleteGroup(), denied)
}

func TestRecreatedTenantHasNoGroups(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRecreatedTenantHasNoGroups)
}

func testRecreatedTenantHasNoGroups(t *testing.T) {
	ctx := testContext(t)
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) { c.Kafka.Namespace = "shop/default" })
	createTenant := func() {
		must(t, b.CreateStream(ctx, felixbroker.StreamConfig{Tenant: "shop", Name: "orders", Durable: true}))
	}
	createTenant()
	for _, restarts := range []bool{false, true} {
		for _, group := range []string{"described", "listed"} {
			m := newRawMember(b.dialRaw(), group)
			wantGroupError(t, "join", m.join("connect"), nil)
			wantGroupError(t, "commit", m.commit("orders", 1, ""), nil)
		}
		must(t, unstable.Catalog(b).DeleteTenant(ctx, "shop"))
		createTenant()
		if restarts {
			b.restart()
		}
		successor := newRawMember(b.dialRaw(), "described")
		successor.reconnect(b)
		if d := successor.describe(); d.State != "Dead" {
			t.Fatalf("the new tenant sees %+v", d)
		}
		successor.wantListed("")
	}
}

func TestDeletionsOfGroupsAndOffsetsAreAudited(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 1)
	key := b.createKey("admin", "group.consume namespace:default/default", "group.manage namespace:default/default")
	m := newRawMember(b.dialRawWithKey(key), "my group")
	wantGroupError(t, "delete a missing group", m.deleteGroup(), kerr.GroupIDNotFound)
	wantGroupError(t, "commit", m.commit("orders", 1, ""), nil)
	wantGroupError(t, "delete the offset", m.deleteOffset("orders"), nil)
	wantGroupError(t, "commit", m.commit("orders", 1, ""), nil)
	wantGroupError(t, "delete", m.deleteGroup(), nil)

	must(t, unstable.Catalog(b).Audit.Flush(testContext(t)))
	var got []string
	for cursor := "0"; cursor != ""; {
		events, next, err := unstable.Catalog(b).Audit.Read(context.Background(), "", time.Time{},
			catalog.Page{After: cursor})
		must(t, err)
		for _, event := range events {
			if event.Principal == "key:admin" && event.Tenant == "default" {
				got = append(got, event.Action+" "+event.Object)
			}
		}
		cursor = next
	}
	const object = " default/default/kafka:my%20group"
	if want := []string{"delete_group_offsets" + object, "delete_group" + object}; !slices.Equal(got, want) {
		t.Errorf("the audit trail has %q, want %q", got, want)
	}
}

func TestRestoredOffsetsDoNotSkipNewRecords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRestoredOffsetsDoNotSkipNewRecords)
}

func testRestoredOffsetsDoNotSkipNewRecords(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.DisableBalancer = true })
	b.createTopic("orders", 1)
	// The groups are spread over both lanes.
	forEachGroup := func(c *rawConn, visit func(*rawMember)) {
		for i := range 8 {
			visit(newRawMember(c, fmt.Sprint("group", i)))
		}
	}
	consumeUpTo := func(offset int64) {
		forEachGroup(b.dialRaw(), func(m *rawMember) {
			wantGroupError(t, "commit", m.commit("orders", offset, ""), nil)
		})
	}
	b.storeValues("orders", 0, "a", "b")
	consumeUpTo(2)
	wantGroupError(t, "commit", newRawMember(b.dialRaw(), "slow").commit("orders", 1, ""), nil)
	// A backup that is not a consistent cut can have the offsets of records that it lacks.
	consumeUpTo(4)
	backup := new(bytes.Buffer)
	must(t, b.Backup(testContext(t), backup))
	backupDir, dataDir := t.TempDir(), filepath.Join(t.TempDir(), "data")
	_, err := felixbroker.SaveBackup(backupDir, backup)
	must(t, err)
	_, err = felixbroker.Restore(t.Context(), backupDir, dataDir)
	must(t, err)

	restored := startBroker(t, func(c *felixbroker.Config) { c.DataDir = dataDir })
	c := restored.dialRaw()
	for range 2 {
		forEachGroup(c, func(m *rawMember) {
			m.reconnect(restored)
			m.wantOffsets("orders/0=4")
		})
		newRawMember(c, "slow").wantOffsets("orders/0=1")
		restored.storeValues("orders", 0, "new", "new", "new")
	}
	id, _ := c.topicIDAndEpoch()
	records := fetchedRecords(t, c.fetchByID(id, 4))
	if got := slices.DeleteFunc(records, func(r *kgo.Record) bool { return string(r.Value) != "new" }); len(got) != 6 {
		t.Errorf("%d new records follow the committed offset, want 6", len(got))
	}
	forEachGroup(c, func(m *rawMember) {
		wantGroupError(t, "commit", m.commit("orders", 5, ""), nil)
		m.wantOffsets("orders/0=5")
	})
}

func TestCompactPolicyAndRetentionBySettledGroups(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	a := topicAdmin{rawConn: b.dialRaw()}
	a.want("create", a.create("state", 1, "cleanup.policy=compact").ErrorCode, nil)
	stream, err := unstable.Catalog(b).Streams.Patch(testContext(t), "default", "default", "state", catalog.Patch{
		Update: func(settings *model.Settings) error {
			settings.Retention.SettledGroups = "workers"
			settings.Compaction.Policy = model.CleanupCompactDelete
			return nil
		},
	})
	must(t, err)
	a.wantSettings("state", "cleanup.policy=compact,delete", "retention.bytes=-1", "retention.ms=-1")
	a.want("trim", a.trim("state", 0, 0).ErrorCode, nil)

	a.want("alter", a.alter("state", kmsg.IncrementalAlterConfigOpSet, "cleanup.policy=compact"), nil)
	if groups := stream.Settings().Retention.SettledGroups; groups != "" {
		t.Errorf("a topic that must keep every record deletes the records that %q has settled", groups)
	}
}
