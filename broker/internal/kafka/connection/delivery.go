package connection

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/core/pace"
	"felix/netio"
)

// This file has the limits that Fetch and ShareFetch share.

const (
	// MaxFetchWait limits the max_wait_ms of a Fetch request.
	MaxFetchWait = 30 * time.Second
	// MaxReadPartitions limits the topics and partitions that one request for records or offsets names, together.
	// A larger request closes the connection.
	MaxReadPartitions = 1 << 14
	// FetchRetryPause delays a request that cannot wait for records, so that its client does not retry in a busy
	// loop.
	FetchRetryPause = 100 * time.Millisecond
	// OverQuotaPause delays a response whose records exceed the delivery quota, because they have been read without a
	// charge, and the client may repeat its request at once.
	OverQuotaPause = time.Second
)

// CheckReadPartitions returns an error if a request names too many topics and partitions.
func CheckReadPartitions(key kmsg.Key, count int) error {
	if count <= MaxReadPartitions {
		return nil
	}
	message := fmt.Sprintf("a %s request names %d topics and partitions; the limit is %d, so use more clients",
		key.Name(), count, MaxReadPartitions)
	return &ProtocolError{netio.LogOversizedFrame, message}
}

// DeliveryThrottleMillis converts a delay of the delivery quota to throttle_time_ms, rounding up.
func DeliveryThrottleMillis(delay time.Duration) int32 {
	return int32(min((delay + time.Millisecond - 1).Milliseconds(), math.MaxInt32))
}

// AwaitDeliveryQuota waits for up to limit while the tenant's delivery quota is exhausted. It returns the
// remaining delay, which is 0 if the client may read.
func (c *Client) AwaitDeliveryQuota(ctx context.Context, limit time.Duration) (time.Duration, error) {
	for {
		delay := c.Session.ChargeDelivery(0)
		if delay == 0 || limit <= 0 {
			return delay, nil
		}
		pause := max(min(delay, limit), time.Millisecond)
		if !pace.Sleep(ctx, pause) {
			return 0, ctx.Err()
		}
		limit -= pause
	}
}
