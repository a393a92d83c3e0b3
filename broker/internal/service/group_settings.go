package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

const (
	// groupRequestTimeout limits how long a session waits for the shards of a group. It exceeds the
	// duration of an election.
	groupRequestTimeout = 8 * time.Second
	// maxParallelGroupCalls is the number of shards that CallGroupLeaders calls at a time.
	maxParallelGroupCalls = 16
)

// A GroupChange is the argument of ConfigureGroup.
type GroupChange struct {
	Group string
	// Update turns the group's current settings into the new settings. It must not modify the elements of
	// RetryDelays.
	Update func(*queuestate.Config)
	// Starts gives the position of a new group by shard. In other shards, it starts at the oldest record.
	Starts map[uint32]record.Start
}

// A PartialError reports that a change has failed after it may have been applied to some shards.
type PartialError struct {
	Progress string // describes the shards that were changed
	Cause    error
}

// Error returns the progress, followed by the cause.
func (e *PartialError) Error() string { return e.Progress + "; then: " + e.Cause.Error() }

// ConfigureGroup calls Service.ConfigureGroup for a request that the caller has authorized.
func (s *Session) ConfigureGroup(stream *shard.Stream, change GroupChange) error {
	ctx, cancel := context.WithTimeout(s.conn.Context(), groupRequestTimeout)
	defer cancel()
	_, err := s.service.ConfigureGroup(ctx, stream, change)
	return err
}

// ListDeadLetters returns the dead letters of a group in offset order, for a request that the caller has
// authorized. It blocks until the shard responds. The error is an *Error.
func (s *Session) ListDeadLetters(sh *shard.Shard, group string) ([]queuestate.DeadLetter, error) {
	ctx, cancel := context.WithTimeout(s.conn.Context(), groupRequestTimeout)
	defer cancel()
	responses, err := s.service.queryGroup(ctx, []*shard.Shard{sh}, group, queue.ListDeadLetters)
	if err != nil {
		return nil, err
	}
	return responses[0].DeadLetters, nil
}

// queryGroup sends a read-only operation to each of the shards. The error is an *Error.
func (s *Service) queryGroup(ctx context.Context, shards []*shard.Shard, group string, op queue.AdminOp) (
	[]*queue.Admin, error,
) {
	requests := make([]*queue.Admin, len(shards))
	for i := range requests {
		requests[i] = &queue.Admin{Header: queue.Header{Group: group}, Op: op}
	}
	if err := s.DoGroups(ctx, shards, requests); err != nil {
		return nil, errorf(KindNoLeader, "group %s: a shard did not respond; try again: %v", group, err)
	}
	for i, r := range requests {
		if err := GroupError(shards[i], r.Group, &r.Status); err != nil {
			return nil, err
		}
	}
	return requests, nil
}

// ConfigureGroup gives a consumer group of a durable stream the same settings in all shards, and creates
// it in the shards that lack it. It reports whether it created the group in any shard, and blocks until
// the changes are committed.
//
// It checks all shards before it changes the first. After an *Error, no shard has changed. After a
// *PartialError, repeating the call changes the remaining shards.
func (s *Service) ConfigureGroup(ctx context.Context, stream *shard.Stream, change GroupChange) (
	created bool, err error,
) {
	shards := stream.Shards()
	current, err := s.queryGroup(ctx, shards, change.Group, queue.Describe)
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
	change.Update(&config)
	if err := checkGroupConfig(&config, queue.LimitsOf(shards[0])); err != nil {
		return false, errorf(KindInvalid, "group %s: %v", change.Group, err)
	}
	if err := checkRetryDelays(shards[0], &previous, &config); err != nil {
		return false, errorf(KindInvalid, "group %s: %v", change.Group, err)
	}
	var outdated []*shard.Shard
	for i, sh := range shards {
		info := &current[i].Info
		if err := checkGroupChange(sh, info, &config, &change); err != nil {
			return false, err
		}
		if !info.Exists || !reflect.DeepEqual(info.Config, config) {
			outdated = append(outdated, sh)
		}
	}
	return applyGroupConfig(ctx, outdated, len(shards), config, &change)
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

// checkGroupChange returns the error with which a shard in the state info would reject the change.
func checkGroupChange(sh *shard.Shard, info *queue.Info, config *queuestate.Config, change *GroupChange) error {
	var status queue.Status
	start := change.Starts[sh.Index()]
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
	return GroupError(sh, change.Group, &status)
}

// CallGroupLeaders executes requests[i] on the leader of shards[i], several at a time, and blocks until all have
// completed. It returns an error or nil for each request. A rejection is an *Error. After any other error, the leader
// has not responded and the effect is unknown.
func CallGroupLeaders(ctx context.Context, shards []*shard.Shard, requests []*queue.Admin) []error {
	errs := make([]error, len(shards))
	parallel.ForEach(len(shards), maxParallelGroupCalls, func(i int) {
		errs[i] = requests[i].CallLeaderOffCore(ctx, shards[i])
		if errs[i] == nil {
			errs[i] = GroupError(shards[i], requests[i].Group, &requests[i].Status)
		}
	})
	return errs
}

// applyGroupConfig sends config to the outdated shards of a stream that has shardCount shards.
func applyGroupConfig(
	ctx context.Context, outdated []*shard.Shard, shardCount int, config queuestate.Config, change *GroupChange,
) (created bool, err error) {
	requests := make([]*queue.Admin, len(outdated))
	for i, sh := range outdated {
		start := cmp.Or(change.Starts[sh.Index()], record.Start{Kind: record.StartEarliest})
		requests[i] = &queue.Admin{
			Header: queue.Header{Group: change.Group}, Op: queue.SetUp, Config: config, Start: start,
		}
	}
	errs := CallGroupLeaders(ctx, outdated, requests)
	applied, unknown := 0, 0
	for i, r := range requests {
		switch {
		case errs[i] == nil:
			applied++
			created = created || r.Applied
		case !errors.As(errs[i], new(*Error)) || r.Outcome == model.OutcomeUnknown || r.Outcome == model.LeaderLost:
			unknown++
		}
	}
	err = cmp.Or(errs...)
	if err == nil || applied+unknown == 0 {
		return created, err
	}
	progress := fmt.Sprintf("%d of %d shards have the new settings", shardCount-len(outdated)+applied, shardCount)
	if unknown > 0 {
		progress += fmt.Sprintf(", and possibly %d more", unknown)
	}
	return created, &PartialError{Progress: progress, Cause: err}
}
