package service

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// Configure gives the group the same settings in all shards, and creates it in the shards that lack it: at the position
// in starts, or else at the oldest record. It reports whether it has created the group in any shard. It checks all
// shards before it changes the first.
//
// update turns the current settings into the new settings. It must not modify the elements of RetryDelays.
func (g GroupAdmin) Configure(ctx context.Context, starts Starts, update func(*queuestate.Config)) (bool, error) {
	shards := g.stream.Shards()
	current, err := g.query(ctx, shards, queue.Describe)
	if err != nil {
		return false, err
	}
	var config queuestate.Config
	for _, r := range current {
		if config.IsDefault() {
			config = r.Info.Config
		}
	}
	previous := config
	update(&config)
	if err := checkGroupConfig(&config, queue.LimitsOf(shards[0])); err != nil {
		return false, errorf(KindInvalid, "group %s: %v", g.name, err)
	}
	if err := checkRetryDelays(shards[0], &previous, &config); err != nil {
		return false, errorf(KindInvalid, "group %s: %v", g.name, err)
	}
	var outdated []*shard.Shard
	for i, sh := range shards {
		info := &current[i].Info
		if err := g.checkChange(sh, info, &config, starts[sh.Index()]); err != nil {
			return false, err
		}
		if !info.Exists || !reflect.DeepEqual(info.Config, config) {
			outdated = append(outdated, sh)
		}
	}
	change := progress{effect: "shards have the new settings", total: len(shards)}
	change.upToDate = len(shards) - len(outdated)
	return change.add(g.call(ctx, outdated, setUpRequest(config), starts))
}

func setUpRequest(config queuestate.Config) queue.Admin {
	return queue.Admin{Op: queue.SetUp, Config: config, Start: record.Start{Kind: record.StartEarliest}}
}

// Create creates the group in the shards that lack it, and changes no other shard. If the first shard has the group,
// the arguments do not apply: the other shards get its settings, and start at their oldest records. The first shard is
// therefore created last, so that concurrent and interrupted calls give all shards the same kind of position.
//
// The error is that of the first shard that has failed, and never a *PartialError.
func (g GroupAdmin) Create(ctx context.Context, config queuestate.Config, position GroupPosition) error {
	shards := g.stream.Shards()
	infos, _, err := g.Describe(ctx)
	if err != nil {
		return err
	}
	if infos[0].Exists {
		config, position = infos[0].Config, GroupPosition{Start: record.Start{Kind: record.StartEarliest}}
	}
	for _, step := range [][]*shard.Shard{shards[1:], shards[:1]} {
		missing := slices.DeleteFunc(slices.Clone(step), func(sh *shard.Shard) bool { return infos[sh.Index()].Exists })
		starts, err := position.Resolve(ctx, missing)
		if err != nil {
			return err
		}
		for _, c := range g.call(ctx, missing, setUpRequest(config), starts) {
			if c.err != nil {
				return c.err
			}
		}
	}
	return nil
}

// checkGroupConfig returns an error if config is invalid or exceeds the broker's limits.
func checkGroupConfig(config *queuestate.Config, limits queue.Limits) error {
	switch {
	case int64(config.MaxInFlight) > int64(limits.MaxInFlight):
		return fmt.Errorf("the maximum in flight is %d; use at most %d, or raise group_max_in_flight",
			config.MaxInFlight, limits.MaxInFlight)
	case config.Lease > limits.MaxVisibility:
		return fmt.Errorf("the lease time is %v; use at most %v", config.Lease, limits.MaxVisibility)
	}
	return config.Check()
}

// checkRetryDelays returns an error if no record would outlast the configured delays, so that it would become a dead
// letter early. It accepts an unchanged schedule, so that a shortened retention does not keep workers from starting.
func checkRetryDelays(sh *shard.Shard, previous, config *queuestate.Config) error {
	maxAge, delays := sh.Retention().MaxAge, config.RetryDelays
	isUnchanged := slices.Equal(previous.RetryDelays, delays) && previous.MaxAttempts == config.MaxAttempts
	if maxAge == 0 || len(delays) == 0 || isUnchanged {
		return nil
	}
	remaining := maxAge
	for retry := range cmp.Or(int(config.MaxAttempts), queue.LimitsOf(sh).MaxAttempts) - 1 {
		remaining -= delays[min(retry, len(delays)-1)]
		if remaining <= 0 {
			return fmt.Errorf("with the retry delays %v, attempt %d would come too late, because stream %s deletes "+
				"records after %v; shorten the delays, lower the maximum attempts or raise the stream's retention",
				delays, retry+2, sh.Stream().Config.Name, maxAge)
		}
	}
	return nil
}

// checkChange returns the error with which a shard in the state info would reject the change.
func (g GroupAdmin) checkChange(
	sh *shard.Shard, info *queue.Info, config *queuestate.Config, start record.Start,
) error {
	var status queue.Status
	startsKeyOrder := config.Ordering == queuestate.OrderingKey && info.Config.Ordering != queuestate.OrderingKey
	switch {
	case info.Exists && info.HasUnsettled() && startsKeyOrder:
		status.Outcome = model.GroupBusy
	case !info.Exists && start.Kind == record.StartOffset &&
		(start.Offset < info.Position || start.Offset > info.Tail):
		status.Outcome, status.RejectedOffset = model.OffsetOutOfRange, start.Offset
		status.OldestOffset, status.Tail = info.Position, info.Tail
	default:
		return nil
	}
	return GroupError(sh, g.name, &status)
}
