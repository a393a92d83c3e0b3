package admin

import "felix/broker/api"

var clientOperations = operationGroup{
	title:        "Clients",
	introduction: "These operations show and limit single clients.",
	operations: []operation{{
		route:       "GET /v1/connections",
		summary:     "List all connections",
		description: `Returns the connections of all brokers and protocols.`,
		query:       connectionParameters,
		response:    api.ConnectionList{},
	}, {
		route:       "DELETE /v1/connections/{connection}",
		summary:     "Close any connection",
		description: "Closes a connection on any broker, and returns it. The client may connect again.",
		idempotence: idempotentDelete,
		response:    api.Connection{},
	}, {
		route:       "GET " + tenantPath + "/connections",
		summary:     "List the connections of a tenant",
		description: "Returns the connections on all brokers that have authenticated for the tenant.",
		query:       connectionParameters,
		response:    api.ConnectionList{},
	}, {
		route:       "DELETE " + tenantPath + "/connections/{connection}",
		summary:     "Close a connection of a tenant",
		description: "Closes a connection and returns it. It fails with ~conflict~ if other tenants also use it.",
		idempotence: idempotentDelete,
		response:    api.Connection{},
	}, {
		route:       "GET " + tenantPath + "/identity-quotas",
		summary:     "List the quotas of identities",
		description: "Returns the principals that have a quota.",
		query:       pageParameters,
		response:    api.List[api.IdentityQuota]{},
	}, {
		route:       "POST " + tenantPath + "/identity-quotas",
		summary:     "Set the quota of an identity",
		description: `Changes the given rates, also for open connections. Setting both to 0 removes the quota.`,
		idempotence: idempotent,
		request:     api.IdentityQuota{},
		response:    api.IdentityQuota{},
	}},
}

var connectionParameters = []parameter{
	{"principal", "string", "Returns only the connections of this principal."},
	{"limit", "integer", "The maximum number of items, from 1 to 1,000. The default is 1,000."},
	cursorParameter,
}

var jobOperations = operationGroup{
	title: "Jobs",
	introduction: `These operations consume a work queue through any broker. A receipt fails with ~conflict~ once its
		job was finished or delivered again.`,
	operations: []operation{{
		route:   claimRoute,
		summary: "Claim jobs",
		description: `Leases records of a durable stream, and waits for them if ~wait_ms~ is set. A new group starts at
			the oldest record. The body is optional.`,
		idempotence: "If the response is lost, the jobs are delivered again after their lease.",
		request:     api.ClaimRequest{},
		response:    api.ClaimResponse{},
	}, {
		route:       "POST " + groupPath + "/ack",
		summary:     "Acknowledge a job",
		description: "Finishes a job, and responds once that is committed.",
		idempotence: "A repeated request fails with ~conflict~.",
		request:     api.AckRequest{},
	}, {
		route:       "POST " + groupPath + "/nack",
		summary:     "Return a job",
		description: "Delivers the job again after a delay. After its last attempt, it becomes a dead letter.",
		idempotence: "A repeated request does not count as a further attempt.",
		request:     api.NackRequest{},
	}, {
		route:       "POST " + groupPath + "/extend",
		summary:     "Extend the lease of a job",
		description: "Gives the worker more time. The receipt stays valid.",
		idempotence: idempotent,
		request:     api.ExtendRequest{},
	}},
}

var ifMatchHeader = parameter{"If-Match", "string", "The ~ETag~ that the value must have."}

var cacheEntryOperations = operationGroup{
	title: "Values and counters",
	introduction: `These operations use an existing cache through any broker. A permission on the key or on a prefix
		suffices. Reading a missing key fails with ~not_found~ and the reason ~key_not_found~.
		Each operation also takes the key from the query, as in ~.../values?key=KEY~ and ~.../counters?key=KEY~. Use that
		form for arbitrary keys, because a path cannot carry the keys ~.~, ~..~ and ~/~, or the empty key.`,
	operations: []operation{{
		route:       "GET " + valuePath,
		summary:     "Get a value",
		description: "Returns the value with an ~ETag~, or status 304 if ~If-None-Match~ has that tag.",
		headers:     []parameter{{"If-None-Match", "string", "The ~ETag~ of the value that the client has."}},
		response:    binaryBody{},
	}, {
		route:   putValueRoute,
		summary: "Put a value",
		description: `Stores the body and returns its ~ETag~. With ~If-Match~ and one tag, or with ~If-None-Match: *~,
			it fails with ~precondition_failed~ unless the value has that tag or is absent. A body above 64 KiB needs
			~Content-Length~, and may have almost three quarters of ~max_frame_bytes~.`,
		idempotence: "A repeated conditional request fails, so read the value after a lost response.",
		query:       []parameter{{"ttl_ms", "integer", "The time to live. By default, the value does not expire."}},
		headers:     []parameter{ifMatchHeader, {"If-None-Match", "string", "~*~ requires that the key is absent."}},
		request:     binaryBody{},
	}, {
		route:       "DELETE " + valuePath,
		summary:     "Delete a value",
		description: "Deletes the value if it exists. ~If-Match~ works as in a put.",
		idempotence: "Without a condition, it is idempotent.",
		headers:     []parameter{ifMatchHeader},
	}, {
		route:       "GET " + counterPath,
		summary:     "Get a counter",
		description: "Returns the counter. Counters and values have separate keys.",
		response:    api.Counter{},
	}, {
		route:       "POST " + counterPath,
		summary:     "Add to a counter",
		description: "Adds atomically, and returns the result. A new counter starts at 0.",
		idempotence: "A retry after ~unavailable~ or a lost response can add twice.",
		query:       []parameter{{"ttl_ms", "integer", "The time to live, if the counter has no expiry yet."}},
		request:     api.CounterRequest{},
		response:    api.Counter{},
	}, {
		route:       "DELETE " + counterPath,
		summary:     "Delete a counter",
		description: "Deletes the counter if it exists.",
		idempotence: idempotent,
	}},
}
