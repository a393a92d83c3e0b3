// Package admin is the broker's HTTP listener for people and machines: health, metrics, profiles, and the REST verbs
// for tenants, namespaces, streams, subscriptions, the cluster, backups, and who may do what.
//
// It owns the listener and the shape of the JSON. It leaves the catalog to replicate, the reasons behind /ready and the
// metrics to whoever starts it. Nothing on the data path passes here.
//
//	GET /live                  503 only where a restart helps: a core stands still
//	GET /ready                 503 when clients should go elsewhere; JSON {ready, reasons, problems}
//	GET /v1/status, /v1/history   problems and figures, now and before; see status.go. POST /v1/udp-probes
//	GET /                      what is here; a browser is sent to the console
//	GET /console/              the console, see console.go; /session, /authorize/T and /redeem/T sign in, see sessions.go
//	GET /v1/problem-kinds      the page of help of each problem
//	GET /metrics               Prometheus text
//	GET /debug/pprof/          profiles
//	GET /debug/log, /debug/stall?file=F   the last lines of the log; what was kept when a watchdog last fired
//	GET /v1/machine            checks of the broker's machine, for felix doctor
//	/v1/tenants[/T]            GET, POST, DELETE
//	/v1/tenants/T/quota        GET, PUT, DELETE; with what the tenant uses
//	/v1/tenants/T/rbac/policies, /rbac/groupings   GET, POST, DELETE; all name the rule in their body
//	/v1/tenants/T/rbac/why     GET; the rule by which somebody may do something, or one that would allow it
//	/v1/tenants/T/keys[/K]     GET, POST, DELETE; API keys, whose text is in the answer to the POST only
//	/v1/tenants/T/denylist       GET, DELETE; POST is /refresh-tokens/revoke
//	/v1/tenants/T/idp-issuers[/URL], /signing-keys[/KID], /.well-known/jwks.json
//	/v1/tenants/T/token/exchange, /token/refresh   POST; tokens of felix, see tokens.go
//	/v1/tenants/T/audit, /v1/audit                 GET; since=TIME
//	/v1/settings               GET; those of this broker, as they are in force
//	/v1/reload                 POST reads them again, GET says what that would do; 409 config_refused changes nothing
//	/v1/whoami                 GET; who asks, and what they may do
//	/v1/openapi.json           GET; all of this for machines
//	/v1/nodes, /v1/shard-assignments, /v1/shard-moves, /v1/placement/   what published tools ask clusters; see nodes.go
//	/v1/cluster[/lanes/L]      GET; the cluster as this broker sees it, see cluster.go
//	/v1/cluster/commands, /recover, /local-denylist   POST
//	/v1/cluster/invitations[/I]                   POST; GET and PATCH for one invitation
//	/v1/backup                 GET; streams a backup
//	/v1/tenants/T/namespaces[/N]                GET, POST, DELETE
//	/v1/tenants/T/namespaces/N/streams[/S]      GET, POST, PATCH, DELETE
//	/v1/tenants/T/namespaces/N/streams/S/trim   POST; deletes the oldest records, or all
//	.../streams/S/records                       GET by offset, time, key or text, see scan.go; POST publishes one
//	.../streams/S/records/SHARD/OFFSET/payload  GET; whole, where a page has its beginning
//	.../streams/S/groups[/G]                    GET, POST, DELETE; consumer groups
//	.../streams/S/groups/G/seek                 POST
//	.../streams/S/groups/G/dead-letters         GET; /redrive and /discard take POST
//	/v1/tenants/T/namespaces/N/caches[/C]       GET, POST, PATCH, DELETE
//	/v1/tenants/T/namespaces/N[/streams/S]/subscriptions      GET; dropping=true for those that lost records
//
// Lists are {items, next_cursor?} and take limit and cursor. A POST answers 201 for what it made and 200 for what
// existed just so; DELETE answers 204. Errors are {code, message}: 400 invalid_request, 401 unauthenticated, 403
// forbidden, 404 not_found, 405 method_not_allowed, 409 conflict, 413 too_large; 503 busy when nothing was done,
// unavailable when that is not known; 429 quota_reached. With Accept: text/event-stream, /v1/status and records
// go on as server-sent events.
//
// # Threads
//
// One goroutine for each connection, by net/http. Handlers call the catalog, which posts to the loops; they hold no
// lock and keep nothing but the console's sessions and the last pages of the status.
//
// # Limits
//
// 64 connections: for another one the oldest goes that has shown no valid token. Tokens keep 48, of one tenant 24.
// Parameters come from the URL alone, and multipart bodies are rejected unread.
// 16 KiB of headers; 64 KiB of body on every route, read within 10 s;
// 1,000 items on a page, 10,000 where limit asks for them. A
// profile or trace runs as long as asked, at most 60 s. Idle connections are closed after 60 s. 16 event streams stay
// open, 3 of one host; others poll. A search stops after 100,000 records, 32 MiB or 2 s, and four run at a time, two of
// them for one tenant. 1,024 sessions.
//
// # Who may come
//
// Each route has a row in rights.Routes, and serve asks for its rights before the handler runs; callerOf is who has
// them. With auth any everybody has all. Whoever comes by the unix socket, and is the owner of the process or root, has
// all, always: so the first administrator is made, and one after the last was lost.
//
// A browser is another way in: a page of any site can send requests to this machine. Requests that
// a browser marks as coming from another site are refused where they change something, and on a loopback
// listener the Host must be an address or localhost, so that a name that an attacker points at 127.0.0.1 opens nothing.
//
// # Decisions
//
//   - Console sessions are in memory and end with the process. Signing in has to work on a full disk and without a
//     majority, which is when people come.
//   - A live tail reads the newest records each second and counts those that it skips. A subscription could hold
//     publishers back, and would be reported as behind.
//   - Unknown fields in a body are refused. A misspelt "durable" that is ignored would lose records.
//   - A POST without durable makes a stream in memory, as the field says; the felix command asks for durable true. fsync_mode is
//     shown and taken for durable streams only. Their on_slow is catch_up where the body names none. A cache is durable
//     unless the body says false, since published tools cannot say anything about it.
//   - Fields that the broker records and does not act on (kind, consistency, delivery, region) are given back as they
//     came. So is replication_factor, but a cluster refuses one that it cannot meet.
//
// Start reading at Listen, then auth.go and rest.go.
package admin
