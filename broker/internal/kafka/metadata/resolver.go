package metadata

import (
	"encoding/binary"
	"errors"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/compat"
	"felix/netio"
)

// maxAutoCreations limits the topics that one Metadata request tries to create.
const maxAutoCreations = 16

// A Resolver finds the topics of one request. Before it reports a topic as unknown, it confirms with a quorum
// that this broker's catalog is current, because clients fail their requests for an unknown topic.
type Resolver struct {
	Client    *connection.Client
	mayCreate bool
	creations int

	hasAwaitedCatalog bool
	CatalogErr        error
}

// AwaitCatalog reports whether the catalog is current. Only its first call blocks.
func (r *Resolver) AwaitCatalog() bool {
	if !r.hasAwaitedCatalog {
		r.hasAwaitedCatalog = true
		r.CatalogErr = r.Client.Session.AwaitCatalog()
	}
	return r.CatalogErr == nil
}

func (r *Resolver) ByID(id [16]byte) selectedTopic {
	stream := r.Client.FindTopicByID(id)
	if stream == nil {
		if !r.AwaitCatalog() {
			return selectedTopic{id: id, code: codes.LeaderNotAvailable}
		}
		stream = r.Client.FindTopicByID(id)
	}
	if stream == nil {
		return selectedTopic{id: id, code: codes.UnknownTopicID}
	}
	return selectStream(stream)
}

func (r *Resolver) ByName(name string) selectedTopic {
	stream, err := r.Client.LookupTopic(&connection.DescribeRequirement, name)
	if codes.Of(err) == codes.UnknownTopicOrPartition {
		if !r.AwaitCatalog() {
			return selectedTopic{name: &name, code: codes.LeaderNotAvailable}
		}
		if r.mayCreate && r.creations < maxAutoCreations {
			r.creations++
			stream, err = r.autoCreateTopic(name)
		} else {
			stream, err = r.Client.LookupTopic(&connection.DescribeRequirement, name)
		}
	}
	if _, isGated := errors.AsType[*compat.FeatureError](err); isGated {
		// The response has no field for the text.
		r.Client.Socket.Warn(netio.LogUpgradeRequired, "create topic %s: %v", name, err)
	}
	switch code := codes.Of(err); code {
	case codes.None:
		return selectStream(stream)
	case codes.RequestTimedOut, codes.ThrottlingQuotaExceeded, codes.KafkaStorageError, codes.NotLeaderOrFollower:
		return selectedTopic{name: &name, code: codes.LeaderNotAvailable} // the code that clients retry here
	default:
		return selectedTopic{name: &name, code: code}
	}
}

// autoCreateTopic is like Client.LookupTopic, but creates a missing topic if the broker's settings allow that. As in
// the native protocol, a client that may only read creates a topic only with auto_create: on_read, and never recreates
// a deleted topic.
func (r *Resolver) autoCreateTopic(name string) (*shard.Stream, error) {
	c := r.Client
	writes := rbac.Requirement{
		Actions: rbac.StreamPublish | rbac.StreamManage, AnyActionSuffices: true, KafkaAction: rbac.KafkaTopicCreate,
	}
	if c.Session.Allows(writes, rbac.ObjectAt(c.Session.Tenant, c.Namespace, name)) {
		return c.Session.EnsureTopic(&writes, c.Namespace, name)
	}
	stream, _, err := c.Session.ResolveExisting(&connection.DescribeRequirement, nil, c.TenantBytes, c.NamespaceBytes,
		[]byte(name))
	return stream, err
}

// StreamToRead authorizes a request to read a topic or its offsets, and returns its stream or an error code.
func (r *Resolver) StreamToRead(required *rbac.Requirement, name string) (*shard.Stream, int16) {
	stream, err := r.Client.LookupTopic(required, name)
	if codes.Of(err) == codes.UnknownTopicOrPartition {
		if !r.AwaitCatalog() {
			return nil, codes.NotLeaderOrFollower
		}
		stream, err = r.Client.LookupTopic(required, name)
	}
	if errors.Is(err, codes.ErrInvalidTopic) {
		return nil, codes.UnknownTopicOrPartition // Kafka does not validate the name here
	}
	return stream, codes.Of(err)
}

// StreamToReadByID is like StreamToRead for a Fetch by topic ID. The ID of a topic that the client may not see is
// unknown.
func (r *Resolver) StreamToReadByID(id [16]byte) (*shard.Stream, int16) {
	stream, code := r.lookupTopicToRead(id)
	if code != codes.UnknownTopicID {
		return stream, code
	}
	if !r.AwaitCatalog() {
		return nil, codes.NotLeaderOrFollower
	}
	return r.lookupTopicToRead(id)
}

// lookupTopicToRead is like StreamToReadByID, but does not wait for the catalog.
func (r *Resolver) lookupTopicToRead(id [16]byte) (*shard.Stream, int16) {
	stream := r.Client.Session.StreamByID(r.Client.Namespace, binary.BigEndian.Uint64(id[8:]))
	if stream == nil || connection.TopicID(stream) != id {
		return nil, codes.UnknownTopicID
	}
	_, err := r.Client.LookupTopic(&rbac.KafkaFetch, stream.Config.Name)
	switch code := codes.Of(err); {
	case code == codes.None:
		return stream, codes.None
	case code == codes.TopicAuthorizationFailed && !r.Client.MayDescribe(stream):
		return nil, codes.UnknownTopicID
	default:
		return nil, code
	}
}

// ShardToRead returns the shard and the history epoch of a partition, or an error code. clientEpoch is the leader epoch
// that the client takes to be current.
func (r *Resolver) ShardToRead(
	t *Topology, stream *shard.Stream, partition, clientEpoch int32,
) (found *shard.Shard, epoch int32, code int16) {
	if partition >= int32(stream.ShardCount()) && !r.AwaitCatalog() {
		return nil, NoLeaderEpoch, codes.NotLeaderOrFollower
	}
	shards := stream.Shards()
	if partition < 0 || int(partition) >= len(shards) {
		return nil, NoLeaderEpoch, codes.UnknownTopicOrPartition
	}
	found = shards[partition].Current()
	epoch, code = r.checkLeaderEpoch(t, found, clientEpoch)
	if code != codes.None {
		return nil, NoLeaderEpoch, code
	}
	return found, epoch, codes.None
}

// checkLeaderEpoch returns the epoch of a shard's history, and an error code if the client's current leader epoch
// cannot belong to that history.
func (r *Resolver) checkLeaderEpoch(t *Topology, sh *shard.Shard, clientEpoch int32) (history int32, code int16) {
	stream := sh.Stream()
	history = groups.HistoryEpoch(stream)
	switch {
	case !t.IsForeignEpoch(sh, clientEpoch):
		return history, codes.None
	case clientEpoch < history:
		return history, codes.FencedLeaderEpoch
	case !sh.ServedLocally():
		return history, codes.NotLeaderOrFollower // This broker may have missed an election.
	}
	// Clients retry this error without reporting it, which succeeds only if this broker's catalog was outdated.
	isCatalogCurrent := r.AwaitCatalog()
	if _, current := t.leaderOf(sh); isCatalogCurrent && !stream.Deleted() && clientEpoch > current {
		r.Client.Socket.Warn(netio.LogLostHistory,
			"restart the client, because it has leader epoch %d instead of %d for topic %q",
			clientEpoch, current, stream.Config.Name)
	}
	return history, codes.UnknownLeaderEpoch
}

// TopicShards holds the shards of a topic, or the code of the error that its lookup has returned.
type TopicShards struct {
	shards []*shard.Shard
	Code   int16
}

// ShardsOf authorizes and looks up a topic. It waits for the catalog before it reports that the topic is unknown.
func (r *Resolver) ShardsOf(required *rbac.Requirement, name string) TopicShards {
	stream, err := r.Client.LookupTopic(required, name)
	if codes.Of(err) == codes.UnknownTopicOrPartition && !r.hasAwaitedCatalog && r.AwaitCatalog() {
		stream, err = r.Client.LookupTopic(required, name)
	}
	switch {
	case err == nil:
		return TopicShards{shards: stream.Shards()}
	case codes.Of(err) == codes.TopicAuthorizationFailed:
		return TopicShards{Code: codes.TopicAuthorizationFailed}
	}
	return TopicShards{Code: codes.UnknownTopicOrPartition}
}

// At returns the shard of a partition, or nil and the code of an error.
func (t TopicShards) At(index int32) (*shard.Shard, int16) {
	switch {
	case t.Code != codes.None:
		return nil, t.Code
	case index < 0 || int(index) >= len(t.shards):
		return nil, codes.UnknownTopicOrPartition
	}
	return t.shards[index], codes.None
}
