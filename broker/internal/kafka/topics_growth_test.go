package kafka_test

import (
	"errors"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/client"
	"felix/netio/memnet"
)

func TestTopicIsNeverBothCompactedAndGrown(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startCluster(t)[0]
		a := topicAdmin{rawConn: b.dialRaw()}
		a.want("create a table", a.create("table", 1, "cleanup.policy=compact").ErrorCode, nil)
		a.want("create a log", a.create("log", 1).ErrorCode, nil)
		a.want("grow the log", a.grow("log", 2), nil)
		for _, a.validateOnly = range []bool{true, false} {
			a.want("grow the table", a.grow("table", 2), kerr.InvalidRequest)
			a.want("compact the log", a.alter("log", kmsg.IncrementalAlterConfigOpSet, "cleanup.policy=compact"),
				kerr.InvalidRequest)
		}
		if err := b.dialNative().GrowStream(t.Context(), "table", 2); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("GrowStream returned %v", err)
		}
	})
}
