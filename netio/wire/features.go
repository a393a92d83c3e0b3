package wire

// Features is a bit set of optional requests, responses and behaviours. In the handshake, a client
// offers the features that it understands and the broker advertises the features that it serves.
// The low and high 32 bits are sent as separate JSON fields, called the first and the second word.
type Features uint64

// The features of the published protocol. Each comment lists the messages, fields or behaviour that
// the feature enables.
const (
	FeatureTopology            Features = 0x1         // Topology
	FeatureRedirect            Features = 0x2         // NotLeader
	FeatureCacheDelete         Features = 0x4         // CacheDelete
	FeatureConsumerGroup       Features = 0x8         // polling a group, and acking or nacking its records
	FeatureGroupDeadLetters    Features = 0x10        // listing, discarding and redriving dead letters
	FeatureStreamShards        Features = 0x20        // StreamShards
	FeatureCacheWatch          Features = 0x40        // CacheWatch
	FeatureCacheWatchRetained  Features = 0x80        // CacheWatch.Retained
	FeatureCounters            Features = 0x100       // CounterAdd and CounterGet
	FeatureIdempotentProducer  Features = 0x200       // ProducerInit, PublishIdempotent and PublishRefused
	FeatureCacheShards         Features = 0x400       // CacheShards
	FeatureErrorCodes          Features = 0x800       // the code, retry class and detail of an Error
	FeatureShardMoved          Features = 0x1000      // ShardMoved
	FeatureUnsupported         Features = 0x2000      // Unsupported, instead of closing the stream
	FeatureSequenceReused      Features = 0x4000      // RefusalSequenceReused
	FeaturePublishPipeline     Features = 0x8000      // acks in request order, and AuthOK.PublishWindow
	FeatureAtomicCommit        Features = 0x1_0000    // Commit and StateGet
	FeatureStreamPublishWindow Features = 0x2_0000    // a publish window per stream instead of per connection
	FeatureShardOwners         Features = 0x4_0000    // ShardOwners
	FeatureAckOnCommit         Features = 0x8_0000    // acks only after the records are written
	FeatureGroupConsumer       Features = 0x10_0000   // GroupPoll.Consumer and GroupPoll.Reclaim
	FeatureSubscriptionLagged  Features = 0x20_0000   // SubscriptionLagged
	FeatureGroupSkipped        Features = 0x40_0000   // GroupRecord.SkippedBefore
	FeatureGroupPublisher      Features = 0x80_0000   // GroupRecord.Publisher
	FeatureGroupAdmin          Features = 0x100_0000  // seeking, describing and deleting a group
	FeatureCacheConditional    Features = 0x200_0000  // CachePutIf, CacheDeleteIf and CacheValue.Version
	FeatureRecordTimestamps    Features = 0x400_0000  // OffsetForTime and GroupRecord.TimestampMicros
	FeatureGroupClaimControl   Features = 0x800_0000  // GroupExtend, dead-lettering, nack delays and claim durations
	FeaturePublishConditional  Features = 0x1000_0000 // PublishIf and Commit.ExpectedOffset
	FeatureStreamRead          Features = 0x2000_0000 // StreamRead
	FeatureSubscribeQueue      Features = 0x4000_0000 // Subscribe.QueueCapacity
	FeatureSecondWord          Features = 0x8000_0000 // marks that the handshake has a second feature word
	FeatureInspect             Features = 0x1 << 32   // ShardInspect and SubscriptionsList
	FeatureStreamDeleted       Features = 0x2 << 32   // StreamDeleted
	FeaturePublishWidth        Features = 0x4 << 32   // PublishWidth
	FeatureExplicitShard       Features = 0x8 << 32   // the Shard field of JSON publishes, Commit and StateGet
)

// The features that are felix extensions. The broker advertises them only to clients that offer
// them.
const (
	// FeatureRecordKey makes the broker include each record's key in a StreamRecords response.
	// Clients offer it; the broker does not advertise it.
	FeatureRecordKey Features = 0x8000_0000 << 32

	// FeatureGracefulPublishClose guarantees that the broker closes a publish stream cleanly only
	// after responding to every publish that it has read from the stream. A publish without a
	// response was therefore not applied and is safe to resend. The client resets its side of the
	// stream after reading the responses.
	FeatureGracefulPublishClose Features = 0x4000_0000 << 32

	// FeatureExtendedResponses lets the broker send two responses that published clients cannot
	// read: a StreamShardsView with the error that explains a shard count of 0, and a StreamRecords
	// of up to MaxStreamRecordsBytes, which fits any published record. Clients offer it; the broker
	// does not advertise it.
	FeatureExtendedResponses Features = 0x2000_0000 << 32

	// FeatureBinaryPublishShard lets a binary publish specify its shard (FlagPublishShard). It also
	// makes the broker respond to idempotent publishes with binary acks instead of JSON, except for
	// PublishRefused.
	FeatureBinaryPublishShard Features = 0x1000_0000 << 32

	// FeatureRequestReply enables request-reply frames (see Call).
	FeatureRequestReply Features = 0x0800_0000 << 32

	// FeatureCallHeaders lets requests and replies have headers (Call.Headers). Clients without the
	// feature receive only the payloads.
	FeatureCallHeaders Features = 0x0000_0200 << 32

	// FeatureMultiplexedRequests lets cache, counter, group, commit, state_get and publish_if
	// requests share a client stream. The broker starts each request on arrival and may respond out
	// of order, so errors carry Error.RequestID.
	FeatureMultiplexedRequests Features = 0x0400_0000 << 32

	// FeatureBinaryCacheEvents makes the broker send the events of a cache watch as binary frames
	// (see CacheEvent.AppendFrame). Clients offer it; the broker does not advertise it.
	FeatureBinaryCacheEvents Features = 0x0200_0000 << 32

	// FeatureIdempotentWrites lets cache writes, counter updates, Commit and PublishIf carry an
	// IdempotencyKey.
	FeatureIdempotentWrites Features = 0x0100_0000 << 32

	// FeaturePushConsumers enables the consumer protocol, in which the broker pushes a group's
	// records over a dedicated client stream (see GroupConsume). The bit 0x0080_0000 << 32 belonged
	// to an earlier, incompatible layout of the consumer frames and must not be reused.
	FeaturePushConsumers Features = 0x0000_0100 << 32

	// FeatureDirectConsumers lets a consumer divide the shards among several client streams (see
	// GroupConsume.Shards).
	FeatureDirectConsumers Features = 0x0000_0400 << 32

	// FeatureGroupLoss enables ConsumerHeader.Loss, ConsumerHeader.Redriven and GroupDetails.LostRecords.
	FeatureGroupLoss Features = 0x0000_0040 << 32

	// FeatureRecordAttributes lets records have a key and headers. Clients send them in PublishIf
	// or in a binary publish that specifies its shard (Publish.HasAttributes), and receive them in
	// event frames (FlagEventAttributes) and StreamRecords. Clients without the feature receive
	// only the payloads.
	FeatureRecordAttributes Features = 0x0040_0000 << 32

	// FeatureDeduplication enables Ack.Duplicates and StreamShardsView.IDShards, which a client needs to
	// publish records with record.IDHeader.
	FeatureDeduplication Features = 0x0000_0800 << 32

	// FeatureDuplicateShards lets Ack.Duplicates refer to originals in other shards.
	FeatureDuplicateShards Features = 0x0000_0010 << 32

	// FeatureCompression lets a client publish compressed batches (Publish.IsCompressed). Together with
	// FeatureRecordAttributes, it lets subscriptions receive them as they are stored (FlagEventCompressed).
	FeatureCompression Features = 0x0000_0020 << 32

	// FeatureInlineEvents makes the broker send a subscription's events on the QUIC stream that
	// carried the Subscribe request, as it always does over TCP, instead of opening a new stream
	// (see Deliver).
	FeatureInlineEvents Features = 0x0020_0000 << 32

	// FeatureHeartbeat enables heartbeats on TCP connections. If Auth has HeartbeatMillis, both
	// sides send a heartbeat frame at that interval.
	FeatureHeartbeat Features = 0x0000_2000 << 32

	// FeatureBrokerIdentity adds the cluster and node IDs to AuthOK. The broker rejects an Auth
	// that is meant for another cluster with ReasonWrongBroker.
	FeatureBrokerIdentity Features = 0x0000_1000 << 32

	// FeatureTokenRenewal lets a client replace the token of an authenticated stream by sending
	// another Auth for the same principal. That Auth has no response, so it can be sent between any
	// two frames of any stream.
	FeatureTokenRenewal Features = 0x0010_0000 << 32

	// FeatureIncarnations makes the broker report a stream's incarnation, which distinguishes it
	// from deleted streams of the same name, along with its offsets. The broker rejects a request
	// whose Scope.Incarnation is not current.
	FeatureIncarnations Features = 0x0000_8000 << 32

	// FeaturePatterns enables StreamList, StreamListWait and SubscriptionEnded.Cause.
	FeaturePatterns Features = 0x0001_0000 << 32

	// FeatureNamedSubscriptions enables NamedRequest and NamedList.
	FeatureNamedSubscriptions Features = 0x0000_4000 << 32

	// FeatureExactResults enables CommitOK.Shard and GroupSettle.MustExist.
	FeatureExactResults Features = 0x0004_0000 << 32

	// FeatureGroupSettings enables GroupConfigure, GroupDeadRead and GroupInfo.Details.
	FeatureGroupSettings Features = 0x0008_0000 << 32

	// FeatureCounterLifecycle enables CounterAdd.TTLMillis, CounterDelete and CounterList.
	FeatureCounterLifecycle Features = 0x0002_0000 << 32

	// FeatureBinaryCacheRequests lets a client send cache and counter requests as binary frames (see
	// AppendCacheFrame). The broker responds to such a request with a binary frame, or with a JSON error.
	FeatureBinaryCacheRequests Features = 0x0000_0080 << 32
)

// JoinFeatureWords combines the two 32-bit feature words of a handshake. It ignores hi unless low
// has FeatureSecondWord set.
func JoinFeatureWords(low, hi uint32) Features {
	f := Features(low)
	if f.Has(FeatureSecondWord) {
		f |= Features(hi) << 32
	}
	return f
}

// Has reports whether all bits of want are set.
func (f Features) Has(want Features) bool { return f&want == want }

// LowWord returns the low 32 bits of f, which are the first feature word of the handshake.
func (f Features) LowWord() uint32 { return uint32(f) }

// HighWord returns the high 32 bits of f, which are the second feature word of the handshake. It
// returns 0 unless FeatureSecondWord is set.
func (f Features) HighWord() uint32 {
	if !f.Has(FeatureSecondWord) {
		return 0
	}
	return uint32(f >> 32)
}

// AdvertisedTo returns the features that a broker serving f advertises to a client that offered the
// given features. The result includes the high word and FeatureSecondWord only if the client set
// FeatureSecondWord and the high word is nonzero. FeatureSecondWord in f itself is ignored.
func (f Features) AdvertisedTo(client Features) Features {
	if client.Has(FeatureSecondWord) && f>>32 != 0 {
		return f | FeatureSecondWord
	}
	return f & (1<<32 - 1) &^ FeatureSecondWord
}
