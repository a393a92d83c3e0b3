package service

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"strings"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file defines the requests for named subscriptions, whose positions the shards store. A protocol
// authorizes a request, calls CheckNamedSubscription, and submits the request like any other group
// request, with Dispatcher.SubmitGroup. GroupError converts its outcome.

// CheckNamedSubscription returns an error with KindInvalid unless the stream can have a named
// subscription with the given name.
func CheckNamedSubscription(stream *shard.Stream, name string) error {
	if err := record.CheckName("subscription", name); err != nil {
		return errorf(KindInvalid, "%v", err)
	}
	return checkStoresPositions(stream)
}

// checkStoresPositions returns an error with KindInvalid if the stream is in memory.
func checkStoresPositions(stream *shard.Stream) error {
	if stream.Config.Durable {
		return nil
	}
	return errorf(KindInvalid, "named subscriptions require a durable stream, but stream %s is in memory; "+
		"create a durable stream, or subscribe without a name", stream.Config.Name)
}

// OpenPosition returns a request that makes subscriber, which must be at least queue.MinSubscriberID,
// the only subscriber that may commit the position. If the shard has no position, it is created at start
// and Applied is set. The response's Position may precede the oldest retained record.
func OpenPosition(name string, subscriber uint32, start record.Start) queue.Admin {
	return queue.Admin{
		Group: record.SubscriptionPrefix + name,
		Op:    queue.SubscriptionOpen, SubscriberID: subscriber, Start: start,
	}
}

// CommitPosition returns a request that advances the position to next, the offset of the first
// unfinished record. It never moves the position back, so it may be repeated. It fails with
// KindStaleDelivery if the position was opened by another subscriber or reset, and with KindGroupDeleted
// if the shard has no position and create is false.
func CommitPosition(name string, subscriber uint32, next record.Offset, create bool) queue.Admin {
	return queue.Admin{
		Group: record.SubscriptionPrefix + name, MustExist: !create,
		Op: queue.SubscriptionCommit, SubscriberID: subscriber,
		Start: record.Start{Kind: record.StartOffset, Offset: next},
	}
}

// IdentifySubscriber adds the session's principal to a request for a named subscription of the stream. Only the
// subscription's owner, and principals with group.manage on the stream, may open or commit it.
func (s *Session) IdentifySubscriber(r *queue.Admin, stream *shard.Stream) {
	if s.Principal != "" {
		owner := []byte(s.Principal)
		// A later identity of the same name is another owner.
		if incarnation := s.Access().Incarnations[s.identity.Load().AuthenticatedBy]; incarnation != 0 {
			owner = binary.BigEndian.AppendUint64(append(owner, 0), incarnation)
		}
		hash := sha256.Sum256(owner)
		r.PrincipalID = max(binary.BigEndian.Uint64(hash[:]), 1)
	}
	r.IgnoreOwner = s.Allows(rbac.Requirement{Actions: rbac.GroupManage}, PermissionObject(stream))
}

// ResetPosition returns a request that creates the position or moves it in either direction, and that
// fences its subscriber.
func ResetPosition(name string, start record.Start) queue.Admin {
	return queue.Admin{Group: record.SubscriptionPrefix + name, Op: queue.Seek, Start: start}
}

// DeletePosition returns a request that deletes the position. Applied reports whether it existed.
func DeletePosition(name string) queue.Admin {
	return queue.Admin{Group: record.SubscriptionPrefix + name, Op: queue.Delete}
}

// A NamedSubscription describes the stored positions of one name.
type NamedSubscription struct {
	Name        string
	Lag         uint64       // retained records at or after the positions
	LostRecords uint64       // records that were deleted before they were committed
	Shards      []queue.View // in shard order
}

// ListNamedSubscriptions returns a page of a stream's named subscriptions, sorted by name. The names in
// selection and next have no record.SubscriptionPrefix. It blocks and pages like queue.List.
func ListNamedSubscriptions(
	ctx context.Context, stream *shard.Stream, selection queue.Selection,
) (page []NamedSubscription, next string, err error) {
	if err := checkStoresPositions(stream); err != nil {
		return nil, "", err
	}
	selection.Kind = queue.OnlySubscriptions
	selection.After = record.SubscriptionPrefix + selection.After
	if selection.Name != "" {
		selection.Name = record.SubscriptionPrefix + selection.Name
	}
	views, next, err := queue.List(ctx, stream, selection)
	if err != nil {
		return nil, "", err
	}
	for _, v := range views {
		name := strings.TrimPrefix(v.Name, record.SubscriptionPrefix)
		if len(page) == 0 || page[len(page)-1].Name != name {
			page = append(page, NamedSubscription{Name: name})
		}
		last := &page[len(page)-1]
		last.Lag += v.Lag()
		last.LostRecords += v.LostRecords
		last.Shards = append(last.Shards, v)
	}
	return page, strings.TrimPrefix(next, record.SubscriptionPrefix), nil
}

// subscriptionError returns the *Error for an outcome that has a special meaning in a request for a named
// subscription. It returns nil for all other outcomes and requests.
func subscriptionError(s *shard.Shard, group string, r *queue.Status) error {
	name, isSubscription := strings.CutPrefix(group, record.SubscriptionPrefix)
	if !isSubscription {
		return nil
	}
	fail := func(kind ErrorKind, cause string) error {
		return errorf(kind, "subscription %s, %s: %s", name, shardName(s), cause)
	}
	switch r.Outcome {
	case model.StaleClaim:
		return fail(KindStaleDelivery, "the subscription was reset, or a newer subscriber has taken it over; "+
			"subscribe again to continue at the stored position")
	case model.Forbidden:
		return fail(KindForbidden, "the subscription belongs to another principal; choose another name, "+
			"or ask an administrator to delete the subscription or to grant group.manage on the stream")
	case model.GroupNotFound:
		return fail(KindGroupDeleted, "the subscription was deleted; subscribe again to create it")
	case model.OffsetOutOfRange:
		return fail(KindInvalid, fmt.Sprintf("offset %d is outside of the log, which has offsets from %d to below %d",
			r.RejectedOffset, r.OldestOffset, r.Tail))
	}
	return nil
}
