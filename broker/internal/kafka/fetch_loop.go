package kafka

import (
	"bytes"
	"errors"
	"weak"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio"
)

// This file serves the fetches of a consumer at the tail on the loop. A session's epoch advances only
// with the response, so the reader can repeat a request that the loop has given up.

const (
	// maxLoopFetchEntries limits the entries of a Fetch request on the loop, and the partitions that it authorizes.
	maxLoopFetchEntries = 512
	// maxLoopPartitions limits the size of its session, whose partitions can all receive records during one wait.
	maxLoopPartitions = 2048
)

// tryPrepare decodes and authorizes a buffered request, and selects its shards. It returns nil if that could block, or
// if the request opens or closes a session, or changes its partitions.
func (a *fetchAPI) tryPrepare(r *connection.Request) *fetchCall {
	if a.tierMissTime != 0 || r.Responses.Length() > 0 || a.client.Session.ChargeDelivery(0) > 0 {
		return nil
	}
	frameBytes := len(r.Body) // The caller keeps a copy during the wait.
	body := bytes.Clone(r.Body[len(r.Body)-r.Remaining:])
	message := kmsg.NewPtrFetchRequest()
	message.SetVersion(r.Version)
	entryCount, err := r.CountEntries(body, maxLoopFetchEntries)
	if err != nil || message.ReadFrom(body) != nil || message.MinBytes > maxLoopBytes {
		return nil
	}
	s := a.fetchSession
	if s == nil {
		s = a.tryOpenWithoutSession(message)
	} else if !s.tryContinue(a, message) {
		return nil
	}
	if s == nil {
		return nil
	}
	r.Resources.ChargeMemory(frameBytes + len(body) + entryCount*connection.EntryBytes)
	f := &fetchCall{api: a, request: r, message: message, session: s}
	f.prepare()
	return f
}

// rememberStreams lets the loop find the streams of a request without a session, which the reader has resolved.
func (a *fetchAPI) rememberStreams(s *fetchSession) {
	if s.id != 0 || len(s.topics) > maxLoopTopics {
		return
	}
	a.recentStreams = make(map[topicKey]weak.Pointer[shard.Stream], len(s.topics))
	for key, topic := range s.topics {
		if topic.stream != nil {
			a.recentStreams[key] = weak.Make(topic.stream)
		}
	}
}

// tryOpenWithoutSession resolves a request that uses no session, as librdkafka sends it, and reserves its waits.
func (a *fetchAPI) tryOpenWithoutSession(message *kmsg.FetchRequest) *fetchSession {
	if message.SessionEpoch != fetchEpochNoSession {
		return nil
	}
	s, c := a.openFetchSession(message), a.client
	s.permissionEpoch = c.Session.PermissionEpoch()
	for key, topic := range s.topics {
		topic.stream = a.recentStreams[key].Value()
		if topic.stream == nil || s.usesTopicIDs && connection.TopicID(topic.stream) != key.id {
			return nil
		}
	}
	for _, p := range s.active {
		named := p.namedShard()
		if named == nil {
			return nil
		}
		s.attach(p, named.Current())
		p.leaderEpoch = groups.HistoryEpoch(p.topic.stream)
	}
	s.reservedWaits = int64(len(s.active))
	if len(s.active) == 0 || !s.tryResolve(c, a.topology) || !c.Shares.ShardWaits.TryReserve(s.reservedWaits) {
		return nil
	}
	return s
}

// tryContinue applies and resolves an incremental request. If it returns false, the request can be applied again.
func (s *fetchSession) tryContinue(a *fetchAPI, message *kmsg.FetchRequest) bool {
	if len(s.partitions) > maxLoopPartitions || !s.keepsPartitions(message) {
		return false
	}
	s.update(message.Topics)
	s.shards.TakeChanged(s.activatePart)
	return s.areLookupsValid(a.client.Session.PermissionEpoch()) && len(s.active) <= maxLoopFetchEntries &&
		s.tryResolve(a.client, a.topology)
}

// keepsPartitions reports whether message is the session's next request, and neither adds nor removes a partition.
func (s *fetchSession) keepsPartitions(message *kmsg.FetchRequest) bool {
	if s.checkContinuation(message) != codes.None || len(message.ForgottenTopics) > 0 || len(s.partitions) == 0 {
		return false
	}
	for _, requested := range message.Topics {
		topic := s.topics[topicKey{requested.Topic, requested.TopicID}]
		for i := range requested.Partitions {
			if s.partitions[fetchPartitionKey{topic, requested.Partitions[i].Partition}] == nil {
				return false
			}
		}
	}
	return true
}

// tryResolve is like resolve, but only authorizes and confirms the shards that the active partitions already have. It
// returns false if one of them may have changed, or if its consumer may have to go to a follower.
func (s *fetchSession) tryResolve(c *connection.Client, t *metadata.Topology) bool {
	for _, p := range s.active {
		if p.code != codes.None || p.shard == nil || p.shard != p.shard.Current() {
			return false
		}
		stream := p.shard.Stream()
		c.TopicScratch = append(c.TopicScratch[:0], stream.Config.Name...)
		if c.TryLookupTopic(&rbac.KafkaFetch, c.TopicScratch) != stream ||
			p.leaderEpoch != groups.HistoryEpoch(stream) || t.IsForeignEpoch(p.shard, p.clientEpoch) {
			return false
		}
		if _, isNearer := (shard.ZoneReader{Shard: p.shard, Zone: s.rack}).NearerReplica(); isNearer {
			return false
		}
		p.followerID = 0
		p.From = groups.ResolveOffset(stream, p.clientOffset)
	}
	return true
}

// endOnLoop is like fetchSession.endRequest for the result of tryPrepare.
func (f *fetchCall) endOnLoop(l *core.Loop) {
	if f.session.id != 0 {
		f.session.endRequest()
		return
	}
	f.shards.Close(l)
	f.api.client.Shares.ShardWaits.Release(f.session.reservedWaits)
}

// tryRespond is like respond after logread.Fetch.Collect. It returns false instead of blocking.
func (f *fetchCall) tryRespond() bool {
	a := f.api
	f.activateSelected()
	if !f.shards.IsInMemory() || a.client.Session.PermissionEpoch() != f.session.permissionEpoch ||
		a.socket.Ctx.Err() != nil {
		return false
	}
	buffer := fetchBuffer{share: a.client.Shares.Responses}
	defer buffer.release()
	size := f.framingBytes + min(f.wantedBytes(), f.limitBytes)
	if size > maxLoopBytes || !buffer.tryAcquire(size) {
		return false
	}
	topics := f.responseTopics()
	encoder := newFetchEncoder(f, buffer.bytes())
	err := encoder.encode(a.socket.Ctx, topics)
	if err != nil || encoder.oversizedBytes > 0 ||
		int64(encoder.sentBytes) > a.client.Session.DeliveryAllowanceBytes() {
		return false
	}
	f.session.advanceEpoch()
	frame := f.finishResponse(encoder, topics)
	// Any other error has closed the connection.
	if errors.Is(a.socket.Send.TryWriteAll(frame), netio.ErrWouldBlock) {
		f.request.Responses.Complete(f.request.Responses.TakeTicket(), bytes.Clone(frame))
	}
	return true
}
