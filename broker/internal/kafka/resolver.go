package kafka

import (
	"encoding/binary"
	"errors"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/compat"
	"felix/netio"
)

// maxAutoCreations limits the topics that one Metadata request tries to create.
const maxAutoCreations = 16

// A topicResolver finds the topics of one request. Before it reports a topic as unknown, it confirms with a quorum
// that this broker's catalog is current, because clients fail their requests for an unknown topic.
type topicResolver struct {
	Client    *client
	mayCreate bool
	creations int

	hasAwaitedCatalog bool
	CatalogErr        error
}

// AwaitCatalog reports whether the catalog is current. Only its first call blocks.
func (r *topicResolver) AwaitCatalog() bool {
	if !r.hasAwaitedCatalog {
		r.hasAwaitedCatalog = true
		r.CatalogErr = r.Client.Session.AwaitCatalog()
	}
	return r.CatalogErr == nil
}

func (r *topicResolver) ByID(id [16]byte) selectedTopic {
	stream := r.Client.FindTopicByID(id)
	if stream == nil {
		if !r.AwaitCatalog() {
			return selectedTopic{id: id, code: codeLeaderNotAvailable}
		}
		stream = r.Client.FindTopicByID(id)
	}
	if stream == nil {
		return selectedTopic{id: id, code: codeUnknownTopicID}
	}
	return selectStream(stream)
}

func (r *topicResolver) ByName(name string) selectedTopic {
	stream, err := r.Client.LookupTopic(&describeRequirement, name)
	if errorCode(err) == codeUnknownTopicOrPartition {
		if !r.AwaitCatalog() {
			return selectedTopic{name: &name, code: codeLeaderNotAvailable}
		}
		if r.mayCreate && r.creations < maxAutoCreations {
			r.creations++
			stream, err = r.autoCreateTopic(name)
		} else {
			stream, err = r.Client.LookupTopic(&describeRequirement, name)
		}
	}
	if _, isGated := errors.AsType[*compat.FeatureError](err); isGated {
		// The response has no field for the text.
		r.Client.Socket.Warn(netio.LogUpgradeRequired, "create topic %s: %v", name, err)
	}
	switch code := errorCode(err); code {
	case codeNone:
		return selectStream(stream)
	case codeRequestTimedOut, codeThrottlingQuotaExceeded, codeKafkaStorageError, codeNotLeaderOrFollower:
		return selectedTopic{name: &name, code: codeLeaderNotAvailable} // the code that clients retry here
	default:
		return selectedTopic{name: &name, code: code}
	}
}

// autoCreateTopic is like lookupTopic, but creates a missing topic if the broker's settings allow that. As in the
// native protocol, a client that may only read creates a topic only with auto_create: on_read, and never recreates a
// deleted topic.
func (r *topicResolver) autoCreateTopic(name string) (*shard.Stream, error) {
	c := r.Client
	writes := rbac.Requirement{
		Actions: rbac.StreamPublish | rbac.StreamManage, AnyActionSuffices: true, KafkaAction: rbac.KafkaTopicCreate,
	}
	if c.Session.Allows(writes, rbac.ObjectAt(c.Session.Tenant, c.Namespace, name)) {
		return c.Session.EnsureTopic(&writes, c.Namespace, name)
	}
	stream, _, err := c.Session.ResolveExisting(&describeRequirement, nil, c.TenantBytes, c.NamespaceBytes, []byte(name))
	return stream, err
}

// StreamToRead authorizes a request to read a topic or its offsets, and returns its stream or an error code.
func (r *topicResolver) StreamToRead(required *rbac.Requirement, name string) (*shard.Stream, int16) {
	stream, err := r.Client.LookupTopic(required, name)
	if errorCode(err) == codeUnknownTopicOrPartition {
		if !r.AwaitCatalog() {
			return nil, codeNotLeaderOrFollower
		}
		stream, err = r.Client.LookupTopic(required, name)
	}
	if errors.Is(err, errInvalidTopic) {
		return nil, codeUnknownTopicOrPartition // Kafka does not validate the name here
	}
	return stream, errorCode(err)
}

// StreamToReadByID is like StreamToRead for a Fetch by topic ID. The ID of a topic that the client may not see is
// unknown.
func (r *topicResolver) StreamToReadByID(id [16]byte) (*shard.Stream, int16) {
	stream, code := r.lookupTopicToRead(id)
	if code != codeUnknownTopicID {
		return stream, code
	}
	if !r.AwaitCatalog() {
		return nil, codeNotLeaderOrFollower
	}
	return r.lookupTopicToRead(id)
}

// lookupTopicToRead is like StreamToReadByID, but does not wait for the catalog.
func (r *topicResolver) lookupTopicToRead(id [16]byte) (*shard.Stream, int16) {
	stream := r.Client.Session.StreamByID(r.Client.Namespace, binary.BigEndian.Uint64(id[8:]))
	if stream == nil || topicID(stream) != id {
		return nil, codeUnknownTopicID
	}
	_, err := r.Client.LookupTopic(&rbac.KafkaFetch, stream.Config.Name)
	switch code := errorCode(err); {
	case code == codeNone:
		return stream, codeNone
	case code == codeTopicAuthorizationFailed && !r.Client.MayDescribe(stream):
		return nil, codeUnknownTopicID
	default:
		return nil, code
	}
}

// ShardToRead returns the shard and the history epoch of a partition, or an error code. clientEpoch is the leader epoch
// that the client takes to be current.
func (r *topicResolver) ShardToRead(
	t *topology, stream *shard.Stream, partition, clientEpoch int32,
) (found *shard.Shard, epoch int32, code int16) {
	if partition >= int32(stream.ShardCount()) && !r.AwaitCatalog() {
		return nil, noLeaderEpoch, codeNotLeaderOrFollower
	}
	shards := stream.Shards()
	if partition < 0 || int(partition) >= len(shards) {
		return nil, noLeaderEpoch, codeUnknownTopicOrPartition
	}
	found = shards[partition].Current()
	epoch, code = r.checkLeaderEpoch(t, found, clientEpoch)
	if code != codeNone {
		return nil, noLeaderEpoch, code
	}
	return found, epoch, codeNone
}

// checkLeaderEpoch returns the epoch of a shard's history, and an error code if the client's current leader epoch
// cannot belong to that history.
func (r *topicResolver) checkLeaderEpoch(t *topology, sh *shard.Shard, clientEpoch int32) (history int32, code int16) {
	stream := sh.Stream()
	history = groups.HistoryEpoch(stream)
	switch {
	case !t.IsForeignEpoch(sh, clientEpoch):
		return history, codeNone
	case clientEpoch < history:
		return history, codeFencedLeaderEpoch
	case !sh.ServedLocally():
		return history, codeNotLeaderOrFollower // This broker may have missed an election.
	}
	// Clients retry this error without reporting it, which succeeds only if this broker's catalog was outdated.
	isCatalogCurrent := r.AwaitCatalog()
	if _, current := t.leaderOf(sh); isCatalogCurrent && !stream.Deleted() && clientEpoch > current {
		r.Client.Socket.Warn(netio.LogLostHistory,
			"restart the client, because it has leader epoch %d instead of %d for topic %q",
			clientEpoch, current, stream.Config.Name)
	}
	return history, codeUnknownLeaderEpoch
}

// topicShards holds the shards of a topic, or the code of the error that its lookup has returned.
type topicShards struct {
	shards []*shard.Shard
	Code   int16
}

// ShardsOf authorizes and looks up a topic. It waits for the catalog before it reports that the topic is unknown.
func (r *topicResolver) ShardsOf(required *rbac.Requirement, name string) topicShards {
	stream, err := r.Client.LookupTopic(required, name)
	if errorCode(err) == codeUnknownTopicOrPartition && !r.hasAwaitedCatalog && r.AwaitCatalog() {
		stream, err = r.Client.LookupTopic(required, name)
	}
	switch {
	case err == nil:
		return topicShards{shards: stream.Shards()}
	case errorCode(err) == codeTopicAuthorizationFailed:
		return topicShards{Code: codeTopicAuthorizationFailed}
	}
	return topicShards{Code: codeUnknownTopicOrPartition}
}

// At returns the shard of a partition, or nil and the code of an error.
func (t topicShards) At(index int32) (*shard.Shard, int16) {
	switch {
	case t.Code != codeNone:
		return nil, t.Code
	case index < 0 || int(index) >= len(t.shards):
		return nil, codeUnknownTopicOrPartition
	}
	return t.shards[index], codeNone
}
