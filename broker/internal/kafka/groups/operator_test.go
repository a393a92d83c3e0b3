package groups

import (
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/internal/shard/route/routetest"
)

func TestOperatorCallFormats(t *testing.T) {
	routetest.CheckCall(t, &inspectCall)
	routetest.CheckCall(t, &resetCall)
}

func TestTruncatedAssignmentYieldsOnlyItsCompletePartitions(t *testing.T) {
	assignment := (&kmsg.ConsumerMemberAssignment{Topics: []kmsg.ConsumerMemberAssignmentTopic{
		{Topic: "a", Partitions: []int32{3, 1}}, {Topic: "empty"}, {Topic: "b", Partitions: []int32{7}},
	}}).AppendTo(nil)
	const want = "a3 a1 b7 "
	for length := range len(assignment) + 1 {
		got := ""
		for topic, partition := range classic.AssignedPartitions(assignment[:length]) {
			got += fmt.Sprint(topic, partition, " ")
		}
		if !strings.HasPrefix(want, got) || length == len(assignment) && got != want {
			t.Errorf("%d bytes have the partitions %q", length, got)
		}
	}
}
