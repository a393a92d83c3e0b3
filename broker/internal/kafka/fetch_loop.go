package kafka

import (
	"bytes"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/groups"
	"felix/netio"
)

// This file serves the incremental fetches of a consumer at the tail on the loop. The session's epoch advances only
// with the response, so the reader can repeat a request that the loop has given up.

const (
	// maxLoopFetchEntries limits the entries of a Fetch request on the loop, and the partitions that it authorizes.
	maxLoopFetchEntries = 512
	// maxLoopPartitions limits the size of its session, whose partitions can all receive records during one wait.
	maxLoopPartitions = 2048
)

// tryPrepare decodes and authorizes a buffered request, and selects its shards. It returns nil if that could block, or
// if the request does more than move the positions of its session.
func (a *fetchAPI) tryPrepare(r *request) *fetchCall {
	s := a.fetchSession
	if s == nil || s.rack != "" || len(s.partitions) > maxLoopPartitions || a.tierMissTime != 0 ||
		r.responses.length() > 0 || a.client.session.ChargeDelivery(0) > 0 {
		return nil
	}
	frameBytes := len(r.body) // The caller keeps a copy during the wait.
	body := bytes.Clone(r.body[len(r.body)-r.remaining:])
	message := kmsg.NewPtrFetchRequest()
	message.SetVersion(r.version)
	entryCount, err := r.countEntries(body, maxLoopFetchEntries)
	if err != nil || message.ReadFrom(body) != nil || message.MinBytes != 1 || !s.keepsPartitions(message) {
		return nil
	}
	s.update(message.Topics)
	if !s.tryResolve(a.client, a.topology) {
		return nil
	}
	r.resources.chargeMemory(frameBytes + len(body) + entryCount*entryBytes)
	f := &fetchCall{api: a, request: r, message: message, session: s}
	f.prepare()
	return f
}

// keepsPartitions reports whether message is the session's next request, and neither adds nor removes a partition.
func (s *fetchSession) keepsPartitions(message *kmsg.FetchRequest) bool {
	if s.checkContinuation(message) != codeNone || len(message.ForgottenTopics) > 0 || len(s.partitions) == 0 {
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

// tryResolve is like resolve, but only confirms the previous results. It returns false if one of them may have changed.
func (s *fetchSession) tryResolve(c *client, t *topology) bool {
	s.shards.TakeChanged(s.activatePart)
	if !s.areLookupsValid(c.session.PermissionEpoch()) || len(s.active) > maxLoopFetchEntries {
		return false
	}
	for _, p := range s.active {
		if p.code != codeNone || p.shard == nil || p.shard != p.shard.Current() {
			return false
		}
		stream := p.shard.Stream()
		c.topicScratch = append(c.topicScratch[:0], stream.Config.Name...)
		if c.tryLookupTopic(&consumeRequirement, c.topicScratch) != stream ||
			p.leaderEpoch != groups.HistoryEpoch(stream) || isOutdatedEpoch(t, p.shard, p.clientEpoch) {
			return false
		}
		p.From = resolveOffset(stream, p.clientOffset)
	}
	return true
}

// tryRespond is like respond after logread.Fetch.Collect. It returns false instead of blocking.
func (f *fetchCall) tryRespond() bool {
	a := f.api
	defer f.session.endRequest()
	f.activateSelected()
	if !f.shards.IsInMemory() || a.client.session.PermissionEpoch() != f.session.permissionEpoch ||
		a.socket.ctx.Err() != nil {
		return false
	}
	buffer := fetchBuffer{share: a.client.shares.Responses}
	defer buffer.release()
	size := f.framingBytes + min(f.wantedBytes(), f.limitBytes)
	if size > maxLoopBytes || !buffer.tryAcquire(size) {
		return false
	}
	topics := f.responseTopics()
	encoder := newFetchEncoder(f, buffer.bytes())
	err := encoder.encode(a.socket.ctx, topics)
	if err != nil || encoder.oversizedBytes > 0 ||
		int64(encoder.sentBytes) > a.client.session.DeliveryAllowanceBytes() {
		return false
	}
	f.session.advanceEpoch()
	frame := f.finishResponse(encoder, topics)
	// Any other error has closed the connection.
	if errors.Is(a.socket.send.TryWriteAll(frame), netio.ErrWouldBlock) {
		f.request.responses.complete(f.request.responses.takeTicket(), bytes.Clone(frame))
	}
	return true
}
