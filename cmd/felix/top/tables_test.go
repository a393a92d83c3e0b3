package top

import (
	"strings"
	"testing"

	"felix/broker/health"
)

func TestKafkaGroupHasNoQueueCounts(t *testing.T) {
	m := &model{status: &health.Status{Subscribers: []health.Subscriber{{
		StreamName:  health.StreamName{Tenant: "default", Namespace: "default", Stream: "orders"},
		DisplayName: health.KafkaGroupName("billing"), IsGroup: true, Members: 2, LagRecords: 7, Ordering: "partition",
	}}}}
	row := m.groupRows()[0]
	cells := strings.Join(row.cells, "|")
	if row.name != "kafka:billing" || !strings.Contains(cells, "|7|-|-|-|-|partition|") {
		t.Errorf("the row of %s is %s", row.name, cells)
	}
}
