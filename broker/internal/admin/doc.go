// Package admin implements the broker's HTTP listener. It serves health probes, metrics, profiles, the
// web console, and the REST API for tenants, streams, caches, access control, the cluster and backups.
//
// The request and response types, the error codes and the general conventions are defined in package
// api. This package parses and authorizes requests and passes them to the catalog, to the shards, or
// to the functions in Config. FLX1 traffic does not pass through it.
//
// Start reading at Listen, then Server.registerRoute in auth.go, and then the helpers in rest.go.
//
// # Startup
//
// A broker listens before it recovers its data. Until Server.Activate, /live returns 200, /ready
// returns 503 with the progress, and every other route returns 503 with the code "starting".
//
// # Routes
//
// operations.go describes each route below /v1/, for the OpenAPI document and docs/reference/http-api.md.
//
// Probes and diagnostics:
//
//	GET /                     list of the main routes; a browser is redirected to the console
//	GET /live                 503 only if a restart would help, because an event loop is stalled
//	GET /ready                503 if clients should use another broker
//	GET /ready?in_sync=true   also 503 while a replica on this broker is not in sync
//	GET /metrics              metrics in the Prometheus text format
//	GET /debug/pprof/         profiles
//	GET /debug/log            recent log lines
//	GET /debug/stall?file=F   diagnostics saved when a watchdog last fired
//	GET /v1/status            current problems and metrics
//	GET /v1/history           past problems and metrics
//	GET /v1/problem-kinds     help page for each problem code
//	GET /v1/machine           host checks, for felix doctor
//	POST /v1/udp-probes       a client's report on UDP connectivity
//	GET /v1/openapi.json      OpenAPI description of the /v1 routes
//	GET /console/             the web console; sign-in uses session, authorize/T and redeem/T below it
//
// Broker and cluster:
//
//	/v1/whoami                    GET; the caller's identity and permissions
//	/v1/audit                     GET; the audit log of all tenants, with since=TIME
//	/v1/settings                  GET; this broker's current settings
//	/v1/reload                    POST reloads the configuration; GET is a dry run
//	/v1/storage                   GET; POST .../purge starts a purge
//	/v1/backup                    GET; streams a backup
//	/v1/bucket                    GET; POST .../check, /backup, /take-over and /release
//	/v1/cluster[/lanes/L]         GET; the cluster as this broker sees it
//	/v1/cluster/invitations[/I]   GET, POST; GET, PATCH and DELETE for one invitation
//	/v1/cluster/upgrade           GET; POST finalizes a cluster version
//	/v1/cluster/ca                GET; POST /v1/cluster/rotate-ca starts a rotation
//	/v1/cluster/lanes/L/move, /replication-factor, /recover, /local-denylist, /rotate-secret   POST
//	/v1/shard-moves               GET, POST; DELETE .../T/N/S/SHARD cancels a move
//	/v1/nodes[/N]                 GET; POST .../drain, /undrain and /deregister
//	/v1/placement                 POST .../pause and /resume
//	/v1/shard-assignments         GET
//	/v1/tenants[/T]               GET, POST, DELETE
//
// Below /v1/tenants/T:
//
//	/quota                            GET, PUT, DELETE; includes the current usage
//	/rbac/policies, /rbac/groupings   GET, POST, DELETE; the body contains the rule or role binding
//	/rbac/why                         GET; explains whether an action is allowed
//	/keys[/K]                         GET, POST, DELETE; only the POST returns the key's secret
//	/users[/U]                        GET, POST, DELETE; users with a password
//	/identity-quotas                  GET, POST; the byte rates of principals
//	/connections[/ID]                 GET, DELETE; /v1/connections covers all tenants
//	/denylist                         GET, DELETE; entries are added by POST /refresh-tokens/revoke
//	/idp-issuers[/URL]                GET, POST, DELETE; identity providers
//	/signing-keys[/KID]               GET, POST, DELETE; /.well-known/jwks.json has the public keys
//	/token/exchange, /token/refresh   POST; issue felix tokens
//	/audit                            GET; the tenant's audit log
//	/namespaces[/N]                   GET, POST, DELETE
//
// Below /v1/tenants/T/namespaces/N:
//
//	/caches[/C], /streams[/S]                 GET, POST, PATCH, DELETE
//	[/streams/S]/subscriptions                GET; dropping=true selects subscribers that lost records
//	/streams/S/trim                           POST; deletes the oldest records, or all records
//	/streams/S/records                        GET by offset, time, key or text; POST publishes a record
//	/streams/S/records/SHARD/OFFSET/payload   GET; the complete payload, which a page may truncate
//	/streams/S/groups[/G]                     GET, POST, DELETE; consumer groups
//	/streams/S/groups/G/reset                 GET previews a reset; POST moves the group
//	/streams/S/groups/G/claim                 POST; likewise /ack, /nack and /extend
//	/caches/C/values/K, /caches/C/counters/K  GET, DELETE; PUT for a value, and POST for a counter
//	/kafka-groups/G                           GET; a Kafka group on all its topics, with the owners of the partitions
//	/streams/S/groups/G/dead-letters          GET; POST to /redrive or /discard below it
//
// With "Accept: text/event-stream", /v1/status and the record list continue as server-sent events.
//
// A broker can have a second Server for applications, which registers only the routes of isApplicationRoute.
//
// # Paths
//
// A cache key is arbitrary text, and may come from an application's users. Three rules keep it from changing the
// target of a request:
//
//   - A path with an empty segment, "." or ".." is rejected instead of redirected.
//   - The query parameter key can replace the last segment, because no client or proxy rewrites a query.
//   - Some clients clean a path themselves, and send /caches/C for the key "..". The deletion of a cache
//     therefore needs a body that repeats its name. No other object that can be deleted may be called "..".
//
// If such a client is given the invalid name "..", it can still send the deletion of the stream, namespace or tenant
// above that name. The broker cannot tell this from an intended deletion, unless the final slash remains, as RFC 3986
// requires. api.Client and the console therefore send no path in which a name is empty, "." or "..".
//
// # Threading
//
// net/http runs one goroutine per connection. Handlers call the catalog and the shards, which post the
// work to their event loops. A handler holds no lock while it waits. Apart from connection and limit
// accounting, the only state in this package is the console sessions and a cache of status pages.
//
// # Invariants
//
//  1. Every route has an entry in rbac.RouteRequirements. Unless the route is public, Server.registerRoute
//     checks the requirement before the handler runs. While authentication is off, every caller passes
//     whose account the broker admits. Such a caller can turn it on only by creating an administrator.
//  2. Root and the user who runs the broker always have every permission on the Unix socket. This is
//     how the first administrator is created, and how access is restored after the last is lost.
//  3. A request that a browser marks as cross-site is rejected, whatever its method, unless it is a
//     navigation to the console's static page. Without this check, a page of any web site could send
//     requests to a broker on the user's machine.
//  4. On a loopback listener, the Host header must be an IP address or localhost. This defeats DNS
//     rebinding, in which an attacker points a domain name at 127.0.0.1.
//  5. The error code busy means that nothing was changed, so the request is safe to retry.
//  6. The caller of a running GET response is authorized again twice per second. If that fails, the
//     response ends and nothing more is written (responses.go).
//
// # Limits
//
//   - 64 connections. A further connection evicts an unauthenticated connection if there are more than
//     16, and otherwise a connection of the tenant that has the most. Operators count as one separate
//     tenant. Idle connections close after 60 s. A server for applications has 1,024 connections.
//   - Four GET responses per tenant are built at a time. Unread responses are charged to their tenant
//     and may take 40 MiB or a quarter of the memory budget, whichever is less. Beyond that,
//     the tenant with the most unread bytes loses a connection.
//   - 16 KiB of headers and 64 KiB of body on every route, read within 10 s. Parameters come from the
//     URL only, and multipart bodies are rejected unread. Only the value of a cache can be larger.
//   - 1,000 items per page by default, and at most 10,000.
//   - 60 s for a profile or an execution trace.
//   - 16 open event streams, 3 per client host, and per tenant fewer than are still free.
//     Further clients fall back to polling.
//   - A record search stops after 100,000 records, 32 MiB or 2 s. Eight searches or downloads run
//     concurrently, at most two of them for the same tenant.
//   - 1,024 console sessions.
//
// # Decisions
//
//   - Console sessions are kept in memory and end with the process. Operators need the console most
//     when the disk is full or the quorum is lost, so sign-in must depend on neither.
//   - A live tail polls for the newest records once per second and counts the records that it skips.
//     A subscription could apply backpressure to publishers and would be reported as lagging.
//   - A reset sends the previewed offsets back, so the broker stores no preview. "latest" or a time could
//     resolve differently a second time. The query parameters incarnation and revision likewise tie a change
//     to the stream or API key that the user has seen.
//   - A request that deletes or skips data has a dry run, whose token limits the real request (package impact).
//   - Unknown fields in a body are rejected. Ignoring a misspelled "retention" could lose records.
//   - A stream or cache is durable unless the request sets durable to false. Such a request may ask for no
//     fsync_mode, no quorum and no replicas. The on_slow of a durable stream defaults to catch_up.
//   - The fields kind, consistency, delivery and region are stored and returned, but have no effect.
//   - The replication factor belongs to the cluster. In a request, replication_factor may have any value up
//     to the cluster's factor, because the published tools send 1 by default. A response has the real number.
package admin
