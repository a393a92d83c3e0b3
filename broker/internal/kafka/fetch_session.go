package kafka

import (
	"math"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/rbac"
	"felix/netio/flow"
)

// The session epochs of full Fetch requests (KIP-227). Both close the session that the request names.
const (
	fetchEpochNewSession = 0
	fetchEpochNoSession  = -1
)

// A fetchSession is the set of partitions that a client fetches. A request without a session uses a fetchSession
// with ID 0, which ends with the request. The connection's reader owns it.
type fetchSession struct {
	id, nextEpoch int32
	usesTopicIDs  bool
	rack          string // of the full request; may be empty

	topics     map[topicKey]*fetchTopic
	partitions map[fetchPartitionKey]*fetchPartition
	nameBytes  int // the names of all topics together
	// active lists the partitions that the next request examines, in the order of their priority.
	active   []*fetchPartition
	shards   *logread.Fetch
	detached []*logread.FetchPart // to be removed from shards

	// The lookups of the idle partitions are valid while the permissions and the streams are unchanged.
	permissionEpoch uint64
	streamsChanged  <-chan struct{}

	reservedWaits int64 // from service.Budgets.ShardWaits
	chargedBytes  int64 // to Client.Memory
}

type fetchPartitionKey struct {
	topic *fetchTopic
	index int32
}

func isIncrementalFetch(message *kmsg.FetchRequest) bool {
	return message.SessionEpoch != fetchEpochNewSession && message.SessionEpoch != fetchEpochNoSession
}

// openFetchSession returns the session for a full request. Its ID is 0 unless the client wants to keep the session
// and the limits allow that.
func (a *fetchAPI) openFetchSession(message *kmsg.FetchRequest) *fetchSession {
	wantsSession := message.Version >= fetchVersionSessions && message.SessionEpoch == fetchEpochNewSession
	if a.fetchSession != nil && (wantsSession || message.SessionID == a.fetchSession.id) {
		a.closeFetchSession()
	}
	s := &fetchSession{
		nextEpoch:    1,
		usesTopicIDs: message.Version >= fetchVersionTopicIDs,
		topics:       make(map[topicKey]*fetchTopic),
		partitions:   make(map[fetchPartitionKey]*fetchPartition),
	}
	if len(message.Rack) <= shard.MaxZoneBytes {
		s.rack = strings.Clone(message.Rack)
	}
	s.update(message.Topics)
	if !wantsSession || !a.reserveFetchSession(s) {
		s.shards = logread.NewFetch(nil)
		return s
	}
	s.id = 1 + rand.Int32N(math.MaxInt32)
	s.shards = logread.NewSessionFetch()
	a.fetchSession = s
	return s
}

// continueFetchSession applies an incremental request to the connection's session, and returns the session or an
// error code. Clients react to each of these codes with a full request.
func (a *fetchAPI) continueFetchSession(message *kmsg.FetchRequest) (*fetchSession, int16) {
	s := a.fetchSession
	if code := s.checkContinuation(message); code != codes.None {
		return nil, code
	}
	s.advanceEpoch()
	s.update(message.Topics)
	s.forget(message.ForgottenTopics)
	if !a.reserveFetchSession(s) {
		a.closeFetchSession()
		return nil, codes.FetchSessionIDNotFound
	}
	return s, codes.None
}

// checkContinuation returns an error code unless message is the next request of s, which may be nil.
func (s *fetchSession) checkContinuation(message *kmsg.FetchRequest) int16 {
	switch {
	case s == nil || s.id != message.SessionID:
		return codes.FetchSessionIDNotFound
	case s.nextEpoch != message.SessionEpoch:
		return codes.InvalidFetchSessionEpoch
	case s.usesTopicIDs != (message.Version >= fetchVersionTopicIDs):
		return codes.FetchSessionTopicIDError
	}
	return codes.None
}

func (s *fetchSession) advanceEpoch() { s.nextEpoch = s.nextEpoch%math.MaxInt32 + 1 }

// reserveFetchSession adjusts the resources of s to its size. It returns false if s has outgrown the limits of a full
// request, or if the budget of waits is exhausted.
func (a *fetchAPI) reserveFetchSession(s *fetchSession) bool {
	entries := len(s.topics) + len(s.partitions)
	if entries > connection.MaxReadPartitions || s.nameBytes > connection.MaxDecodedRequestBytes {
		return false
	}
	addedWaits := int64(len(s.partitions)) - s.reservedWaits
	if addedWaits > 0 && !a.client.Shares.ShardWaits.TryReserve(addedWaits) {
		a.client.Session.Account.Usage.RecordHit(quota.Memory)
		return false
	}
	if addedWaits < 0 {
		a.client.Shares.ShardWaits.Release(-addedWaits)
	}
	s.reservedWaits += addedWaits
	// Maps do not shrink, so the largest size stays charged.
	if addedBytes := int64(entries*connection.EntryBytes+s.nameBytes) - s.chargedBytes; addedBytes > 0 {
		s.chargedBytes += addedBytes
		a.client.ChargeConnection(addedBytes)
	}
	return true
}

// closeFetchSession releases the connection's session, if it has one.
func (a *fetchAPI) closeFetchSession() {
	s := a.fetchSession
	if s == nil {
		return
	}
	a.fetchSession = nil
	s.shards.Select(nil)
	for _, p := range s.partitions {
		s.detach(p)
	}
	s.removeDetached()
	if s.reservedWaits > 0 {
		a.client.Shares.ShardWaits.Release(s.reservedWaits)
	}
	a.client.Memory.Add(flow.MemoryConnections, -s.chargedBytes)
}

// update adds or changes partitions. As in Kafka, a repeated partition keeps its first position and its last offset
// and limit.
func (s *fetchSession) update(topics []kmsg.FetchRequestTopic) {
	for _, requested := range topics {
		if len(requested.Partitions) == 0 {
			continue
		}
		topic := s.topics[topicKey{requested.Topic, requested.TopicID}]
		if topic == nil {
			topic = &fetchTopic{key: topicKey{strings.Clone(requested.Topic), requested.TopicID}}
			s.topics[topic.key] = topic
			s.nameBytes += len(topic.key.name)
		}
		for i := range requested.Partitions {
			wanted := &requested.Partitions[i]
			key := fetchPartitionKey{topic, wanted.Partition}
			p := s.partitions[key]
			if p == nil {
				p = &fetchPartition{fetchPartitionKey: key, reported: unknownBounds}
				p.FetchPart = &logread.FetchPart{Owner: p}
				s.partitions[key] = p
				topic.partitionCount++
			}
			p.clientOffset, p.clientEpoch = wanted.FetchOffset, wanted.CurrentLeaderEpoch
			p.MaxBytes = max(int(wanted.PartitionMaxBytes), 0)
			s.activate(p)
		}
	}
}

// forget removes partitions. It ignores partitions that the session does not have.
func (s *fetchSession) forget(topics []kmsg.FetchRequestForgottenTopic) {
	for _, forgotten := range topics {
		topic := s.topics[topicKey{forgotten.Topic, forgotten.TopicID}]
		if topic == nil {
			continue
		}
		for _, index := range forgotten.Partitions {
			if p := s.partitions[fetchPartitionKey{topic, index}]; p != nil {
				s.detach(p)
				p.isActive = false
				delete(s.partitions, p.fetchPartitionKey)
				topic.partitionCount--
			}
		}
		if topic.partitionCount == 0 {
			delete(s.topics, topic.key)
			s.nameBytes -= len(topic.key.name)
		}
	}
	s.active = slices.DeleteFunc(s.active, func(p *fetchPartition) bool { return !p.isActive })
	s.removeDetached()
}

func (s *fetchSession) activate(p *fetchPartition) {
	if !p.isActive {
		p.isActive = true
		s.active = append(s.active, p)
	}
}

func (s *fetchSession) activatePart(part *logread.FetchPart) {
	s.activate(part.Owner.(*fetchPartition))
}

func (s *fetchSession) attach(p *fetchPartition, to *shard.Shard) {
	p.shard = to
	p.Source = shard.ZoneReader{Shard: to, Zone: s.rack}.FetchSource()
}

// detach separates p from its shard. p gets a new part, because the shard's loop may still use the old part.
func (s *fetchSession) detach(p *fetchPartition) {
	if p.shard != nil {
		s.detached = append(s.detached, p.FetchPart)
		p.FetchPart = &logread.FetchPart{Owner: p, MaxBytes: p.MaxBytes}
		p.shard = nil
	}
}

func (s *fetchSession) removeDetached() {
	if len(s.detached) > 0 {
		s.shards.RemoveOffCore(s.detached)
		s.detached = nil
	}
}

// areLookupsValid reports whether the streams and the permissions are unchanged since the last activateChanged.
func (s *fetchSession) areLookupsValid(permissionEpoch uint64) bool {
	select {
	case <-s.streamsChanged:
		return false
	default:
		return s.streamsChanged != nil && permissionEpoch == s.permissionEpoch
	}
}

// activateChanged activates the partitions whose shards, permissions or topics may have changed.
func (s *fetchSession) activateChanged(c *connection.Client) {
	s.shards.TakeChanged(s.activatePart)
	epoch := c.Session.PermissionEpoch()
	if s.areLookupsValid(epoch) {
		return
	}
	s.permissionEpoch = epoch
	if s.id == 0 {
		return
	}
	s.streamsChanged = c.Session.StreamsChanged()
	for _, p := range s.partitions {
		s.activate(p)
	}
}

// resolve authorizes and finds the active partitions, and reports whether it has rejected any of them.
func (s *fetchSession) resolve(c *connection.Client, t *metadata.Topology) (hasErrors bool) {
	s.activateChanged(c)
	resolver := metadata.Resolver{Client: c}
	for _, p := range s.active {
		p.topic.isResolved = false
	}
	for _, p := range s.active {
		topic := p.topic
		switch {
		case topic.isResolved:
		case s.usesTopicIDs:
			topic.stream, topic.code = resolver.StreamToReadByID(topic.key.id)
		default:
			topic.stream, topic.code = resolver.StreamToRead(&rbac.KafkaFetch, topic.key.name)
		}
		topic.isResolved = true
		var found *shard.Shard
		p.code = topic.code
		if topic.stream != nil {
			found, p.leaderEpoch, p.code = resolver.ShardToRead(t, topic.stream, p.index, p.clientEpoch)
		}
		if found != p.shard {
			s.detach(p)
		}
		if found == nil {
			hasErrors = true
			continue
		}
		if p.shard == nil {
			s.attach(p, found)
		}
		p.From = groups.ResolveOffset(topic.stream, p.clientOffset)
	}
	s.removeDetached()
	return hasErrors
}

// framingBytes returns an upper bound of a response without its record batches.
func (s *fetchSession) framingBytes() int {
	topicBytes := len(s.topics)*(fetchTopicFramingBytes+len(topicKey{}.id)) + s.nameBytes
	return fetchHeaderBytes + topicBytes + len(s.partitions)*fetchPartitionFramingBytes
}

// recordResponse updates the session for a response that is being sent. Partitions at the end of their shards become
// idle. Partitions that were served move behind the others, so that a limit on bytes starves no partition.
func (s *fetchSession) recordResponse(topics []responseTopic) {
	for _, topic := range topics {
		for _, p := range topic.partitions {
			p.reported = p.encoded
			if p.isServed {
				p.CountDelivery()
			}
		}
	}
	var served []*fetchPartition
	unserved := s.active[:0]
	for _, p := range s.active {
		switch {
		case p.isServed:
			served = append(served, p)
		case p.reported == unknownBounds || p.From != p.End:
			unserved = append(unserved, p)
		default:
			p.isActive = false
		}
	}
	clear(s.active[len(unserved):])
	s.active = append(unserved, served...)
}

// endRequest releases the records that a request has collected.
func (s *fetchSession) endRequest() {
	if s.id == 0 {
		s.shards.CloseOffCore()
	} else {
		s.shards.Select(nil)
	}
}
