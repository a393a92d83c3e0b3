// Package admin implements the broker's HTTP listener. It serves health probes, metrics, profiles, the
// web console, and the REST API for tenants, streams, caches, access control, the cluster and backups.
//
// The request and response types, the error codes and the general conventions are defined in package
// api. This package parses and authorizes requests and passes them to the catalog, to the shards, or
// to the functions in Config. FLX1 traffic does not pass through it. Package httpdata has the handlers
// for records, jobs and cache entries, and package web has the parts that all handlers share.
//
// Start reading at Listen, then router.go, and then a small set of handlers such as tenants.go.
//
// # Startup
//
// A broker listens before it recovers its data. Until Server.Activate, /live returns 200, /ready
// returns 503 with the progress, and every other route returns 503 with the code "starting".
//
// # Routes
//
// Package rest lists all routes with their permissions, and routes.go binds their handlers. Besides the API
// below /v1/, there are these routes:
//
//	GET /                     list of the main routes; a browser is redirected to the console
//	GET /live                 503 only if a restart would help, because an event loop is stalled
//	GET /ready                503 if clients should use another broker
//	GET /ready?in_sync=true   also 503 while a replica on this broker is not in sync
//	GET /metrics              metrics in the Prometheus text format
//	GET /debug/pprof/         profiles
//	GET /debug/log            recent log lines
//	GET /debug/stall?file=F   diagnostics saved when a watchdog last fired
//	GET /console/             the web console; sign-in uses session, authorize/T and redeem/T below it
//
// A broker can have a second Server for applications, which serves only the routes with rest.ForApplications.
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
//  1. Every route states the permission that it needs. Unless the route is public, Server.admit
//     checks that permission before the handler runs. While authentication is off, every caller passes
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
//   - 1,024 console sessions.
//
// # Decisions
//
//   - Console sessions are kept in memory and end with the process. Operators need the console most
//     when the disk is full or the quorum is lost, so sign-in must depend on neither.
//   - A reset sends the previewed offsets back, so the broker stores no preview. "latest" or a time could
//     resolve differently a second time. The query parameters incarnation and revision likewise tie a change
//     to the stream or API key that the user has seen.
//   - A request that deletes or skips data has a dry run, whose token limits the real request (package impact).
//   - A stream or cache is durable unless the request sets durable to false. Such a request may ask for no
//     fsync_mode, no quorum and no replicas. The on_slow of a durable stream defaults to catch_up.
//   - The fields kind, consistency, delivery and region are stored and returned, but have no effect.
//   - The replication factor belongs to the cluster. In a request, replication_factor may have any value up
//     to the cluster's factor, because the published tools send 1 by default. A response has the real number.
package admin
