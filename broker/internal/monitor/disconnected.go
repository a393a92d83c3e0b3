package monitor

import (
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/internal/flx"
	"felix/broker/internal/shard"
)

const (
	// disconnectedNotice is how long a lagging subscription is still reported after the broker has disconnected it.
	disconnectedNotice = 5 * time.Minute
	// maxDisconnectedSubscriptions limits these subscriptions. The problems of further subscriptions end at once.
	maxDisconnectedSubscriptions = 1000
)

// A laggingSubscription is the last sample of a subscription that may have a problem.
type laggingSubscription struct {
	health.Subscriber
	stream  *shard.Stream
	history *subscriberHistory
	conn    flx.SubscriberConn // nil after the disconnection, which frees its memory
}

// A disconnectionTracker keeps the last sample of each lagging subscription that the broker has disconnected. Its
// problem would otherwise end as if the subscriber had recovered.
type disconnectionTracker struct {
	lagging      []laggingSubscription // as of the previous sample
	disconnected []laggingSubscription
}

// A subscriptionName identifies a subscription across its connections.
type subscriptionName struct {
	stream *shard.Stream
	shard  uint32
	client string
}

// update takes the samples of the time now, and returns the disconnected subscriptions.
func (t *disconnectionTracker) update(now time.Duration, samples []subscriberSample) (disconnected []health.Subscriber) {
	for _, sub := range t.lagging {
		if sub.history.lastSeen != now && sub.conn.WasDropped() && len(t.disconnected) < maxDisconnectedSubscriptions {
			sub.conn = nil
			sub.State = health.SubscriptionDisconnected
			sub.ReadRecordsPerSec = 0
			sub.LosingRecords = sub.LosingRecords && sub.TimeToRetentionLoss > 0 // Only retention still causes losses.
			t.disconnected = append(t.disconnected, sub)
		}
	}
	t.lagging = nil
	isNew := map[subscriptionName]bool{}
	for i := range samples {
		s := &samples[i]
		if s.IsGroup {
			continue
		}
		if s.Lag > s.MaxLag/2 || s.TimeToRetentionLoss > 0 {
			t.lagging = append(t.lagging, laggingSubscription{s.Subscriber, s.shard.Stream(), s.subscriberHistory, s.conn})
		}
		if s.firstSeen == now && len(t.disconnected) > 0 {
			isNew[subscriptionName{s.shard.Stream(), s.Shard, s.DisplayName}] = true
		}
	}
	t.disconnected = slices.DeleteFunc(t.disconnected, func(sub laggingSubscription) bool {
		hasReturned := isNew[subscriptionName{sub.stream, sub.Shard, sub.DisplayName}]
		return hasReturned || sub.stream.Deleted() || now-sub.history.lastSeen > disconnectedNotice
	})
	for _, sub := range t.disconnected {
		if sub.TimeToRetentionLoss > 0 {
			sub.TimeToRetentionLoss = max(sub.TimeToRetentionLoss-health.SecondsOf(now-sub.history.lastSeen), 1)
		}
		disconnected = append(disconnected, sub.Subscriber)
	}
	return disconnected
}
