package client

import (
	"context"
	"time"

	"felix/netio/wire"
)

// StreamInfo describes the shards of a stream.
type StreamInfo struct {
	Shards int // number of shards
	// Owners lists the broker, or the core of a broker, that owns each shard, in shard order.
	// NodeID and Addr are empty if the broker did not report them. The caller must not modify the
	// slice.
	Owners []ShardOwner
}

// A ShardOwner identifies the broker that leads a shard, by node ID and address.
type ShardOwner = wire.ShardOwner

// StreamInfo fetches the shard count and shard owners of a stream in the client's namespace. It
// blocks until the broker responds or the context ends. The error is ErrNotFound if the stream does
// not exist.
func (c *Client) StreamInfo(ctx context.Context, stream string) (StreamInfo, error) {
	const op = "stream info"
	t := c.getStreamState(c.config.namespace, stream)
	return retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (StreamInfo, error) {
		r, err := t.getFreshRoute(ctx, op)
		if err != nil {
			return StreamInfo{}, err
		}
		return StreamInfo{Shards: int(r.shardCount), Owners: r.owners}, nil
	})
}

// StreamOptions configures a new stream. The zero value describes a durable stream with one shard.
type StreamOptions struct {
	Shards   uint32        // number of shards, which GrowStream can raise; 0 means 1
	InMemory bool          // keep records only in memory; they are lost when the broker stops
	MaxAge   time.Duration // retention time, at least 1 s; 0 means the broker's setting
	MaxBytes int64         // retention size per shard; 0 means the broker's setting
	// DedupWindow is how long the stream remembers each [ID], in whole seconds from 1 s to 24 h. 0 means 2 min.
	DedupWindow time.Duration
	// LogAppendTime makes Kafka clients see and search the append time of each record instead of its [Timestamp].
	// This client still receives both times.
	LogAppendTime bool
	// Compression makes the broker store the records of all publishers as "zstd", "lz4", "snappy", "gzip" or
	// "uncompressed". A codec needs a durable stream. "" and "producer" keep each batch as it was sent.
	Compression string

	// Compact makes a durable stream remove each record that a later record with the same [Key] supersedes.
	// A publish without a key then fails with ErrInvalid, and [NullValue] deletes a key. If MaxAge and MaxBytes
	// are both 0, no retention applies, not even the broker's. Otherwise retention also deletes current values.
	Compact bool
	// MinCompactionLag is the age below which a record is not compacted.
	MinCompactionLag time.Duration
	// MaxCompactionLag is the age by which a record is compacted. With 0, a shard is compacted only when half
	// of its bytes are uncompacted.
	MaxCompactionLag time.Duration
	// DeleteRetention is how long a tombstone stays after it was first compacted. A subscriber that lags by more
	// misses the deletion, and gets a GapError. 0 means 24 h.
	DeleteRetention time.Duration

	// Tiered uploads the records of a durable stream to the cluster's object store, from which they stay readable
	// until MaxAge or MaxBytes deletes them. It cannot be combined with Compact.
	Tiered bool
	// LocalMaxAge is the age, at least 1 s, at which an uploaded record leaves the brokers' disks. LocalMaxBytes is
	// the size per shard beyond which uploaded records leave them. 0 means no limit other than the size of the disks.
	LocalMaxAge   time.Duration
	LocalMaxBytes int64
}

// CreateStream creates a stream in the client's namespace, and blocks until the broker responds or
// the context ends. It succeeds if the stream already exists with the same options, and fails with
// ErrInvalid if the options differ. If the stream has grown, Shards may be any count from its initial to
// its current count. The error is ErrForbidden if the broker does not let clients
// create streams (it then does not auto-create them either), and ErrUnsupported if the
// broker does not support the request. After ErrOutcomeUnknown, it is safe to repeat the call.
func (c *Client) CreateStream(ctx context.Context, stream string, o StreamOptions) error {
	return c.sendStreamChange(ctx, retryRepeatable, "create", stream, &wire.StreamCreate{
		Scope: c.wireScope(stream), Shards: o.Shards, InMemory: o.InMemory, LogAppendTime: o.LogAppendTime,
		MaxAgeNanos: uint64(o.MaxAge), MaxBytes: uint64(o.MaxBytes), DedupWindowNanos: uint64(o.DedupWindow),
		Compression: o.Compression, Compact: o.Compact, DeleteRetentionNanos: uint64(o.DeleteRetention),
		MinCompactionLagNanos: uint64(o.MinCompactionLag), MaxCompactionLagNanos: uint64(o.MaxCompactionLag),
		Tiered: o.Tiered, LocalMaxAgeNanos: uint64(o.LocalMaxAge), LocalMaxBytes: uint64(o.LocalMaxBytes),
	})
}

// DeleteStream deletes a stream in the client's namespace with all its records, and ends its
// subscriptions with ErrStreamDeleted. The stream is not recreated by a later publish, only by
// CreateStream.
//
// The error is ErrNotFound if the stream does not exist. It is ErrOutcomeUnknown if the response is lost, or if the
// broker could not store the deletion in time. DeleteStream does not repeat the request then, because that could delete
// a new stream with the same name. Other errors and blocking are as for CreateStream.
func (c *Client) DeleteStream(ctx context.Context, stream string) error {
	return c.sendStreamChange(ctx, retryIfNotApplied, "delete", stream, &wire.StreamDelete{Scope: c.wireScope(stream)})
}

// sendStreamChange sends a change of a stream or of a group's settings to the entry broker, with retries. mode is
// retryRepeatable if the request is safe to apply twice, and otherwise retryIfNotApplied.
func (c *Client) sendStreamChange(ctx context.Context, mode retryMode, op, stream string, request wire.Message) error {
	_, err := retry(c, ctx, mode, op, stream, func(ctx context.Context) (*wire.OK, error) {
		if ctx.Err() != nil {
			return nil, contextError(op, stream, ctx)
		}
		conn, err := c.entry().getConn(ctx)
		if err != nil {
			return nil, err
		}
		if mode == retryIfNotApplied {
			m, err := conn.queryOnce(ctx, op, stream, request)
			return expectResponse[*wire.OK](op, stream, m, err)
		}
		m, err := conn.query(ctx, op, stream, request)
		return expectResponse[*wire.OK](op, stream, m, lostResponseToUnknown(ctx, op, stream, err))
	})
	return err
}

func (c *Client) wireScope(stream string) wire.Scope {
	return wire.Scope{TenantID: c.config.tenant, Namespace: c.config.namespace, Stream: stream}
}

// wireScopeWithIncarnation returns the scope for a request whose offsets belong to the given
// incarnation.
func (c *Client) wireScopeWithIncarnation(stream string, incarnation Incarnation) wire.Scope {
	scope := c.wireScope(stream)
	scope.Incarnation = incarnation
	return scope
}
