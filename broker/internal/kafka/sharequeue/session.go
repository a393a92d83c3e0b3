package sharequeue

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/silence"
	"felix/wal/record"
)

const (
	// MaxHeldRecords limits the unacknowledged records of a session. At the limit, fetches return no records.
	MaxHeldRecords = 8192
	// expiredRecordRetention is how long a session remembers a record after its lease has expired. Until the record is
	// redelivered, an acknowledgement still succeeds in that time.
	expiredRecordRetention = time.Minute
	// pruneInterval is the minimum time between two searches for such records.
	pruneInterval = time.Second
)

// Approximate memory of the structures.
const (
	sessionBytes    = 512
	partitionBytes  = 1 << 10 // includes its wait
	heldRecordBytes = 96      // includes the lease, for a delivery of one record
)

// A Key identifies a partition as Kafka clients do.
type Key struct {
	TopicID [16]byte
	Index   int32
}

// A Resolver authorizes the consumer for a partition of a durable stream, and returns its shard. It may block.
type Resolver func(Key) (*shard.Shard, error)

// Config configures a Session. All fields are required.
type Config struct {
	Group    string // a valid name of a native group
	MemberID uint32 // see queue.MemberID

	// The remaining fields describe the connection.
	Context    context.Context // ends with the connection
	Client     *service.Session
	Shares     *service.Shares
	Loop       *core.Loop
	Dispatcher *service.Dispatcher  // of Loop
	Timeout    func() time.Duration // how long a request to a shard may take
	Now        func() time.Duration // a monotonic clock
}

// A Session is the state of one share consumer on one connection. Only StreamIDs is safe for concurrent use.
type Session struct {
	config Config

	partitions map[Key]*partition // the partitions that are subscribed or have held records
	ready      []*partition       // the subscribed partitions without a wait, in the order of their turns
	// skippingSolo holds the waits that ignore the records that must be delivered alone.
	skippingSolo map[*wait]struct{}
	// isSolo means that the consumer holds a record that must be processed alone, or has been chosen to receive one.
	isSolo bool

	heldRecords  int
	heldUntil    time.Duration // the latest deadline of the held records
	lastDelivery time.Duration
	lastPrune    time.Duration
	leaseTime    time.Duration // see LeaseTime

	wake chan struct{} // signaled when a wait has completed

	mu         sync.Mutex
	completed  []*wait        // guarded by mu
	isFetching bool           // guarded by mu
	streams    map[uint64]int // the number of subscribed and resolved partitions by stream ID; guarded by mu
}

type partition struct {
	Key
	shard *shard.Shard // the latest result of the Resolver, or nil

	isSubscribed       bool
	countedStream      uint64 // the key under which Session.streams counts the partition, or 0
	hasWaitReservation bool   // holds one unit of Shares.ShardWaits
	hasSoloReservation bool   // the shard has chosen the consumer for a record that must be delivered alone
	wait               *wait  // nil while the partition is ready
	endedWait          *wait  // the wait that has made the partition ready, until the next claim

	held map[record.Offset]*lease // nil if empty
	// mayHaveSettled means that an earlier acknowledgement has failed with an unknown outcome.
	mayHaveSettled bool
}

// A lease is shared by the held records of one delivery.
type lease struct {
	deliveryID uint64
	duration   time.Duration
	deadline   time.Duration // an upper bound, on the clock of Config.Now
	// minDeadline is a lower bound. It ignores renewals, which may concern only some of the records.
	minDeadline time.Duration
	isOrdered   bool
}

// NewSession returns a session without partitions. The caller must Close it.
func NewSession(config Config) *Session {
	return &Session{
		config: config, partitions: make(map[Key]*partition), skippingSolo: make(map[*wait]struct{}),
		wake: make(chan struct{}, 1), streams: make(map[uint64]int),
	}
}

// PartitionCount returns the number of partitions that are subscribed or have held records. The caller limits it.
func (s *Session) PartitionCount() int { return len(s.partitions) }

// MemoryBytes returns the approximate memory of the session.
func (s *Session) MemoryBytes() int64 {
	return int64(sessionBytes + len(s.partitions)*partitionBytes + s.heldRecords*heldRecordBytes)
}

// LeaseTime returns the shortest lease of the latest fetch that had records, or 0 before the first such fetch.
func (s *Session) LeaseTime() time.Duration { return s.leaseTime }

// StreamIDs returns the streams that the consumer fetches from and was authorized for.
func (s *Session) StreamIDs() []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.streams))
}

// Subscribe adds a partition to those that Fetch reads. The partition need not exist.
func (s *Session) Subscribe(key Key) {
	p := s.partitions[key]
	if p == nil {
		p = &partition{Key: key}
		s.partitions[key] = p
	}
	if !p.isSubscribed {
		p.isSubscribed = true
		s.ready = append(s.ready, p)
	}
}

// Unsubscribe removes partitions from those that Fetch reads. Their held records can still be acknowledged.
func (s *Session) Unsubscribe(keys []Key) {
	if len(keys) == 0 {
		return
	}
	var cleanup tasks
	for _, key := range keys {
		if p := s.partitions[key]; p != nil && p.isSubscribed {
			s.unsubscribe(p, &cleanup)
			s.dropIfUnused(p)
		}
	}
	s.ready = slices.DeleteFunc(s.ready, func(p *partition) bool { return !p.isSubscribed })
	s.post(cleanup)
}

// unsubscribe releases the resources of a subscribed partition. The caller removes p from s.ready.
func (s *Session) unsubscribe(p *partition, cleanup *tasks) {
	p.isSubscribed = false
	s.countStream(p, 0)
	if w := p.wait; w != nil {
		delete(s.skippingSolo, w)
		cleanup.add(w.cancel)
	}
	p.wait = nil
	p.endedWait = nil
	if p.hasWaitReservation {
		p.hasWaitReservation = false
		s.config.Shares.ShardWaits.Release(1)
	}
	if p.hasSoloReservation {
		p.hasSoloReservation = false
		disconnect := &queue.Member{Group: s.config.Group, Op: queue.Disconnect}
		disconnect.MemberID = s.config.MemberID
		cleanup.add(s.submitTask(p.shard, disconnect))
	}
}

func (s *Session) dropIfUnused(p *partition) {
	if len(p.held) > 0 {
		return
	}
	p.held = nil // A map never shrinks.
	if !p.isSubscribed {
		delete(s.partitions, p.Key)
	}
}

// countStream makes s.streams count p for the given stream, or not at all for 0.
func (s *Session) countStream(p *partition, streamID uint64) {
	if p.countedStream == streamID {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if previous := p.countedStream; previous != 0 {
		s.streams[previous]--
		if s.streams[previous] == 0 {
			delete(s.streams, previous)
		}
	}
	if streamID != 0 {
		s.streams[streamID]++
	}
	p.countedStream = streamID
}

// holdsRecords reports whether the consumer may still be processing a record under its lease.
func (s *Session) holdsRecords() bool { return s.heldRecords > 0 && s.config.Now() < s.heldUntil }

// forgetExpiredRecords removes the held records that the consumer has evidently abandoned.
func (s *Session) forgetExpiredRecords() {
	now := s.config.Now()
	if s.heldRecords == 0 || now-s.lastPrune < pruneInterval {
		return
	}
	s.lastPrune = now
	for _, p := range s.partitions {
		s.heldRecords -= len(p.held)
		maps.DeleteFunc(p.held, func(_ record.Offset, l *lease) bool { return now > l.deadline+expiredRecordRetention })
		s.heldRecords += len(p.held)
		s.dropIfUnused(p)
	}
}

// Close ends the session, and releases its records without waiting for the shards. consumerHasStopped is false if the
// consumer may still be processing them.
func (s *Session) Close(consumerHasStopped bool) {
	now := s.config.Now()
	var cleanup tasks
	for _, p := range s.partitions {
		if p.isSubscribed {
			s.unsubscribe(p, &cleanup)
		}
		release := &queue.SettleBatch{Header: s.relayedHeader()}
		for _, offset := range slices.Sorted(maps.Keys(p.held)) {
			if l := p.held[offset]; now < l.deadline && (consumerHasStopped || !l.isOrdered) {
				release.Settlements = appendSettlement(release.Settlements, queue.Nack, offset, l)
			}
		}
		if len(release.Settlements) > 0 {
			cleanup.add(s.submitTask(p.shard, release))
		}
	}
	s.post(cleanup)
}

// relayedHeader returns the header of a request that follows its shard to another leader.
func (s *Session) relayedHeader() queue.Header {
	return queue.Header{
		Group: s.config.Group, ForwardToLeader: true, CallerIdentity: s.config.Client.EncodedIdentity(),
	}
}

// tasks collects work for the connection's loop.
type tasks []func(*core.Loop)

func (t *tasks) add(task func(*core.Loop)) { *t = append(*t, task) }

// submitTask returns a task that submits a request and discards its response.
func (s *Session) submitTask(target *shard.Shard, r queue.Request) func(*core.Loop) {
	op := &service.GroupOperation{Request: r, Shard: target}
	return func(l *core.Loop) { s.config.Dispatcher.SubmitGroupDeferred(l, op, nil) }
}

// post runs tasks in order on the connection's loop, possibly before it returns. They are dropped if the broker is
// closing, and a request that waits for them then ends with its connection.
func (s *Session) post(all tasks) {
	if len(all) == 0 {
		return
	}
	_ = s.config.Loop.PostOffCore(core.Func(func(l *core.Loop) {
		for _, task := range all {
			task(l)
		}
	}))
}

// await blocks until done is closed. It returns false if the request times out or the connection ends first.
func (s *Session) await(done <-chan struct{}, source silence.Source) bool {
	expired := make(chan struct{})
	stop := silence.AfterFunc(s.config.Timeout(), source, func() { close(expired) })
	defer stop()
	select {
	case <-done:
		return true
	case <-expired:
	case <-s.config.Context.Done():
	}
	return false
}
