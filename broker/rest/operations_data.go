package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The operations of the section "Records".
var (
	ListRecords = records.add[None, api.RecordPage](Route{
		Pattern: "GET " + streamPath + "/records",
		Needs:   on("stream", rbac.StreamSubscribe),
		Traits:  ForApplications,
		Summary: "Read or search records",
		Description: `Returns one page of records from all shards, merged by append time. Without
			~offset~ or ~time~, the newest record comes first. With either, the page runs
			forward from that position. A payload is truncated to 128 KiB divided by ~limit~. A
			search reads a limited amount per request, so a page can be empty and still have a
			~next_cursor~. With the header ~Accept: text/event-stream~, the response is a stream
			of server-sent events that carries the newest records once per second and skips
			records that do not fit. A cursor keeps the direction of its scan; repeat ~shard~,
			~key~ and ~find~ with it.`,
		Query: []Parameter{
			{"shard", "integer", "Reads only this shard."},
			{"offset", "integer", `Starts at this offset. If the stream has several shards,
				~shard~ is required.`},
			{"time", "string", `Starts at this append time, in RFC 3339 format. It cannot be
				combined with ~offset~.`},
			{"key", "string", `Returns only records with exactly this key. All shards are
				read, unless ~shard~ is given.`},
			{"find", "string", `Returns only records whose key, headers or payload contain this
				text.`},
			{"limit", "integer", `The maximum number of records, from 1 to 200. The default is 50.`},
			cursorParameter,
		},
	})
	PublishRecord = records.add[api.PublishRequest, api.PublishResponse](Route{
		Pattern: "POST " + streamPath + "/records",
		Needs:   on("stream", rbac.StreamPublish),
		Traits:  ForApplications,
		Summary: "Publish a record",
		Description: `Appends one record to an existing stream and returns its shard and offset
			once it is acknowledged. The limit on the size of a request body also limits the
			record. It fails with ~quota_reached~ if the tenant has used up its quota.`,
		Idempotence: `With ~id~, a repeat within the stream's deduplication window stores nothing, and
			returns 200 with the original position. Without ~id~, a retry after ~unavailable~ or a
			lost response can store the record twice.`,
		Statuses: []int{200, 201},
	})
	GetPayload = records.add[None, Binary](Route{
		Pattern: "GET " + streamPath + "/records/{shard}/{offset}/payload",
		Needs:   on("stream", rbac.StreamSubscribe),
		Traits:  ForApplications,
		Summary: "Download a record's payload",
		Description: `Returns the complete payload of one record. It fails with ~not_found~ if
			the record was deleted or has not been written yet.`,
	})
)

// The operations of the section "Jobs".
var (
	ClaimJobs = jobs.add[api.ClaimRequest, api.ClaimResponse](Route{
		Pattern: "POST " + groupPath + "/claim",
		Needs:   on("group", rbac.GroupConsume),
		Traits:  ForApplications | HasOptionalBody,
		Summary: "Claim jobs",
		Description: `Leases records of a durable stream, and waits for them if ~wait_ms~ is set. A new group starts at
			the oldest record. The body is optional.`,
		Idempotence: "If the response is lost, the jobs are delivered again after their lease.",
	})
	AckJob = jobs.add[api.AckRequest, None](Route{
		Pattern:     "POST " + groupPath + "/ack",
		Needs:       on("group", rbac.GroupConsume),
		Traits:      ForApplications,
		Summary:     "Acknowledge a job",
		Description: "Finishes a job, and responds once that is committed.",
		Idempotence: "A repeated request fails with ~conflict~.",
	})
	NackJob = jobs.add[api.NackRequest, None](Route{
		Pattern:     "POST " + groupPath + "/nack",
		Needs:       on("group", rbac.GroupConsume),
		Traits:      ForApplications,
		Summary:     "Return a job",
		Description: "Delivers the job again after a delay. After its last attempt, it becomes a dead letter.",
		Idempotence: "A repeated request does not count as a further attempt.",
	})
	ExtendLease = jobs.add[api.ExtendRequest, None](Route{
		Pattern:     "POST " + groupPath + "/extend",
		Needs:       on("group", rbac.GroupConsume),
		Traits:      ForApplications,
		Summary:     "Extend the lease of a job",
		Description: "Gives the worker more time. The receipt stays valid.",
		Idempotence: idempotent,
	})
)

// The operations of the section "Values and counters".
var (
	GetValue = cacheEntries.add[None, Binary](Route{
		Pattern:     "GET " + valuePath,
		Needs:       onCacheKey(rbac.CacheRead),
		Traits:      ForApplications,
		Summary:     "Get a value",
		Description: "Returns the value with an ~ETag~, or status 304 if ~If-None-Match~ has that tag.",
		Headers:     []Parameter{{"If-None-Match", "string", "The ~ETag~ of the value that the client has."}},
	})
	PutValue = cacheEntries.add[Binary, None](Route{
		Pattern: "PUT " + valuePath,
		Needs:   onCacheKey(rbac.CacheWrite),
		Traits:  ForApplications,
		Summary: "Put a value",
		Description: `Stores the body and returns its ~ETag~. With ~If-Match~ and one tag, or with ~If-None-Match: *~,
			it fails with ~precondition_failed~ unless the value has that tag or is absent. A body above 64 KiB needs
			~Content-Length~, and may have almost three quarters of ~max_frame_bytes~.`,
		Idempotence: "A repeated conditional request fails, so read the value after a lost response.",
		Query:       []Parameter{{"ttl_ms", "integer", "The time to live. By default, the value does not expire."}},
		Headers:     []Parameter{ifMatchHeader, {"If-None-Match", "string", "~*~ requires that the key is absent."}},
	})
	DeleteValue = cacheEntries.add[None, None](Route{
		Pattern:     "DELETE " + valuePath,
		Needs:       onCacheKey(rbac.CacheWrite),
		Traits:      ForApplications,
		Summary:     "Delete a value",
		Description: "Deletes the value if it exists. ~If-Match~ works as in a put.",
		Idempotence: "Without a condition, it is idempotent.",
		Headers:     []Parameter{ifMatchHeader},
	})
	GetCounter = cacheEntries.add[None, api.Counter](Route{
		Pattern:     "GET " + counterPath,
		Needs:       onCacheKey(rbac.CacheRead),
		Traits:      ForApplications,
		Summary:     "Get a counter",
		Description: "Returns the counter. Counters and values have separate keys.",
	})
	AddToCounter = cacheEntries.add[api.CounterRequest, api.Counter](Route{
		Pattern:     "POST " + counterPath,
		Needs:       onCacheKey(rbac.CacheRead | rbac.CacheWrite),
		Traits:      ForApplications,
		Summary:     "Add to a counter",
		Description: "Adds atomically, and returns the result. A new counter starts at 0.",
		Idempotence: "A retry after ~unavailable~ or a lost response can add twice.",
		Query:       []Parameter{{"ttl_ms", "integer", "The time to live, if the counter has no expiry yet."}},
	})
	DeleteCounter = cacheEntries.add[None, None](Route{
		Pattern:     "DELETE " + counterPath,
		Needs:       onCacheKey(rbac.CacheRead | rbac.CacheWrite),
		Traits:      ForApplications,
		Summary:     "Delete a counter",
		Description: "Deletes the counter if it exists.",
		Idempotence: idempotent,
	})
)
