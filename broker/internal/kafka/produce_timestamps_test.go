package kafka_test

import (
	"strings"
	"testing"
	"time"

	"felix/netio/memnet"
)

func TestTopicRejectsTimestampsBeyondItsLimit(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		a := topicAdmin{rawConn: startBroker(t).dialRaw()}
		const limit = "message.timestamp.after.max.ms=60000"
		a.want("create", a.create("limited", 1, limit).ErrorCode, nil)
		a.want("create", a.create("stamped", 1, limit, "message.timestamp.type=LogAppendTime").ErrorCode, nil)
		a.want("create", a.create("unlimited", 1).ErrorCode, nil)
		for _, attributes := range []int16{0, zstdAttribute} {
			produce := func(wantErrors, topic string, ahead time.Duration) {
				t.Helper()
				timestamps := []int64{1, time.Now().Add(ahead).UnixMilli(), -1}
				batch := batchSpec{attributes: attributes, timestamps: timestamps}.encode("a",
					strings.Repeat("b", 9000), "")
				a.wantCodes(wantErrors, produceRequestFor(topic, batch))
			}
			produce("", "limited", time.Minute)
			produce("INVALID_TIMESTAMP", "limited", time.Minute+time.Second)
			produce("", "stamped", time.Hour)
			produce("", "unlimited", 1000*time.Hour)
		}
		if end := a.offsetAt("limited", -1).Offset; end != 6 {
			t.Errorf("the topic has %d records, want 6", end)
		}
	})
}
