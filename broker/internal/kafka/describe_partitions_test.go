package kafka_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// describePages follows the cursors of DescribeTopicPartitions and returns a summary of each response.
func (c *rawConn) describePages(limit int32, names ...string) (pages []string) {
	request := &kmsg.DescribeTopicPartitionsRequest{ResponsePartitionLimit: limit}
	for _, name := range names {
		request.Topics = append(request.Topics, kmsg.DescribeTopicPartitionsRequestTopic{Topic: name})
	}
	for {
		response := c.do(request).(*kmsg.DescribeTopicPartitionsResponse)
		var items []string
		for _, topic := range response.Topics {
			if topic.ErrorCode != 0 {
				items = append(items, *topic.Topic+":"+kerr.TypedErrorForCode(topic.ErrorCode).Message)
			}
			for _, p := range topic.Partitions {
				items = append(items, fmt.Sprint(*topic.Topic, p.Partition))
			}
		}
		pages = append(pages, strings.Join(items, " "))
		next := response.NextCursor
		if next == nil {
			return pages
		}
		request.Cursor = &kmsg.DescribeTopicPartitionsRequestCursor{Topic: next.Topic, Partition: next.Partition}
	}
}

func TestDescribeTopicPartitions(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("a", 3)
	b.createTopic("b", 1)
	b.createTopic("d", 2)
	c := b.dialRaw()
	for _, test := range []struct {
		limit       int32
		names, want []string
	}{
		{100, []string{"d", "c", "b", "d"}, []string{"b0 c:UNKNOWN_TOPIC_OR_PARTITION d0 d1"}},
		{2, nil, []string{"a0 a1", "a2 b0", "d0 d1"}},
		{-1, []string{"d"}, []string{"d0", "d1"}},
	} {
		if got := c.describePages(test.limit, test.names...); !slices.Equal(got, test.want) {
			t.Errorf("limit %d, topics %q: got the pages %q, want %q", test.limit, test.names, got, test.want)
		}
	}
	for partition, want := range map[int32]int16{-1: kerr.InvalidRequest.Code, 3: 0} {
		cursor := &kmsg.DescribeTopicPartitionsRequestCursor{Topic: "a", Partition: partition}
		response := c.do(&kmsg.DescribeTopicPartitionsRequest{Cursor: cursor}).(*kmsg.DescribeTopicPartitionsResponse)
		if code := response.Topics[0].ErrorCode; code != want {
			t.Errorf("a cursor at partition %d gets the code %d", partition, code)
		}
	}
}
