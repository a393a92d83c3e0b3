package wire

// Features are the requests, answers and behaviours that a peer serves (broker) or can read (client). The low 32 bits
// are the first word of the handshake, the high 32 bits the second (`_hi`).
type Features uint64

// The features of WIRE.md section 5. FeatureSecondWord is the marker in the first word that says that a second word
// follows.
const (
	FeatureTopology            Features = 0x1
	FeatureRedirect            Features = 0x2
	FeatureCacheDelete         Features = 0x4
	FeatureConsumerGroup       Features = 0x8
	FeatureGroupDeadLetters    Features = 0x10
	FeatureStreamShards        Features = 0x20
	FeatureCacheWatch          Features = 0x40
	FeatureCacheWatchRetained  Features = 0x80
	FeatureCounters            Features = 0x100
	FeatureIdempotentProducer  Features = 0x200
	FeatureCacheShards         Features = 0x400
	FeatureErrorCodes          Features = 0x800
	FeatureShardMoved          Features = 0x1000
	FeatureUnsupported         Features = 0x2000
	FeatureSequenceReused      Features = 0x4000
	FeaturePublishPipeline     Features = 0x8000
	FeatureAtomicCommit        Features = 0x1_0000
	FeatureStreamPublishWindow Features = 0x2_0000
	FeatureShardOwners         Features = 0x4_0000
	FeatureAckOnCommit         Features = 0x8_0000
	FeatureGroupConsumer       Features = 0x10_0000
	FeatureSubscriptionLagged  Features = 0x20_0000
	FeatureGroupSkipped        Features = 0x40_0000
	FeatureGroupPublisher      Features = 0x80_0000
	FeatureGroupAdmin          Features = 0x100_0000
	FeatureCacheConditional    Features = 0x200_0000
	FeatureRecordTimestamps    Features = 0x400_0000
	FeatureGroupClaimControl   Features = 0x800_0000
	FeaturePublishConditional  Features = 0x1000_0000
	FeatureStreamRead          Features = 0x2000_0000
	FeatureSubscribeQueue      Features = 0x4000_0000
	FeatureSecondWord          Features = 0x8000_0000
	FeatureInspect             Features = 0x1 << 32
	FeatureStreamDeleted       Features = 0x2 << 32
	FeaturePublishWidth        Features = 0x4 << 32
	FeatureExplicitShard       Features = 0x8 << 32

	// FeatureRecordKey is felix's own. A client that offers it gets the key with each record of stream_records. A
	// broker does not announce it.
	FeatureRecordKey Features = 0x8000_0000 << 32

	// FeatureGracefulPublishClose is felix's own, and announced only to clients that offer it: the broker ends a publish stream
	// cleanly only behind the answers to everything that it has read there, so that a publish without one was not
	// applied. The client resets its side once it has read them.
	FeatureGracefulPublishClose Features = 0x4000_0000 << 32

	// FeatureFullResponses is felix's own. A client that offers it learns from stream_shards_view why there are no shards,
	// and takes stream_records of up to MaxStreamRecordsBytes, so that every record fits that was published. A broker does not
	// announce it.
	FeatureFullResponses Features = 0x2000_0000 << 32

	// FeatureNamedShard is felix's own, and announced only to clients that offer it: binary publishes may name their
	// shard (FlagPublishShard), and idempotent ones have binary acks like all others. Only publish_refused stays JSON.
	FeatureNamedShard Features = 0x1000_0000 << 32

	// FeatureCalls is felix's own, and announced only to clients that offer it: the broker takes frames with FlagCall.
	FeatureCalls Features = 0x0800_0000 << 32

	// FeatureSharedStream is felix's own, and announced only to clients that offer it: requests to caches, counters and
	// groups, commits, state_get and publish_if may share a stream. Each is carried out as it arrives and answered when it
	// is done, whatever waits before it, so Error.RequestID says which one was refused.
	FeatureSharedStream Features = 0x0400_0000 << 32

	// FeatureBinaryCacheEvents is felix's own. A client that offers it gets the changes of a watch in binary
	// (CacheEvent.AppendFrame). A broker does not announce it.
	FeatureBinaryCacheEvents Features = 0x0200_0000 << 32

	// FeatureIdempotentWrites is felix's own, and announced only to clients that offer it: writes to caches and counters,
	// commits and publish_if may have a IdempotencyKey.
	FeatureIdempotentWrites Features = 0x0100_0000 << 32

	// FeatureConsumers is felix's own, and announced only to clients that offer it: a stream can be a consumer's
	// (GroupConsume). The bit 0x0080_0000 << 32 stood for an incompatible earlier layout of the
	// consumer frames and must not be reused.
	FeatureConsumers Features = 0x0000_0100 << 32

	// FeatureAttributes is felix's own, and announced only to clients that offer it: records may have a key and headers.
	// Publishes that name their shard may bring them (Publish.HasAttributes), publish_if too, and they come back in events
	// (FlagEventAttributes) and stream_records. Other clients get the payloads.
	FeatureAttributes Features = 0x0040_0000 << 32

	// FeatureInlineEvents is felix's own, and announced only to clients that offer it: over QUIC, too, the events of a
	// subscription come on the stream on which it was made (feeds.go).
	FeatureInlineEvents Features = 0x0020_0000 << 32

	// FeatureHeartbeat is felix's own, and announced only to clients that offer it. On a TCP
	// connection whose Auth has HeartbeatMillis, both sides send a heartbeat frame at that interval.
	FeatureHeartbeat Features = 0x0000_2000 << 32

	// FeatureBrokerIdentity is felix's own, and announced only to clients that offer it. AuthOK
	// names the cluster and the node, and the broker rejects an Auth that is meant for another
	// cluster with ReasonWrongBroker.
	FeatureBrokerIdentity Features = 0x0000_1000 << 32

	// FeatureTokenRenewal is felix's own, and announced only to clients that offer it: an Auth on a stream that has
	// authenticated has it go on with another token of the same principal. It is not answered, so it fits between any two
	// frames of any stream.
	FeatureTokenRenewal Features = 0x0010_0000 << 32

	// FeatureIncarnations is a felix extension, announced only to clients that offer it. The broker
	// reports the incarnation of a stream with its offsets, and rejects a request whose
	// Scope.Incarnation is not the current one.
	FeatureIncarnations Features = 0x0000_8000 << 32

	// FeatureExactResults is a felix extension, announced only to clients that offer it. CommitOK
	// names the shard of the event, and a discard may have GroupSettle.MustExist.
	FeatureExactResults Features = 0x0004_0000 << 32
)

// JoinFeatureWords joins the two words of a handshake. The second one is ignored when the first one lacks the marker.
func JoinFeatureWords(low, hi uint32) Features {
	f := Features(low)
	if f.Has(FeatureSecondWord) {
		f |= Features(hi) << 32
	}
	return f
}

// Has reports whether all bits of want are set.
func (f Features) Has(want Features) bool { return f&want == want }

// LowWord returns the first word.
func (f Features) LowWord() uint32 { return uint32(f) }

// HighWord returns the second word, 0 without the marker.
func (f Features) HighWord() uint32 {
	if !f.Has(FeatureSecondWord) {
		return 0
	}
	return uint32(f >> 32)
}

// AdvertisedTo returns what a broker that serves f announces to a client that offered client: the second word goes only to a
// client that set the marker, and the marker only with a second word that is not 0. Whether f has the marker does not
// matter.
func (f Features) AdvertisedTo(client Features) Features {
	if client.Has(FeatureSecondWord) && f>>32 != 0 {
		return f | FeatureSecondWord
	}
	return f & (1<<32 - 1) &^ FeatureSecondWord
}
