// Package broker runs a felix broker inside a Go program. It is the same broker that felixd runs,
// with streams, work queues and caches, either standalone or as a member of a cluster.
//
//	b, err := broker.Start(ctx, broker.Config{DataDir: "data"})
//	if err != nil {
//		return err
//	}
//	defer b.Close()
//
//	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
//
// Tests can use package felix/client/clienttest, which wraps these steps.
//
// # Configuration
//
// The zero [Config] is valid. The broker then listens on free loopback ports, admits its own user
// and root without credentials, creates a stream on its first publish, and stores its data in a temporary
// directory that [Broker.Close] removes. These fields matter most:
//
//   - DataDir keeps streams and the broker's identity across restarts.
//   - Listen accepts clients from other machines, which then have to authenticate.
//   - TLSCert and TLSKey replace the self-signed development certificate.
//   - Admin enables the HTTP listener for health checks, metrics and the REST API (see package
//     felix/broker/api).
//   - MemoryBudget limits the broker's buffers. The default is a quarter of the available memory.
//   - Logger receives the broker's log. By default nothing is logged.
//
// [Start] validates the whole Config before it changes anything, and reports all problems at once.
// docs/reference/limits.md lists every numeric field with its range and default. [Broker.Reload] applies some
// changes without a restart.
//
// # Startup
//
// [Start] returns after the broker has recovered its data and, in a new cluster, found its peers. The
// admin listener serves /live and /ready meanwhile, and Config.OnStartupProgress receives the
// progress. Cancelling the context stops the recovery without harming the data.
//
// # Shutdown
//
// [Broker.Close] stops the broker without waiting for clients. For a graceful shutdown, call
// [Broker.Drain] first: it transfers leadership to other brokers and completes the requests that
// were already accepted.
//
// # Clusters
//
// [Broker.Invite] turns a standalone broker into the first node of a cluster and returns a join
// token. Another broker joins if [ClusterConfig].Join names a file with that token. Alternatively,
// start all brokers with the same Peers and SecretFile.
//
// # Monitoring and backups
//
// [Broker.Live], [Broker.Problems] and [Broker.WriteMetrics] report the broker's
// state. [Broker.Backup] and [SaveBackup] take an online backup, and [Restore] turns a backup into a
// new data directory.
//
// # Guarantees
//
//  1. All methods of Broker are safe for concurrent use.
//  2. Brokers in the same process share no state, not even metrics.
//  3. A broker reads no flags, environment settings or configuration files. It does not change
//     process-wide state such as GOMEMLIMIT, signal handlers or the working directory.
//  4. Close returns only after all of the broker's goroutines have ended.
//  5. Clients on other machines must authenticate, unless InsecureOpen is set. On Linux, so must other
//     accounts of this machine, unless Auth is AuthAny. Once a data directory has had an identity, such as
//     an API key, all clients must authenticate permanently.
//  6. A data directory in an incompatible format is rejected and left unchanged.
//
// # Terms
//
// A core is one of the broker's event loops. A stream consists of shards, and each shard belongs to
// one core. A lane is a write-ahead log that many shards share; in a cluster, each lane is a Raft
// group. The catalog holds the metadata: tenants, namespaces, streams and permissions.
package broker
