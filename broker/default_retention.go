package broker

import (
	"context"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/base/model"
)

// A reload or a start cannot ask the operator, so a lower default retention takes effect only if it deletes no
// records. Otherwise the broker keeps the default that the catalog has accepted, and reports a problem until an
// operator confirms the deletion with `felix storage resume-retention`.

const (
	// defaultRetentionInterval is how often the records that hold back a default are counted again. After a failure,
	// the next attempt follows after defaultRetentionRetryDelay.
	defaultRetentionInterval, defaultRetentionRetryDelay = 30 * time.Second, 2 * time.Second
	// defaultRetentionTimeout limits one attempt.
	defaultRetentionTimeout = time.Minute
	// defaultRetentionReloadWait is how long a reload waits for the result, so that it also works on a stalled broker.
	defaultRetentionReloadWait = 5 * time.Second
)

// A defaultRetention brings the catalog's accepted default retention in line with the broker's configuration.
type defaultRetention struct {
	broker *Broker
	// reloads wakes run, which closes the received channel after its next attempt.
	reloads chan chan struct{}
	// losses describes what the configured default would delete, as of the last attempt.
	losses atomic.Pointer[string]
	// raisedTo is the last default to which the accepted default was raised. Each value is raised only once, so that
	// brokers with different settings do not keep overwriting each other.
	raisedTo *model.Retention
}

func (d *defaultRetention) isHeld() bool {
	c := d.broker.catalog
	return c.StreamDefaults().Retention != c.ConfiguredRetention() && !c.IsRetentionPaused()
}

// notice explains why the configured default is not in effect. It returns "" if there is nothing to explain yet.
func (d *defaultRetention) notice() string {
	if losses := d.losses.Load(); losses != nil && d.isHeld() {
		return health.DescribeHeldRetention(*losses)
	}
	return ""
}

// acceptAtFirstStart spares the first streams of a new standalone broker a race with run.
func (d *defaultRetention) acceptAtFirstStart(ctx context.Context) error {
	if c := d.broker.catalog; c.Layout() != nil || c.Counts().Streams > 0 {
		return nil
	}
	return d.reconcile(ctx)
}

// run reconciles the defaults until ctx ends.
func (d *defaultRetention) run(ctx context.Context) {
	for done := make(chan struct{}); ; {
		delay := defaultRetentionInterval
		if err := d.reconcile(ctx); err != nil {
			d.losses.Store(new("Its effect cannot be counted: " + err.Error() + "."))
			delay = defaultRetentionRetryDelay
		}
		close(done)
		select {
		case <-ctx.Done():
			return
		case done = <-d.reloads:
		case <-time.After(delay):
			done = make(chan struct{})
		}
	}
}

func (d *defaultRetention) reconcile(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, defaultRetentionTimeout)
	defer cancel()
	c := d.broker.catalog
	configured := c.ConfiguredRetention()
	if d.raisedTo == nil || *d.raisedTo != configured {
		if err := c.UpdateAcceptedRetention(ctx, configured.Longest); err != nil {
			return err
		}
		d.raisedTo = &configured
	}
	if !d.isHeld() {
		d.losses.Store(nil)
		return nil
	}
	tally := impact.NewTally(d.broker.monitor.KafkaGroups)
	if err := tally.AddPendingRetention(ctx, c, configured); err != nil {
		return err
	}
	if summary := tally.Impact().Summary; summary != "" {
		d.losses.Store(&summary)
		return nil
	}
	d.losses.Store(nil)
	return c.UpdateAcceptedRetention(ctx, func(model.Retention) model.Retention { return configured })
}

// afterReload applies a changed default if it can, and returns the notice.
func (d *defaultRetention) afterReload() string {
	d.losses.Store(new("Its effect is still being counted."))
	done, timeout := make(chan struct{}), time.After(defaultRetentionReloadWait)
	select {
	case d.reloads <- done:
		select {
		case <-done:
		case <-timeout:
		}
	case <-timeout:
	}
	return d.notice()
}
