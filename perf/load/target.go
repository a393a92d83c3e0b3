package load

import (
	"context"
	"errors"
	"time"
)

// A Target adapts a message broker to the load generator. Its methods must be safe for concurrent
// use.
type Target interface {
	// Info describes the target. The result must not change.
	Info() TargetInfo
	// Open creates the stream that c describes, or opens the existing stream c.Stream. The error
	// wraps ErrNoStream if that stream does not exist.
	Open(ctx context.Context, c Config) (Stream, error)
	// FetchCounters fetches the broker's current metrics. Unsupported counters are omitted, so the
	// map may be empty. An error means that the broker could not be queried.
	FetchCounters(ctx context.Context) (Counters, error)
}

// TargetInfo describes a Target.
type TargetInfo struct {
	BrokerName string // the broker's name and, if known, its version
	// MaxBufferedBytes is the maximum amount of data that can be buffered between Publish and the
	// broker's log: in client queues, flow-control windows and socket buffers. A run without acks
	// must send at least twice this amount.
	MaxBufferedBytes int64
}

// ErrNoStream is returned by Target.Open if the stream named in Config.Stream does not exist.
var ErrNoStream = errors.New("stream not found")

// A Stream is the stream, queue or cache that one run uses. Its methods must be safe for concurrent
// use.
type Stream interface {
	// NewPublisher creates a publisher that uses the given keys and calls reportOutcome once for
	// each batch.
	NewPublisher(ctx context.Context, index int, keys []string, reportOutcome OutcomeFunc) (Publisher, error)
	// Subscribe creates a subscriber. It blocks until every record published afterwards is certain
	// to be delivered. If slow is true, the returned ReceiveFunc is never called.
	Subscribe(ctx context.Context, index int, slow bool) (ReceiveFunc, error)
	// Close closes all publishers, subscribers and connections. It deletes the stream if Open
	// created it.
	Close(ctx context.Context) error
}

// A Publisher sends batches of records. It is used by a single goroutine.
type Publisher interface {
	// Publish starts publishing a batch. It passes batchID to the OutcomeFunc, either before or
	// after it returns. key is an index into the publisher's keys, or -1 for no key. Publish blocks
	// under backpressure and must not retain records.
	Publish(ctx context.Context, batchID, key int, records [][]byte)
	// Flush is called after the last Publish. It blocks until every batch has an outcome and, in a
	// run without acks, until the broker has read all batches. An error means that records may have
	// been lost.
	Flush(ctx context.Context) error
}

// An OutcomeFunc reports the outcome of the batch with the given ID. It must be called exactly once
// per call of Publish, from any goroutine. The time argument is the arrival time of the ack, and is
// ignored for other outcomes.
type OutcomeFunc func(batchID int, o PublishOutcome, at time.Time)

// A PublishOutcome is the result of publishing a batch.
type PublishOutcome struct {
	Status PublishStatus
	Err    error // set if Status is Rejected or OutcomeUnknown
}

// A PublishStatus classifies the outcome of a batch.
type PublishStatus uint8

const (
	SentWithoutAck PublishStatus = iota // passed to the transport without requesting an ack
	Acked                               // acknowledged by the broker
	Rejected                            // certainly not stored by the broker
	OutcomeUnknown                      // may or may not have been stored
)

// A ReceiveFunc blocks until records are available and calls handle for each record, in offset
// order within a shard. It is called by a single goroutine. An error ends the subscription.
type ReceiveFunc func(ctx context.Context, handle func(Record)) error

// A Record is a received record. Payload is valid only until the callback of the ReceiveFunc
// returns.
type Record struct {
	Shard      uint32
	Offset     uint64
	HasOffset  bool // Offset is set, and offsets are consecutive within a shard
	Payload    []byte
	ReceivedAt time.Time // ScenarioQueue: when the consumer received the finished job
}

// A FinalStateChecker is a Stream that can verify the broker's final state against the acknowledged
// operations. Run calls it at the end of each run.
type FinalStateChecker interface {
	// CheckFinalState sets counts.DeadLetters and counts.UnfinishedJobs. It returns an error if the
	// broker's state is inconsistent with the other counts.
	CheckFinalState(ctx context.Context, counts *FinalCounts) error
}

// FinalCounts are the totals of a run that a FinalStateChecker compares with the broker's state.
type FinalCounts struct {
	// These two fields count published records or cache requests.
	AckedRecords, UnknownOutcomeRecords int64
	FinishedJobs                        int64 // jobs that consumers have acknowledged
	DeadLetters, UnfinishedJobs         int64 // set by the FinalStateChecker
}

// A CounterName names a broker metric. Values are cumulative since the broker started, unless noted
// otherwise.
type CounterName string

const (
	ProcessStartTime CounterName = "start_time" // process start in Unix seconds; used to detect a restart
	// AppendedRecords counts the records appended plus the cache requests served.
	AppendedRecords       CounterName = "appended_records"
	DiskSyncs             CounterName = "syncs"         // disk syncs
	CommitGroups          CounterName = "groups"        // commit groups written to the log
	PrezeroedCommitGroups CounterName = "zeroed_groups" // commit groups written to pre-zeroed blocks
	Packets               CounterName = "packets"       // UDP datagrams received and sent
	PacketBytes           CounterName = "packet_bytes"  // payload bytes of those datagrams
	KernelPacketDrops     CounterName = "kernel_drops"  // datagrams dropped because a receive buffer was full
	CPUSeconds            CounterName = "cpu_seconds"   // CPU time of the broker process
	RSSBytes              CounterName = "rss_bytes"     // current resident memory (a gauge)
	SocketBufferBytes     CounterName = "socket_bytes"  // receive buffer size of a socket (a gauge)
)

// Counters is a snapshot of a broker's metrics. A missing key means that the value is unknown.
type Counters map[CounterName]float64

// increaseSince returns how much the named counter has increased since an earlier snapshot. The
// second result is false if either snapshot lacks the counter or the counter was reset.
func (c Counters) increaseSince(before Counters, name CounterName) (float64, bool) {
	now, ok := c[name]
	then, was := before[name]
	return now - then, ok && was && now >= then
}
