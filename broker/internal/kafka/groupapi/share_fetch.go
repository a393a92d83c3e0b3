package groupapi

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/kafka/sharequeue"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
)

// This file implements ShareFetch and ShareAcknowledge with package sharequeue.

// Epochs of a share session with a special meaning in a request.
const (
	openShareEpoch  = 0
	closeShareEpoch = -1
)

// sharePartitionBytes is the approximate size of a partition in a response, without its records and error messages.
const sharePartitionBytes = 64

// shareRequirement returns the permission for a share group's use of one topic. Any one of actions suffices.
func shareRequirement(actions rbac.Action) *rbac.Requirement {
	return &rbac.Requirement{Actions: actions, ObjectKind: "group", AnyActionSuffices: true}
}

// A ShareFetcher serves the ShareFetch and ShareAcknowledge requests of a connection.
type ShareFetcher struct {
	Socket      *connection.Socket
	Client      *connection.Client
	ShareGroups *ShareGroups
	Service     *service.Service
	Topology    *metadata.Topology

	// shareSession is nil unless the client has opened one. Other goroutines may only call its method StreamIDs, and
	// read the fields that identify its member.
	shareSession atomic.Pointer[shareSession]
}

// A shareSession is the share session of a connection. Like a fetch session, it ends with the connection.
type shareSession struct {
	*sharequeue.Session
	group, memberID string
	nativeMemberID  uint32

	nextEpoch    int32
	chargedBytes int64
}

// EachStream calls yield for each stream of the connection's share session. It is safe for concurrent use.
func (a *ShareFetcher) EachStream(yield func(streamID uint64, group string, memberID uint32)) {
	if session := a.shareSession.Load(); session != nil {
		for _, id := range session.StreamIDs() {
			yield(id, session.group, session.nativeMemberID)
		}
	}
}

// A shareCall is the state of one ShareFetch or ShareAcknowledge request.
type shareCall struct {
	metadata.Resolver
	api     *ShareFetcher
	caller  groupCaller
	session *shareSession
	// partitions has an element for each partition of the request, also if it has no acknowledgements.
	partitions []sharequeue.PartitionAcknowledgements
	hints      metadata.LeaderHints
	chunkPool  *flow.ChunkPool
	chunks     []*flow.Chunk // see borrow
}

// borrow returns an empty buffer with a capacity of size bytes, which is valid until releaseBuffers. The caller
// accounts for its memory.
func (call *shareCall) borrow(size int) []byte {
	const minPooledBytes = 16 << 10 // A smaller buffer could leave most of its chunk unused.
	if size < minPooledBytes {
		return make([]byte, 0, size)
	}
	chunk := call.chunkPool.TryBorrow(nil, size)
	call.chunks = append(call.chunks, chunk)
	return chunk.Buf[:0:size]
}

func (call *shareCall) releaseBuffers() {
	for _, chunk := range call.chunks {
		chunk.Release()
	}
	call.chunks = nil
}

// The two requests have acknowledgements with the same fields.
type (
	fetchAcknowledgement      = kmsg.ShareFetchRequestTopicPartitionAcknowledgementBatch
	standaloneAcknowledgement = kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch
)

// addPartition adds a partition of the request to call.
func addPartition[A fetchAcknowledgement | standaloneAcknowledgement](
	call *shareCall, key sharequeue.Key, acknowledgements []A,
) {
	p := sharequeue.PartitionAcknowledgements{Key: key}
	for _, acknowledgement := range acknowledgements {
		a := fetchAcknowledgement(acknowledgement)
		p.Batches = append(p.Batches,
			sharequeue.Acknowledgement{First: a.FirstOffset, Last: a.LastOffset, Types: a.AcknowledgeTypes})
	}
	call.partitions = append(call.partitions, p)
}

// begin authorizes and validates a request, and opens or continues its session. It returns a code and an error for the
// whole response.
func (call *shareCall) begin(group, memberID *string, epoch int32, mayOpen bool) (int16, error) {
	a := call.api
	caller, err := a.ShareGroups.shareGroupCaller(emptyIfNull(group), rbac.GroupConsume)
	if err == nil {
		err = call.check(emptyIfNull(memberID), epoch, mayOpen)
	}
	if err != nil {
		return caller.code(err), err
	}
	if epoch == openShareEpoch {
		a.openShareSession(*group, *memberID)
	}
	session := a.shareSession.Load()
	switch {
	case session == nil || session.group != *group || session.memberID != *memberID:
		return codes.ShareSessionNotFound, errors.New("the connection has no share session of this member; open one")
	case epoch != closeShareEpoch && epoch != session.nextEpoch:
		return codes.InvalidShareSessionEpoch, errors.New("the request has the wrong epoch; open a new share session")
	}
	session.nextEpoch = session.nextEpoch%math.MaxInt32 + 1
	call.caller = caller
	call.session = session
	return codes.None, nil
}

// check returns an error if the request is invalid in any session.
func (call *shareCall) check(memberID string, epoch int32, mayOpen bool) error {
	switch {
	case memberID == "" || len(memberID) > consumer.MaxIDBytes:
		return codes.Errorf(codes.InvalidRequest, "the member ID has %d bytes; use 1 to %d",
			len(memberID), consumer.MaxIDBytes)
	case epoch == openShareEpoch && !mayOpen:
		return codes.Errorf(codes.InvalidShareSessionEpoch, "only a ShareFetch request can open a share session")
	}
	seen := make(map[sharequeue.Key]bool, len(call.partitions))
	for _, p := range call.partitions {
		switch {
		case seen[p.Key]:
			return codes.Errorf(codes.InvalidRequest, "the request names partition %d of a topic twice", p.Index)
		case epoch == openShareEpoch && len(p.Batches) > 0:
			return codes.Errorf(codes.InvalidRequest, "the first request of a share session cannot acknowledge records")
		}
		seen[p.Key] = true
	}
	return nil
}

// openShareSession replaces the connection's share session.
func (a *ShareFetcher) openShareSession(group, memberID string) {
	a.CloseShareSession(false)
	session := &shareSession{group: group, memberID: memberID}
	session.nativeMemberID = queue.MemberID(a.Client.Session.Principal, memberID)
	session.Session = sharequeue.NewSession(sharequeue.Config{
		Group: group, MemberID: session.nativeMemberID,
		Context: a.Socket.Transport.Context(), Client: a.Client.Session, Shares: &a.Client.Shares,
		Loop: a.Socket.Loop, Dispatcher: a.Service.Dispatcher(a.Socket.Loop.ID()),
		Timeout: func() time.Duration { return a.Service.Limits().AckWait },
		Now:     a.Socket.Now,
	})
	a.shareSession.Store(session)
}

// CloseShareSession closes the connection's share session, if it has one; see sharequeue.Session.Close.
func (a *ShareFetcher) CloseShareSession(consumerHasStopped bool) {
	if session := a.shareSession.Swap(nil); session != nil {
		session.Close(consumerHasStopped)
		a.Client.Memory.Add(flow.MemoryConnections, -session.chargedBytes)
	}
}

// chargeSession charges the memory of the session to its connection.
func (call *shareCall) chargeSession() {
	session := call.session
	bytes := session.MemoryBytes()
	call.Client.ChargeConnection(bytes - session.chargedBytes)
	session.chargedBytes = bytes
}

// end must follow a successful begin.
func (call *shareCall) end(epoch int32) {
	if epoch == closeShareEpoch {
		call.api.CloseShareSession(true)
	} else {
		call.chargeSession()
	}
}

var errUnknownTopicID = codes.Errorf(codes.UnknownTopicID, "no topic has this ID; refresh the metadata")

// resolve implements sharequeue.Resolver. The ID of a topic that the client may not see is unknown.
func (call *shareCall) resolve(key sharequeue.Key) (*shard.Shard, error) {
	a := call.api
	id := binary.BigEndian.Uint64(key.TopicID[8:])
	stream := a.Client.Session.StreamByID(a.Client.Namespace, id)
	if stream == nil || key.Index >= int32(stream.ShardCount()) {
		if !call.AwaitCatalog() {
			return nil, codes.Errorf(codes.NotLeaderOrFollower, "%v", call.CatalogErr)
		}
		stream = a.Client.Session.StreamByID(a.Client.Namespace, id)
	}
	if stream == nil || connection.TopicID(stream) != key.TopicID {
		return nil, errUnknownTopicID
	}
	group := call.session.group
	required := shareRequirement(rbac.GroupConsume)
	if err := a.Client.Session.Authorize(required, service.PermissionObject(stream, group)); err != nil {
		if codes.Of(err) == codes.TopicAuthorizationFailed && !a.mayDescribeForGroup(stream, group) {
			return nil, errUnknownTopicID
		}
		return nil, err
	}
	return shareShard(stream, key.Index)
}

var errDegradedFollower = codes.Errorf(codes.NotLeaderOrFollower, "this broker is degraded; fetch from the leader")

// resolveForFetch is like resolve, but a degraded broker sends the consumer to the leader. A healthy broker relays the
// fetch instead, because a consumer that changes its broker cannot acknowledge the records that it holds.
func (call *shareCall) resolveForFetch(key sharequeue.Key) (*shard.Shard, error) {
	sh, err := call.resolve(key)
	if err == nil && !sh.ServedLocally() && call.api.Topology.Node.IsDegraded() {
		return nil, errDegradedFollower
	}
	return sh, err
}

// mayDescribeForGroup reports whether the client may learn that a topic exists.
func (a *ShareFetcher) mayDescribeForGroup(stream *shard.Stream, group string) bool {
	return a.Client.MayDescribe(stream) ||
		a.Client.Session.Allows(*shareRequirement(observeGroupActions), service.PermissionObject(stream, group))
}

// shareShard returns the shard of a partition that share groups can consume.
func shareShard(stream *shard.Stream, index int32) (*shard.Shard, error) {
	shards := stream.Shards()
	if index < 0 || int(index) >= len(shards) {
		return nil, codes.Errorf(codes.UnknownTopicOrPartition, "topic %s has no partition %d", stream.Config.Name,
			index)
	}
	return shards[index].Current(), checkShareTopic(stream)
}

// acknowledgementCode returns the code for the result of a partition's acknowledgements.
func acknowledgementCode(err error) int16 {
	switch {
	case errors.Is(err, sharequeue.ErrInvalid):
		return codes.InvalidRequest
	case errors.Is(err, sharequeue.ErrNotHeld):
		return codes.InvalidRecordState
	}
	return codes.OfAdmin(err)
}

// shareFetchCode returns the code for a partition that could not be fetched. The Java client retries only a few codes.
func shareFetchCode(err error) int16 {
	switch code := codes.OfAdmin(err); code {
	case codes.RequestTimedOut:
		return codes.NotLeaderOrFollower
	case codes.NotEnoughReplicas:
		return codes.KafkaStorageError
	default:
		return code
	}
}

// leaseMillis returns the acquisition lock timeout for a response. Before the first delivery, clients ignore it.
func (call *shareCall) leaseMillis() int32 {
	lease := cmp.Or(call.session.LeaseTime(), queue.Limits{}.WithDefaults().Visibility)
	return int32(min(lease.Milliseconds(), math.MaxInt32))
}

// ShareAcknowledge handles a ShareAcknowledge request. Like a fetch, it is exempt from the connection's request rate.
func (a *ShareFetcher) ShareAcknowledge(ctx context.Context, r *connection.Request) error {
	req := kmsg.NewPtrShareAcknowledgeRequest()
	if err := r.DecodeAfterResponses(ctx, req); err != nil {
		return err
	}
	call := &shareCall{Resolver: metadata.Resolver{Client: a.Client}, api: a}
	for _, topic := range req.Topics {
		for _, p := range topic.Partitions {
			addPartition(call, sharequeue.Key{TopicID: topic.TopicID, Index: p.Partition}, p.AcknowledgementBatches)
		}
	}
	response := kmsg.NewPtrShareAcknowledgeResponse()
	if code, err := call.begin(req.GroupID, req.MemberID, req.ShareSessionEpoch, false); err != nil {
		response.ErrorCode, response.ErrorMessage = code, codes.Message(err)
		return r.Respond(response)
	}
	call.session.Acknowledge(call.resolve, call.partitions, req.IsRenewAck)
	response.AcquisitionLockTimeoutMillis = call.leaseMillis()
	for i, p := range call.partitions {
		if i == 0 || p.TopicID != call.partitions[i-1].TopicID {
			response.Topics = append(response.Topics, kmsg.ShareAcknowledgeResponseTopic{TopicID: p.TopicID})
		}
		result := kmsg.ShareAcknowledgeResponseTopicPartition{
			Partition: p.Index, ErrorCode: acknowledgementCode(p.Err), ErrorMessage: codes.Message(p.Err),
		}
		hint := call.leaderHint(p.Key, result.ErrorCode)
		result.CurrentLeader.LeaderID, result.CurrentLeader.LeaderEpoch = hint.ID, hint.Epoch
		topic := &response.Topics[len(response.Topics)-1]
		topic.Partitions = append(topic.Partitions, result)
	}
	for _, b := range call.hints.Leaders {
		response.NodeEndpoints = append(response.NodeEndpoints,
			kmsg.ShareAcknowledgeResponseNodeEndpoint{NodeID: b.ID, Host: b.Host, Port: b.Port, Rack: b.Rack})
	}
	call.end(req.ShareSessionEpoch)
	return r.Respond(response)
}

// leaderHint returns the hint for a partition whose result is code.
func (call *shareCall) leaderHint(key sharequeue.Key, code int16) metadata.LeaderHint {
	if code != codes.NotLeaderOrFollower {
		return metadata.NoLeaderHint
	}
	sh, _ := call.resolve(key) // A partition without a shard gets no hint.
	return call.hints.Add(call.api.Topology, sh, code, metadata.NoLeaderEpoch)
}

// ShareFetch handles a ShareFetch request: it changes the session's partitions, acknowledges, and then fetches.
func (a *ShareFetcher) ShareFetch(ctx context.Context, r *connection.Request) error {
	req := kmsg.NewPtrShareFetchRequest()
	if err := r.DecodeAfterResponses(ctx, req); err != nil {
		return err
	}
	call := &shareCall{Resolver: metadata.Resolver{Client: a.Client}, api: a}
	for _, topic := range req.Topics {
		for _, p := range topic.Partitions {
			addPartition(call, sharequeue.Key{TopicID: topic.TopicID, Index: p.Partition}, p.AcknowledgementBatches)
		}
	}
	code, err := call.begin(req.GroupID, req.MemberID, req.ShareSessionEpoch, true)
	if err == nil {
		code, err = call.changePartitions(req)
	}
	if err != nil {
		return r.Respond(&kmsg.ShareFetchResponse{ErrorCode: code, ErrorMessage: codes.Message(err)})
	}
	call.chunkPool = r.ChunkPool
	defer call.releaseBuffers()
	response := newShareFetchResponse()
	call.acknowledge(response, req.IsRenewAck)
	var fetched *sharequeue.Batch
	if req.ShareSessionEpoch != closeShareEpoch && !req.IsRenewAck && req.MaxRecords > 0 {
		fetched, err = call.fetch(ctx, req, response)
		if err != nil {
			return err
		}
	}
	response.AcquisitionLockTimeoutMillis = call.leaseMillis()
	response.SetVersion(r.Version)
	frame, err := r.EncodeFrame(response.ShareFetchResponse, response.sizeBytes)
	call.releaseBuffers()
	if fetched != nil {
		fetched.Release()
	}
	call.end(req.ShareSessionEpoch)
	if err != nil {
		return err
	}
	return r.WriteUnreserved(frame)
}

// changePartitions adds the partitions of a request to the session, and removes its forgotten partitions. After an
// error, the session is closed.
func (call *shareCall) changePartitions(req *kmsg.ShareFetchRequest) (int16, error) {
	for _, p := range call.partitions {
		call.session.Subscribe(p.Key)
	}
	var forgotten []sharequeue.Key
	for _, topic := range req.ForgottenTopicsData {
		for _, index := range topic.Partitions {
			forgotten = append(forgotten, sharequeue.Key{TopicID: topic.TopicID, Index: index})
		}
	}
	call.session.Unsubscribe(forgotten)
	if err := connection.CheckReadPartitions(kmsg.ShareFetch, call.session.PartitionCount()); err != nil {
		call.api.CloseShareSession(false)
		call.api.Socket.Warn(netio.LogShareGroup, "share group %s: %v", call.session.group, err)
		return codes.ShareSessionLimitReached, err
	}
	call.chargeSession()
	return codes.None, nil
}

// acknowledge applies the acknowledgements of a ShareFetch request, and adds all its partitions to the response.
func (call *shareCall) acknowledge(response *shareFetchResponse, allowsRenew bool) {
	var acknowledged []sharequeue.PartitionAcknowledgements
	for _, p := range call.partitions {
		response.partition(p.Key)
		if len(p.Batches) > 0 {
			acknowledged = append(acknowledged, p)
		}
	}
	call.session.Acknowledge(call.resolve, acknowledged, allowsRenew)
	for _, p := range acknowledged {
		result := response.partition(p.Key)
		result.AcknowledgeErrorCode, result.AcknowledgeErrorMessage = acknowledgementCode(p.Err), codes.Message(p.Err)
	}
}

// fetch adds records to the response, within the tenant's delivery quota. The caller must release the batch, which may
// be nil, once it has encoded the response. The results of the acknowledgements are sent even if ctx ends.
func (call *shareCall) fetch(
	ctx context.Context, req *kmsg.ShareFetchRequest, response *shareFetchResponse,
) (*sharequeue.Batch, error) {
	a := call.api
	maxWait := min(time.Duration(req.MaxWaitMillis)*time.Millisecond, connection.MaxFetchWait)
	if a.Client.Session.ChargeDelivery(0) > 0 {
		delay, err := a.Client.AwaitDeliveryQuota(ctx, max(maxWait, connection.FetchRetryPause))
		if err != nil || delay > 0 {
			response.ThrottleMillis = connection.DeliveryThrottleMillis(delay)
			return nil, nil
		}
		maxWait = 0
	}
	maxBytes := max(min(int64(req.MaxBytes), a.Client.Session.DeliveryAllowanceBytes()/2), 1)
	if quotaBytes := a.Client.Session.DeliveryBytesPerSec(); quotaBytes > 0 {
		maxBytes = min(maxBytes, quotaBytes)
	}
	limits := sharequeue.Limits{MaxRecords: int(req.MaxRecords), MaxBytes: int(maxBytes), MaxWait: maxWait}
	batch, err := call.session.Fetch(ctx, call.resolveForFetch, limits)
	if err != nil {
		return nil, err
	}
	if len(batch.Deliveries) > 0 && a.Socket.ClientHasClosed() { // The records must not use an attempt.
		batch.Return()
		batch.Release()
		return nil, nil
	}
	encoded, recordBytes := make([][]byte, len(batch.Deliveries)), 0
	for i := range batch.Deliveries {
		encoded[i] = call.encodeDelivery(&batch.Deliveries[i])
		recordBytes += len(encoded[i])
	}
	if int64(recordBytes) > a.Client.Session.DeliveryAllowanceBytes() {
		batch.Return()
		batch.Release()
		a.Client.Session.Rates.RecordHit(quota.DeliveryRate)
		pace.Sleep(ctx, connection.OverQuotaPause)
		response.ThrottleMillis = connection.DeliveryThrottleMillis(connection.OverQuotaPause)
		return nil, nil
	}
	batch.Hold()
	response.ThrottleMillis = connection.DeliveryThrottleMillis(a.Client.Session.ChargeDelivery(recordBytes))
	response.sizeBytes += recordBytes
	call.createMissingGroups(ctx, batch.Deliveries)
	for i, d := range batch.Deliveries {
		result := response.partition(d.Key)
		result.ErrorCode, result.ErrorMessage = shareFetchCode(d.Err), codes.Message(d.Err)
		hint := call.leaderHint(d.Key, result.ErrorCode)
		result.CurrentLeader.LeaderID, result.CurrentLeader.LeaderEpoch = hint.ID, hint.Epoch
		result.Records = encoded[i]
		result.AcquiredRecords = acquiredRanges(d.Records)
		response.sizeBytes += len(result.AcquiredRecords) * acquiredRangeBytes
	}
	for _, b := range call.hints.Leaders {
		response.NodeEndpoints = append(response.NodeEndpoints,
			kmsg.ShareFetchResponseNodeEndpoint{NodeID: b.ID, Host: b.Host, Port: b.Port, Rack: b.Rack})
	}
	return batch, nil
}

// createMissingGroups creates the native groups that a fetch has not found, with the settings of the share group. It
// replaces the errors of their deliveries with the results. A heartbeat has normally created these groups, but a native
// client may have deleted them since.
func (call *shareCall) createMissingGroups(ctx context.Context, deliveries []sharequeue.Delivery) {
	var missing []*sharequeue.Delivery
	for i := range deliveries {
		if deliveries[i].Err == sharequeue.ErrNoGroup {
			missing = append(missing, &deliveries[i])
		}
	}
	if len(missing) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, shareSetupTimeout)
	defer cancel()
	a, group := call.api, call.session.group
	settings, settingsErr := a.ShareGroups.Coordinator.ShareSettings(ctx, call.caller.Caller)
	create := func(stream *shard.Stream) error {
		err := settingsErr
		switch {
		case err == nil && slices.Contains(settings.Topics, stream.Config.Name):
			err = a.ShareGroups.createNativeGroup(ctx, stream, group, settings.Values)
		case err == nil, err == groups.ErrNotShareGroup:
			return codes.Errorf(codes.UnknownTopicOrPartition,
				"share group %s does not have topic %s; join the group first",
				group, stream.Config.Name)
		}
		if err != nil { // Clients retry this code.
			return codes.Errorf(codes.NotLeaderOrFollower, "create group %s of topic %s: %v", group, stream.Config.Name,
				err)
		}
		return nil
	}
	results := make(map[*shard.Stream]error)
	for _, d := range missing {
		stream := d.Shard.Stream()
		if _, wasTried := results[stream]; !wasTried {
			results[stream] = create(stream)
		}
		d.Err = results[stream]
	}
}

// encodeDelivery returns the records of d as uncompressed record batches. The result is not nil.
func (call *shareCall) encodeDelivery(d *sharequeue.Delivery) []byte {
	if len(d.Records) == 0 {
		return []byte{}
	}
	payloadBytes := 0
	for i := range d.Records {
		payloadBytes += len(d.Records[i].Payload)
	}
	stream := d.Shard.Stream()
	usesAppendTime := stream.Settings().LogAppendTime
	var encoder kafkabatch.Encoder
	buffer := call.borrow(kafkabatch.EncodedBytesBound(payloadBytes, len(d.Records)))
	encoder.Begin(buffer, int64(d.Records[0].Offset), groups.HistoryEpoch(stream))
	for i := range d.Records {
		r := &d.Records[i]
		encoder.SkipTo(int64(r.Offset))
		encoder.SetTimestampType(usesAppendTime, r.AppendMicros)
		encoder.Add(r.Payload, r.HasAttributes, r.AppendMicros)
	}
	return encoder.Finish()
}

// acquiredRangeBytes is the size of an acquiredRange in a response.
const acquiredRangeBytes = 19

type acquiredRange = kmsg.ShareFetchResponseTopicPartitionAcquiredRecord

// acquiredRanges merges consecutive records with the same number of attempts.
func acquiredRanges(records []queue.Record) (ranges []acquiredRange) {
	for i := range records {
		offset, count := int64(records[i].Offset), int16(min(records[i].Attempts, math.MaxInt16))
		if n := len(ranges); n > 0 && ranges[n-1].LastOffset == offset-1 && ranges[n-1].DeliveryCount == count {
			ranges[n-1].LastOffset = offset
		} else {
			ranges = append(ranges, acquiredRange{FirstOffset: offset, LastOffset: offset, DeliveryCount: count})
		}
	}
	return ranges
}

// A shareFetchResponse is a response that is being built.
type shareFetchResponse struct {
	*kmsg.ShareFetchResponse
	topicPositions     map[[16]byte]int
	partitionPositions map[sharequeue.Key]int // within the partition's topic
	sizeBytes          int                    // an estimate
}

func newShareFetchResponse() *shareFetchResponse {
	return &shareFetchResponse{
		ShareFetchResponse: kmsg.NewPtrShareFetchResponse(),
		topicPositions:     make(map[[16]byte]int),
		partitionPositions: make(map[sharequeue.Key]int),
	}
}

// partition returns the result of a partition, which it adds if necessary. The result is valid until the next call.
func (r *shareFetchResponse) partition(key sharequeue.Key) *kmsg.ShareFetchResponseTopicPartition {
	if _, isListed := r.topicPositions[key.TopicID]; !isListed {
		r.topicPositions[key.TopicID] = len(r.Topics)
		r.Topics = append(r.Topics, kmsg.ShareFetchResponseTopic{TopicID: key.TopicID})
	}
	topic := &r.Topics[r.topicPositions[key.TopicID]]
	if _, isListed := r.partitionPositions[key]; !isListed {
		r.partitionPositions[key] = len(topic.Partitions)
		added := kmsg.ShareFetchResponseTopicPartition{Partition: key.Index, Records: []byte{}} // never null
		added.CurrentLeader.LeaderID, added.CurrentLeader.LeaderEpoch = metadata.NoBrokerID, metadata.NoLeaderEpoch
		topic.Partitions = append(topic.Partitions, added)
		r.sizeBytes += sharePartitionBytes
	}
	return &topic.Partitions[r.partitionPositions[key]]
}
