package service

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

const (
	// groupCopyTimeout limits how long one page of consumer groups may take to reach added shards. It
	// exceeds the duration of an election.
	groupCopyTimeout = 20 * time.Second
	// groupCopyPageSize is the number of consumer groups that are copied together.
	groupCopyPageSize = 64
	// maxConcurrentConfirmations limits the requests that confirmGroup has in flight.
	maxConcurrentConfirmations = 16
)

// GrowStream authorizes and raises the shard count of a stream. It blocks like Service.ExtendGroups.
func (s *Session) GrowStream(required *rbac.Requirement, tenant, namespace, name string, shards uint32) error {
	if err := s.authorizeStreamChange(required, tenant, namespace, name); err != nil {
		return err
	}
	ctx := s.catalogContext()
	stream, err := s.service.catalog.Streams.Patch(ctx, tenant, namespace, name, catalog.Patch{Shards: &shards})
	if err != nil {
		return err
	}
	return s.service.ExtendGroups(ctx, stream, "")
}

// AwaitShards is called when a client assumes that a stream has the given number of shards. If the
// stream has fewer, another broker may have added shards, so AwaitShards blocks until this broker's
// catalog is current. The stream may still have fewer shards afterwards. The error wraps
// catalog.ErrNoQuorum.
func (s *Session) AwaitShards(stream *shard.Stream, count uint32) error {
	if count <= stream.ShardCount() || count > model.MaxShards || stream.Config.Kind == model.KindCache {
		return nil
	}
	return s.AwaitCatalog()
}

// ExtendGroup calls Service.ExtendGroups for a consumer group that the session is about to consume.
func (s *Session) ExtendGroup(stream *shard.Stream, group string) error {
	return s.service.ExtendGroups(s.catalogContext(), stream, group)
}

// ExtendGroups creates the existing consumer groups of a stream in the shards that were added to it.
// There, a group starts at the first record and has the settings of its first shard. If group is not
// empty, only that group is extended. Positions and settings that exist are kept, so the call may be
// repeated. It blocks until its changes are committed. For a single group, that includes the changes of concurrent calls.
func (s *Service) ExtendGroups(ctx context.Context, stream *shard.Stream, group string) error {
	if !stream.Config.Durable || stream.ShardCount() == stream.InitialShardCount() {
		return nil
	}
	selection := queue.Selection{Name: group, Limit: groupCopyPageSize}
	for {
		next, err := s.extendGroupPage(ctx, stream, selection)
		if err != nil {
			return errorf(KindNoLeader, "stream %s has %d shards, but its consumer groups have not reached all "+
				"of them; repeat the request: %v", stream.Config.Name, stream.ShardCount(), err)
		}
		if next == "" {
			return nil
		}
		selection.After = next
	}
}

// extendGroupPage implements ExtendGroups for one page of groups. next is as for queue.List.
func (s *Service) extendGroupPage(
	ctx context.Context, stream *shard.Stream, selection queue.Selection,
) (next string, err error) {
	ctx, cancel := context.WithTimeout(ctx, groupCopyTimeout)
	defer cancel()
	views, next, err := queue.List(ctx, stream, selection)
	if err != nil {
		return "", err
	}
	var shards, unconfirmed []*shard.Shard
	var requests []*queue.Admin
	var source *queue.View // the first shard in which the current group exists
	for i := range views {
		v := &views[i]
		if v.Exists && (source == nil || source.Name != v.Name) {
			source = v
		}
		if v.Shard < stream.InitialShardCount() || source == nil || source.Name != v.Name {
			continue
		}
		r := &queue.Admin{Group: v.Name}
		switch {
		case !source.Config.IsDefault() && v.Config.IsDefault():
			// This request also creates a missing group, at the first record.
			r.Op, r.Config = queue.Configure, source.Config
		case !v.Exists:
			r.Op, r.OnlyIfNewGroup, r.Start = queue.Seek, true, record.Start{Kind: record.StartEarliest}
		default:
			if selection.Name != "" {
				unconfirmed = append(unconfirmed, stream.Shards()[v.Shard])
			}
			continue
		}
		shards = append(shards, stream.Shards()[v.Shard])
		requests = append(requests, r)
	}
	if err := s.DoGroups(ctx, shards, requests); err != nil {
		return "", err
	}
	for i, r := range requests {
		if err := GroupError(shards[i], r.Group, &r.Status); err != nil {
			return "", err
		}
	}
	return next, confirmGroup(ctx, unconfirmed, selection.Name)
}

// confirmGroup blocks until the creation of a group in the shards is committed, and fails if a failover has undone it.
// queue.List also shows uncommitted groups, and a consumer would mistake the loss of such a group for its deletion.
func confirmGroup(ctx context.Context, shards []*shard.Shard, group string) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(maxConcurrentConfirmations)
	for _, s := range shards {
		calls.Go(func() error {
			r := &queue.Admin{Group: group, Op: queue.Describe}
			if err := r.CallLeaderOffCore(ctx, s); err != nil {
				return err
			}
			if r.Outcome == model.Succeeded && !r.Info.Exists {
				return fmt.Errorf("shard %d no longer has group %s", s.Index(), group)
			}
			return GroupError(s, group, &r.Status)
		})
	}
	return calls.Wait()
}
