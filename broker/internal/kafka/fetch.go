package kafka

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"
	"weak"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/fanout"
)

const (
	// maxFetchBytes limits a Fetch response, apart from its first record. The limit is halved, down to
	// minFetchBytes, while it exceeds the connection's share of the response budget or the tenant's delivery
	// quota for one second.
	maxFetchBytes, minFetchBytes = 8 << 20, 64 << 10
	// slowFetchInterval is the time between two requests from which on the cache may drop the tiered records that the
	// first one has asked for. The second one then waits for them for up to maxTierFetchWait, which is the default of
	// Kafka's remote.fetch.max.wait.ms.
	slowFetchInterval, maxTierFetchWait = 3 * time.Second, 500 * time.Millisecond
)

// A fetchAPI serves the Fetch requests of a connection.
type fetchAPI struct {
	socket   *connection.Socket
	client   *connection.Client
	topology *metadata.Topology

	redirects    redirectTable
	fetchSession *fetchSession // nil unless the client has opened one
	// tierMissTime is the time of the last Fetch if that lacked tiered records, and otherwise 0; see Socket.Now.
	tierMissTime time.Duration
	// waitedOnLoop is how long the next request has already waited, if the loop has left it to the reader.
	waitedOnLoop time.Duration
	// recentStreams spares the loop the catalog's lock. The loop confirms and authorizes each stream before its use.
	// The pointers are weak, so that an idle connection keeps no deleted stream in memory.
	recentStreams map[topicKey]weak.Pointer[shard.Stream]
}

// A fetchCall is the state of one Fetch request.
type fetchCall struct {
	api     *fetchAPI
	request *connection.Request
	message *kmsg.FetchRequest

	session *fetchSession
	// shuffled replaces the order of a full request if the broker's own limit cuts the response short. Clients
	// rotate their partitions only for their own limit, if at all, so the last partitions would otherwise starve.
	// It is nil if the client's limits are within the broker's limit.
	shuffled  []*fetchPartition
	hasErrors bool // a partition was rejected before its shard was read

	brokers      *metadata.BrokerList // see brokerList
	shards       *logread.Fetch
	framingBytes int // upper bound of the response without its record batches
	limitBytes   int // limit of all record batches together
}

// A fetchTopic is a topic of a fetchSession.
type fetchTopic struct {
	key            topicKey
	stream         *shard.Stream // nil if the lookup has failed
	code           int16         // the result of the lookup
	isResolved     bool          // used by fetchSession.resolve
	partitionCount int
}

// A responseTopic is a topic with the partitions that a Fetch response includes.
type responseTopic struct {
	key        topicKey
	partitions []*fetchPartition
}

// A topicKey identifies a topic in a request. The version determines which of its fields is set.
type topicKey struct {
	name string
	id   [16]byte
}

// A fetchPartition is a partition of a fetchSession.
type fetchPartition struct {
	*logread.FetchPart
	fetchPartitionKey
	clientOffset int64 // the position that the client has sent last
	clientEpoch  int32 // the leader epoch that the client has sent last

	shard       *shard.Shard // nil if the lookup has failed
	leaderEpoch int32
	code        int16 // takes precedence over the shard's result
	followerID  int32 // if not 0, the current response names this broker instead of returning records
	encodedCode int16 // the error in the current response

	isActive bool            // the partition is in fetchSession.active
	isServed bool            // the current response has records of the partition
	encoded  partitionBounds // in the current response, which may still be discarded
	reported partitionBounds // in the last response that included the partition
}

// namedShard returns the shard that the client has named, even if it may not read at its position. It returns nil if
// the shard is unknown or the client lacks the permission.
func (p *fetchPartition) namedShard() *shard.Shard {
	if p.topic.stream == nil || p.index < 0 || int(p.index) >= len(p.topic.stream.Shards()) {
		return nil
	}
	return p.topic.stream.Shards()[p.index]
}

// partitionBounds holds the log start offset, the last stable offset and the high watermark of a partition.
type partitionBounds struct{ start, stableEnd, end int64 }

func (p *fetchPartition) bounds() partitionBounds {
	return partitionBounds{int64(p.Start), int64(p.StableEnd), int64(p.End)}
}

// unknownBounds is reported with an error.
var unknownBounds = partitionBounds{-1, -1, -1}

// fetch handles a Fetch request. It ignores replica IDs.
func (a *fetchAPI) fetch(ctx context.Context, r *connection.Request) error {
	message := kmsg.NewPtrFetchRequest()
	if err := r.DecodeAfterResponses(ctx, message); err != nil {
		return err
	}
	count := len(message.Topics)
	for i := range message.Topics {
		count += len(message.Topics[i].Partitions)
	}
	if err := connection.CheckReadPartitions(kmsg.Fetch, count); err != nil {
		return err
	}
	f := &fetchCall{api: a, request: r, message: message}
	if isIncrementalFetch(message) {
		session, code := a.continueFetchSession(message)
		if code != codes.None {
			return r.Respond(&kmsg.FetchResponse{ErrorCode: code})
		}
		f.session = session
	} else {
		f.session = a.openFetchSession(message)
	}

	maxWait := max(fetchWait(message)-a.waitedOnLoop, 0)
	a.waitedOnLoop = 0
	if a.client.Session.ChargeDelivery(0) > 0 {
		delay, err := a.client.AwaitDeliveryQuota(ctx, max(maxWait, connection.FetchRetryPause))
		if err != nil {
			return err
		}
		if delay > 0 {
			return f.respondThrottled(delay)
		}
		maxWait = 0
	}

	f.hasErrors = f.session.resolve(a.client, a.topology)
	a.rememberStreams(f.session)
	hasRedirects := f.chooseReplicas(ctx)
	if hasRedirects {
		maxWait = 0
	}
	f.prepare()
	defer f.session.endRequest()
	isSlow := a.tierMissTime != 0 && a.socket.Now()-a.tierMissTime >= slowFetchInterval
	if err := f.awaitRecords(ctx, maxWait); err != nil {
		return err
	}
	if hasRedirects {
		return f.respond(ctx) // A slow object store must not delay the redirect.
	}
	if err := f.awaitTier(ctx, maxWait, isSlow); err != nil {
		return err
	}
	return f.respond(ctx)
}

func fetchWait(message *kmsg.FetchRequest) time.Duration {
	return min(time.Duration(message.MaxWaitMillis)*time.Millisecond, connection.MaxFetchWait)
}

// prepare chooses the limit of the response and the priority of the partitions, and selects their shards.
func (f *fetchCall) prepare() {
	a := f.api
	f.framingBytes = f.session.framingBytes()
	brokerLimit, quotaBytes := int64(maxFetchBytes), a.client.Session.DeliveryBytesPerSec()
	isTooLarge := func(bytes int64) bool {
		return !a.client.Shares.Responses.Fits(bytes) || quotaBytes > 0 && bytes > quotaBytes
	}
	for brokerLimit > minFetchBytes && isTooLarge(brokerLimit) {
		brokerLimit /= 2
	}
	brokerLimit = max(brokerLimit-int64(f.framingBytes), brokerLimit/2)
	brokerLimit = min(brokerLimit, a.client.Session.DeliveryAllowanceBytes()/2) // leaves space for the batch headers
	clientLimit, byPriority := int64(f.message.MaxBytes), f.session.active
	if !isIncrementalFetch(f.message) {
		var partitionLimits int64
		for _, p := range byPriority {
			partitionLimits += int64(p.MaxBytes)
		}
		clientLimit = min(clientLimit, partitionLimits)
		if clientLimit > brokerLimit {
			f.shuffled = shuffled(byPriority)
			byPriority = f.shuffled
		}
	}
	f.limitBytes = int(max(min(clientLimit, brokerLimit), 1))

	parts := make([]*logread.FetchPart, 0, len(byPriority))
	for _, p := range byPriority {
		if p.shard != nil {
			parts = append(parts, p.FetchPart)
		}
	}
	f.shards = f.session.shards
	f.shards.SetReadsUncommitted(f.message.IsolationLevel != readCommitted)
	f.shards.Select(parts)
}

// shuffled returns a copy of list in random order. A fixed rotation could cancel out the rotation of the client.
func shuffled[T any](list []T) []T {
	list = slices.Clone(list)
	rand.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return list
}

func (f *fetchCall) minBytes() int { return min(int(f.message.MinBytes), f.limitBytes) }

// awaitRecords collects the partitions, and waits for up to maxWait while they have less than the request's
// minimum. As in Kafka, it does not wait if a partition has an error.
func (f *fetchCall) awaitRecords(ctx context.Context, maxWait time.Duration) error {
	minBytes := f.minBytes()
	partitionCount := int64(len(f.session.partitions))
	if f.hasErrors || partitionCount == 0 || minBytes <= 0 || maxWait <= 0 {
		return f.collect(ctx)
	}
	if f.session.reservedWaits > 0 {
		return f.shards.CollectOffCore(ctx, minBytes, f.limitBytes, maxWait)
	}
	waits := f.api.client.Shares.ShardWaits
	if waits.TryReserve(partitionCount) {
		defer waits.Release(partitionCount)
		return f.shards.CollectOffCore(ctx, minBytes, f.limitBytes, maxWait)
	}
	// Kafka has no error for an overloaded consumer, so the request polls instead.
	f.api.client.Session.Account.Usage.RecordHit(quota.Memory)
	if err := f.collect(ctx); err != nil || f.shards.FoundRecords() {
		return err
	}
	if !pace.Sleep(ctx, min(maxWait, connection.FetchRetryPause)) {
		return ctx.Err()
	}
	return f.collect(ctx)
}

// awaitTier extends the wait of a request that lacks tiered records in two cases. Busy local partitions must not starve
// the tiered partitions of a slow client. And a request that does not wait for new records still expects the stored
// records, provided that it has no local partition to delay.
func (f *fetchCall) awaitTier(ctx context.Context, maxWait time.Duration, isSlow bool) (err error) {
	isImmediate := maxWait <= 0 || f.message.MinBytes <= 0
	if f.shards.LacksTieredRecords() && (isSlow || isImmediate && f.shards.RemoteParts() == len(f.session.partitions)) {
		err = f.shards.AwaitTierOffCore(ctx, maxTierFetchWait)
	}
	f.api.tierMissTime = 0
	if f.shards.LacksTieredRecords() {
		f.api.tierMissTime = max(f.api.socket.Now(), 1)
	}
	return err
}

// collect gets the current records and offsets of the partitions, without waiting for further records.
func (f *fetchCall) collect(ctx context.Context) error {
	return f.shards.CollectOffCore(ctx, 0, f.limitBytes, 0)
}

// reauthorize rejects the partitions for which the client has lost its permission since the request began.
func (f *fetchCall) reauthorize() {
	if f.api.client.Session.PermissionEpoch() == f.session.permissionEpoch {
		return
	}
	topicCodes := make(map[*fetchTopic]int16)
	for _, p := range f.session.active {
		if p.code != codes.None {
			continue
		}
		if _, isChecked := topicCodes[p.topic]; !isChecked {
			_, err := f.api.client.LookupTopic(&rbac.KafkaFetch, p.shard.Stream().Config.Name)
			topicCodes[p.topic] = codes.Of(err)
		}
		p.code = topicCodes[p.topic]
	}
}

// activateSelected activates the idle partitions that have changed during the collection.
func (f *fetchCall) activateSelected() {
	for _, part := range f.shards.Selected() {
		f.session.activatePart(part)
	}
}

// responseTopics returns the collected partitions that have records, an error, or bounds that the client does not
// know. The partition with the highest priority comes first.
func (f *fetchCall) responseTopics() (topics []responseTopic) {
	byPriority := f.session.active
	if f.shuffled != nil && f.wantedBytes() > f.limitBytes {
		byPriority = f.shuffled
	}
	positions := make(map[*fetchTopic]int)
	for _, p := range byPriority {
		p.isServed = false
		if p.code == codes.None && p.Err == nil && !p.HasRecords() && p.bounds() == p.reported && p.followerID == 0 {
			continue
		}
		i, isListed := positions[p.topic]
		if !isListed {
			i = len(topics)
			positions[p.topic] = i
			topics = append(topics, responseTopic{key: p.topic.key})
		}
		topics[i].partitions = append(topics[i].partitions, p)
	}
	return topics
}

// respond reserves memory for the collected records, and encodes and writes the response.
func (f *fetchCall) respond(ctx context.Context) error {
	buffer := fetchBuffer{share: f.api.client.Shares.Responses}
	defer buffer.release()
	for minCapacityBytes := 0; ; {
		size := f.framingBytes + max(min(f.wantedBytes(), f.limitBytes), minCapacityBytes)
		if !buffer.tryAcquire(size) {
			f.shards.ReleaseFrames() // they would stay in memory for as long as the wait lasts
			if err := buffer.acquire(ctx, size); err != nil {
				return err
			}
			if err := f.collect(ctx); err != nil {
				return err
			}
		}
		f.activateSelected()
		f.reauthorize()
		topics := f.responseTopics()
		encoder := newFetchEncoder(f, buffer.bytes())
		if err := encoder.encode(ctx, topics); err != nil {
			return err
		}
		if int64(max(encoder.sentBytes, encoder.oversizedBytes)) > f.api.client.Session.DeliveryAllowanceBytes() {
			f.shards.ReleaseFrames()
			buffer.release()
			return f.respondOverQuota(ctx)
		}
		minCapacityBytes = encoder.oversizedBytes
		if encoder.isCutShort {
			const growthFactor = 16 // above the usual ratios of compression
			minCapacityBytes = max(minCapacityBytes, min(growthFactor*encoder.capacityBytes, f.limitBytes))
		}
		if minCapacityBytes > 0 {
			continue
		}
		return f.api.socket.WriteResponse(f.finishResponse(encoder, topics))
	}
}

// finishResponse records and charges a response that will be sent, and returns its frame.
func (f *fetchCall) finishResponse(encoder *fetchEncoder, topics []responseTopic) []byte {
	f.shards.ReleaseFrames()
	f.recordRedirects(topics)
	f.session.recordResponse(topics)
	delay := f.api.client.Session.ChargeDelivery(encoder.sentBytes)
	return encoder.finish(connection.DeliveryThrottleMillis(delay))
}

// respondOverQuota pauses, and sends a response without records.
func (f *fetchCall) respondOverQuota(ctx context.Context) error {
	f.api.client.Session.Rates.RecordHit(quota.DeliveryRate)
	if !pace.Sleep(ctx, connection.OverQuotaPause) {
		return ctx.Err()
	}
	return f.respondThrottled(connection.OverQuotaPause)
}

// respondThrottled sends a response without partitions. It cannot open a session, because clients expect all
// partitions in a session's first response.
func (f *fetchCall) respondThrottled(delay time.Duration) error {
	response := &kmsg.FetchResponse{ThrottleMillis: connection.DeliveryThrottleMillis(delay)}
	if isIncrementalFetch(f.message) {
		response.SessionID = f.session.id
	} else if f.session == f.api.fetchSession {
		f.api.closeFetchSession()
	}
	return f.request.Respond(response)
}

// wantedBytes returns the size that the batches can have without the limit of the whole response.
func (f *fetchCall) wantedBytes() (bytes int) {
	for _, part := range f.shards.Selected() {
		bytes += part.Owner.(*fetchPartition).wantedBytes()
	}
	return bytes
}

// readErrorCode returns the code for an error from reading s.
func readErrorCode(s *shard.Shard, err error) int16 {
	if _, ok := errors.AsType[*fanout.CursorError](err); ok {
		return codes.OffsetOutOfRange
	}
	return codes.Of(service.FetchError(s, err))
}
