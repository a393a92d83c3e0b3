package load

import (
	"context"
	"errors"
	"time"
)

// A Target is a broker and a way to it. Its methods may be called from any goroutine.
type Target interface {
	// Info says what is driven. It does not change.
	Info() Info
	// Open makes the stream that c asks for, or looks up the one that it names. An error is ErrNoStream when that is
	// not there.
	Open(ctx context.Context, c Config) (Stream, error)
	// Counters asks the broker. A counter that is not known is left out; a broker that counts nothing returns an empty
	// map. An error means that it could not be asked now.
	Counters(ctx context.Context) (Counters, error)
}

// Info says what a target is.
type Info struct {
	Broker string // name and, where it is known, version
	// BufferBytes bounds what is on its way between Publish and the broker's log when nothing answers: queues of the
	// client, windows of the connections, buffers of the sockets. Runs without acks must send more than twice that.
	BufferBytes int64
}

// ErrNoStream is returned by Target.Open for an existing stream that is not there.
var ErrNoStream = errors.New("there is no such stream")

// A Stream is where the records of one run go. Its methods may be called from any goroutine.
type Stream interface {
	// Publisher makes a publisher that publishes with these keys and gives the outcome of each batch to settle.
	Publisher(ctx context.Context, index int, keys []string, settle Settle) (Publisher, error)
	// Subscribe returns when every record that is published afterwards will be delivered. Receive is never called for a
	// slow subscriber.
	Subscribe(ctx context.Context, index int, slow bool) (Receive, error)
	// Close ends publishers, subscribers and connections, and removes the stream if Open made it.
	Close(ctx context.Context) error
}

// A Publisher publishes for one goroutine.
type Publisher interface {
	// Publish starts to publish records with a key by its number, -1 for none. It blocks while there is no room. The
	// records are the caller's again when it returns. The outcome may come before or after that.
	Publish(ctx context.Context, token, key int, records [][]byte)
	// Flush comes last. It waits until every batch has its outcome and, without acks, until the broker has read all of
	// them. An error says that some may be lost.
	Flush(ctx context.Context) error
}

// Settle takes the outcome of the batch with a token, once for each call of Publish and from any goroutine. at is when
// the answer was there; it does not count where none is owed.
type Settle func(token int, o Outcome, at time.Time)

// An Outcome is how a batch ended.
type Outcome struct {
	Status Status
	Err    error // why it was not acknowledged
}

// A Status is what is known of a batch.
type Status uint8

const (
	Sent     Status = iota // it was handed to the transport, and no answer is owed
	Acked                  // the broker said that it has it
	Rejected               // it is certain that the broker does not have it
	Unknown                // the broker may have it
)

// Receive waits for records and calls take for each that is there, in order per shard. It is called by one goroutine.
// An error ends the subscription.
type Receive func(ctx context.Context, take func(Record)) error

// A Record is one that was received. Payload is valid during the call only.
type Record struct {
	Shard      uint32
	Offset     uint64
	HasOffset  bool // records of a shard have offsets without gaps
	Payload    []byte
	ReceivedAt time.Time // of a job that is finished: when the consumer got it
}

// A Checker is a Stream that keeps something: at the end of a run it is held against what was answered.
type Checker interface {
	// Check fills in what only the broker knows, and returns why its state cannot be right.
	Check(ctx context.Context, books *CheckCounts) error
}

// CheckCounts are what is known of a run's records, jobs or requests.
type CheckCounts struct {
	Acked, Unknown         int64 // published, or answered
	Finished               int64 // jobs that consumers have acked
	DeadLetters, Remaining int64 // jobs; the Checker's part
}

// A Counter is something that a broker counts since its start, unless said otherwise.
type Counter string

const (
	StartTime       Counter = "start_time"       // of the process, seconds since 1970: it changes with a restart
	AppendedRecords Counter = "appended_records" // records taken into logs, and requests to caches that were answered
	Syncs           Counter = "syncs"            // of the disk
	Groups          Counter = "groups"           // writes of the log
	ZeroedGroups    Counter = "zeroed_groups"    // of these into blocks that were written before
	Packets         Counter = "packets"          // UDP datagrams in and out
	PacketBytes     Counter = "packet_bytes"     // their bytes
	KernelDrops     Counter = "kernel_drops"     // datagrams dropped for full receive buffers
	CPUSeconds      Counter = "cpu_seconds"      // of the broker's process
	RSSBytes        Counter = "rss_bytes"        // now
	SocketBytes     Counter = "socket_bytes"     // receive buffer of a socket
)

// Counters is a snapshot. An absent one is not known.
type Counters map[Counter]float64

// since returns c - before, and whether both are known and have not begun anew.
func (c Counters) since(before Counters, name Counter) (float64, bool) {
	now, ok := c[name]
	then, was := before[name]
	return now - then, ok && was && now >= then
}
