// Package service is the protocol-neutral request path of the broker. A protocol handler, such as
// package flx or the REST API in package admin, decodes a request, passes it through this package,
// and encodes the result. The package imports no handler, and no codec for requests.
//
// # The path of a request
//
//	step           where                    API
//	authenticate   client's goroutine       Service.Authenticate returns a Session (session.go)
//	authorize      client's goroutine       Session.Resolve, Session.Authorize (authorize.go)
//	validate       client's goroutine       Session.AdmitPublish (admit.go)
//	reserve quota  client's goroutine       Session.AdmitPublish, Session.AdmitCacheWrite (admit.go)
//	compress       client's goroutine       Session.Compress, Session.CompressRun (compress.go)
//	reserve slot   origin core              Batch.Add (publish.go)
//	dispatch       origin to owner core     Dispatcher.SubmitCache, SubmitGroup (operations.go)
//	execute        owner core               the shard
//	complete       owner to origin core     Completer.OnComplete
//
// The origin core is the core of the client's connection. The owner core is the core that runs the
// shard. Publishes, cache operations and group operations all travel between the two in the same
// way, which the type roundTrip implements. Only publishes need a slot.
//
// A handler that has a goroutine per request and no core of its own, as REST does, calls the
// blocking methods in blocking.go and worker.go. They validate, reserve and dispatch with the same code. Such a
// handler authenticates and authorizes each request by itself, against the same auth.Sessions.
//
// Every protocol administers consumer groups and named subscriptions through a [GroupAdmin], which covers all shards
// of a stream. Only the FLX1 requests that name a single shard are submitted directly, like the requests of consumers.
//
// A result is the model.Outcome in the request, or an error. [AppendError], [CacheError] and
// [GroupError] convert an outcome to an [*Error], and each protocol maps its [ErrorKind] to its own codes.
// Errors of the catalog are returned unchanged.
//
// # Threading
//
// The methods of [Service] and [Account] are safe for concurrent use. A [Session] belongs to the
// goroutine that reads its client's requests, except where a method states otherwise. Each
// [Dispatcher] belongs to one core's event loop. A submitted request belongs to this package until
// OnComplete is called. A publish that is admitted without waiting does not allocate or take a mutex
// in this package. It does take mutexes in other packages, notably those of the core's inbox, the
// lane's index and the client's connection. A session charges its tenant's rate quotas to the credit
// of Session.Core; see package flow.
//
// # Invariants
//
//  1. A name is authorized before it is looked up or created. A rejection therefore does not reveal
//     whether the stream or cache exists.
//  2. Cached permissions are valid for one epoch of the session. A client that loses a permission is
//     rejected from its next request on.
//  3. OnComplete is called exactly once per request, on the origin core. A publish holds its slot
//     until then.
//  4. OnTimeout is called at most once, before OnComplete. It means that the outcome is unknown: the
//     shard still has the request and may apply it.
//  5. If a publish requests an ack and has not reached its shard's log within Limits.QueueWait, it
//     is rejected, and none of its records are stored.
//  6. Requests of one kind from one core reach their shard in the order in which they were
//     dispatched, and CancelPoll never overtakes its poll. A poll does not complete while its
//     cancellation is in flight.
//
// # Compression
//
// Admission compares a batch with its stream's compression setting, and discards a body that has another codec. The
// client's goroutine then compresses the records before it submits them, which keeps their order and applies
// backpressure. The tenants take turns with a few compressors, whose encoders are charged to the broker. Temporary
// buffers are charged to the tenant, and the result to the connection's request budget.
//
// A single small record does not shrink. CompressRun therefore merges the consecutive publishes to a shard that one
// read has returned; it never waits for more. The last of them carries all records through the slot and the shard.
// The others share its outcome and its timeout, and each gets its own offset and its own calls of the Handler.
//
// # Quotas
//
// If a publish requests an ack and exceeds the tenant's rate, it is rejected with the time to wait. A
// fire-and-forget publish has already been read when it is counted, so it is let through, and its
// session pauses afterwards until the quota has covered it. With Limits.ShedUnacked it is dropped
// instead. Responses are charged to the delivery rate after they were sent, and subscriptions before
// they write. Stored bytes are compared with their quota once per second. In a cluster, the brokers
// exchange their usage once per second, so that a quota applies to the cluster as a whole.
//
// A principal can have byte rates of its own (rates.go). They apply wherever the rates of its tenant do.
//
// # Limits
//
// The service owns the [Limits] and the [Budgets] of all protocols. A protocol takes [Shares] for each
// connection, and adds a [StallHandler] that ends its slow transfers while other clients wait for memory.
//
// The service keeps accounts for 4,096 tenants and reports 100 of them by name. It tracks the
// rejections of 256 clients. Beyond each of these limits, the rest are counted together.
//
// On a broker with several tenants, a tenant may hold no more of a core's slots than are free
// (slot_shares.go).
//
// # Decisions
//
//   - All publishes that one loop iteration has for another core cross in one ring entry, and return
//     in one. Other requests cross individually, because a poll must be cancelable in order.
//   - Requests join a deadline list in arrival order and share one timeout, so a core needs one timer
//     per list instead of one per request. Publishes join as a whole Batch.
//   - Rates are measured only for tenants that have a limit on them, so that the publishes of other
//     tenants write to no shared memory.
package service
