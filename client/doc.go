// Package client is the Go client for felix, a message broker with streams, work queues and a
// cache. It works with a standalone broker or a cluster, over TLS on TCP or over QUIC.
//
// # Connecting
//
// [Dial] takes one address or a comma-separated list. A [Client] is safe for concurrent use, so
// create one and share it. It discovers the other nodes of a cluster, sends each request to the
// leader of its shard, and reconnects automatically. The CA file verifies the broker's certificate;
// a development broker writes it to tls/cert.pem in its data directory. The token is an API key from
// "felix key create" or a token from an identity provider, and a development broker needs none.
//
//	c, err := client.Dial(ctx, "localhost:5000", client.WithCAFile("ca.pem"), client.WithToken(token))
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//
// # Publishing
//
// A stream is a named log that is split into shards, like a Kafka topic and its partitions. Each
// record has an [Offset] within its shard. Records with the same [Key] go to the same shard and
// keep their order. [Client.Publish] blocks until the broker has acknowledged the record:
//
//	ack, err := c.Publish(ctx, "orders", data, client.Key("customer-1"))
//
// For throughput, use a [Publisher], which keeps many records in flight and batches them:
//
//	p, err := c.Publisher("orders")
//	if err != nil {
//		return err
//	}
//	for _, data := range records {
//		p.PublishAsync(ctx, data, nil)
//	}
//	err = p.Close(ctx) // waits for all acknowledgements and returns the first failure
//
// # Subscribing
//
// Every [Subscription] receives every record, in order per shard. By default it starts with the
// next record that is published, and with [FromEarliest] it starts with the oldest record. To
// continue after a restart of the program, let the broker store the position with [Named], or store
// [Subscription.Cursor] and pass it to [FromCursor].
//
//	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
//	if err != nil {
//		return err
//	}
//	defer sub.Close()
//	for m, err := range sub.All(ctx) {
//		if err != nil {
//			return err // after a *GapError the loop may continue instead
//		}
//		fmt.Println(m.Shard, m.Offset, string(m.Data))
//	}
//
// [Client.SubscribePattern] reads all streams that match a pattern such as "orders.*", including
// streams that are created later, and [Client.ListStreams] lists them.
//
// # Work queues
//
// The consumers of a consumer group share the records of a durable stream: each record is leased
// to one consumer. A record that is not acknowledged is redelivered, and becomes a dead letter
// after too many attempts. See [Group]. [Group.Configure] changes the settings of a group, and [Group.Run]
// runs a pool of workers.
//
//	g, err := c.Group("orders", "billing")
//	defer g.Close()
//	for m, err := range g.Messages(ctx) {
//		if err != nil {
//			return err
//		}
//		if process(m.Context(), m.Data) == nil {
//			err = g.Ack(ctx, m)
//		} else {
//			err = g.Nack(ctx, m, time.Minute) // redeliver in a minute
//		}
//	}
//
// # Cache
//
// A [Cache] is a key-value store with expiry, compare-and-swap, counters and watches.
//
//	sessions := c.Cache("sessions")
//	err := sessions.Put(ctx, "ann", data, time.Hour)
//	value, version, err := sessions.Get(ctx, "ann") // value is nil if the key is absent
//	_, ok, err := sessions.PutIf(ctx, "ann", updated, time.Hour, version)
//
// # Request-reply
//
// [Client.Request] sends a request to one of the clients that run [Client.Serve] for a stream, and
// waits for the reply. The broker stores neither message. An [Envelope] holds the data and headers of each.
//
//	go c.Serve(ctx, "prices", func(ctx context.Context, request client.Envelope) (client.Envelope, error) {
//		price, err := lookUpPrice(ctx, request.Data)
//		return client.Envelope{Data: price}, err
//	})
//	reply, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("coffee")})
//
// # Errors
//
// The client retries temporary failures itself, for 30 s by default (see [Tuning]). Test the errors
// that remain with [errors.Is] and sentinels such as [ErrNotFound], or use [errors.As] to get the
// details in an [Error]. [ErrOutcomeUnknown] needs the most care, because the operation may have
// taken effect.
//
//	switch _, err := c.Publish(ctx, "orders", data); {
//	case err == nil:
//		// The record was stored once.
//	case errors.Is(err, client.ErrOutcomeUnknown):
//		// The record may have been stored. Publishing it again may create a duplicate.
//	default:
//		// The record was not stored.
//	}
//
// # Delivery guarantees
//
//   - Publishes are idempotent by default: the client resends a record after a lost connection or a
//     failover, and the broker stores it once. Records that one goroutine publishes with the same
//     key are stored in call order. [AtLeastOnce], [AtMostOnce] and [NoAck] weaken these guarantees.
//     [Ack] describes how durable an acknowledged record is.
//   - A subscription resumes at the next offset after a lost connection. It never skips records
//     silently: missed records are reported as a [GapError].
//   - A consumer group delivers each record at least once. [Client.Transact] publishes the results of a record
//     and acknowledges it atomically, so that the results are stored exactly once.
//   - Cache writes, counter updates, events and conditional publishes are applied once, even if
//     the client has to resend them.
//   - A request-reply call is never resent if a server may have received it.
//
// # Concurrency and shutdown
//
// [Client], [Publisher], [Group] and [Cache] are safe for concurrent use. A [Subscription] is read
// by one goroutine at a time. A blocking call returns within 100 ms after its context ends or the
// client is closed, even if the broker is unresponsive. The exception is [Client.Serve], which first
// finishes the requests that it has received.
//
// The package has no global state, logs only to the logger given to [WithLogger], and leaves no
// goroutine running after [Client.Close].
//
// # Limits
//
//   - A record or batch must fit into a frame of 16 MiB. A record of a durable stream may have 12 MiB less 64 KiB.
//     A cache value may have 12 MiB, and a request
//     or reply 1 MiB.
//   - The client buffers up to 16 MiB of unacknowledged records per stream. Further publishes block.
//   - Up to 1,024 cache writes, events and conditional publishes are in flight per stream or cache.
//     Further calls block.
//   - A subscription buffers 16 network reads of 4 KiB to 1 MiB each, and a watch buffers 64
//     changes. A slower reader applies backpressure to the broker.
//
// A program that depends on the latency of sequential publishes can run with more timer slack, as
// felixd does (TimerSlackNSec=200us in its systemd unit). That reduced the time until an
// acknowledgement from 62 us to 52 us.
package client
