package adminapi

import (
	"context"
	"errors"
	"iter"
	"time"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/broker/rbac"
)

const (
	// maxAdminItems limits the topics, partitions or resources that one administrative request processes. It is
	// the limit of Kafka's controller for the records of one operation.
	maxAdminItems = 10_000
	// RequestTimeout is the time after which an administrative request starts no further item. It is below
	// the 30 s that clients wait for a response by default.
	RequestTimeout = 20 * time.Second
)

// A Request limits the work of one administrative request, whose items are processed one after another.
type Request struct {
	metadata.Resolver
	Ctx       context.Context
	deadline  time.Duration // in the time of the event loops
	itemCount int
}

func NewRequest(ctx context.Context, c *connection.Client) *Request {
	deadline := c.Socket.Now() + RequestTimeout
	return &Request{Resolver: metadata.Resolver{Client: c}, Ctx: ctx, deadline: deadline}
}

// The errors of the items that a request does not start. They are short, because there can be many such items.
var (
	errTooManyItems = codes.Errorf(codes.PolicyViolation, "over %d items in a request", maxAdminItems)
	errOutOfTime    = codes.Errorf(codes.RequestTimedOut, "not started in time; retry")
	ErrDuplicate    = codes.Errorf(codes.InvalidRequest, "named twice in the request")
)

// BeginItem returns an error if the request must not start another item.
func (a *Request) BeginItem() error {
	a.itemCount++
	switch {
	case a.itemCount > maxAdminItems:
		return errTooManyItems
	case a.Ctx.Err() != nil || a.Client.Socket.Now() > a.deadline:
		return errOutOfTime
	}
	return nil
}

// findTopic is like Client.LookupTopic, but sees every change that any broker acknowledged before the request.
func (a *Request) findTopic(required *rbac.Requirement, name string) (*shard.Stream, error) {
	_, err := a.Client.LookupTopic(required, name)
	if err != nil && codes.Of(err) != codes.UnknownTopicOrPartition {
		return nil, err
	}
	if !a.AwaitCatalog() {
		return nil, a.CatalogErr
	}
	return a.Client.LookupTopic(required, name)
}

// findTopicToChange finds a topic that is to be grown, trimmed or deleted. Kafka reports an invalid name in these
// requests as an unknown topic.
func (a *Request) findTopicToChange(required *rbac.Requirement, name string) (*shard.Stream, error) {
	stream, err := a.findTopic(required, name)
	if errors.Is(err, codes.ErrInvalidTopic) {
		return nil, codes.Errorf(codes.UnknownTopicOrPartition, "%v", err)
	}
	return stream, err
}

// awaitLeaders blocks until Metadata shows a leader for each partition of a stream, for at most the rest of the
// request's time. A missing leader is not an error, because the change has been made and clients wait for leaders.
func (a *Request) awaitLeaders(stream *shard.Stream) {
	ctx, cancel := a.ShardContext()
	defer cancel()
	for _, sh := range stream.Shards() {
		if _, err := route.AwaitLeader(ctx, sh.Target()); err != nil {
			return
		}
	}
}

// ShardContext returns a context for calls to shards, which ends with the request's time.
func (a *Request) ShardContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(a.Ctx, a.deadline-a.Client.Socket.Now())
}

// DistinctItems yields the first item with each key. If a key occurs again, its item comes with ErrDuplicate.
func DistinctItems[Item any, Key comparable](items []Item, keyOf func(Item) Key) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		counts := make(map[Key]int)
		for _, item := range items {
			counts[keyOf(item)]++
		}
		for _, item := range items {
			count := counts[keyOf(item)]
			delete(counts, keyOf(item))
			if count == 1 && !yield(item, nil) || count > 1 && !yield(item, ErrDuplicate) {
				return
			}
		}
	}
}
