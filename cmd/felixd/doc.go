// Felixd runs a felix broker.
//
//	felixd                            start on loopback, with a development certificate and no authentication
//	felixd --listen 10.0.0.5:5000     accept remote clients, which need a token (felix key create)
//	felixd --config felix.yaml        read flat YAML keys; flags and the environment override them
//	felixd config show --effective    print every setting with its value and origin
//	felixd config check               validate the configuration without starting
//	felixd config example             print a sample configuration file
//	felixd reload                     make the running broker reread its file and certificates
//
// Every setting of package cmd/internal/settings is a flag, with dashes in place of underscores.
// docs/reference/settings.md lists them. Package broker implements the broker; this command adds only flags,
// signal handling, logging, the startup banner and systemd integration.
//
// # Files
//
// Besides the data directory, felixd writes these files:
//
//   - The ready file (--ready-file) is written when clients can connect. It contains a JSON object
//     with the keys listen, ports, admin, ca_file and pid, among others.
//   - The context file, felix/contexts/local-PID.json in the user's configuration directory, has
//     the same content. The felix CLI uses it to discover local brokers. It is first written before
//     the recovery, with the key starting, and it is removed on a clean shutdown.
//   - When a watchdog detects a stall, goroutine stacks, recent log lines and an execution trace
//     are saved to stall/ in the data directory, for `felix doctor --bundle`. The next stall
//     replaces them if it occurs at least 10 minutes later or after a restart.
//
// # Signals
//
// SIGTERM and SIGINT start a graceful shutdown: the broker rejects new client streams, completes
// the requests that it has accepted, and closes its connections. A second signal terminates the
// process immediately. During startup, the first signal stops the recovery or the wait for other
// brokers. SIGHUP reloads the configuration and logs the result.
//
// # Systemd
//
// If NOTIFY_SOCKET is set, felixd reports its startup progress to systemd and extends the start
// timeout. It notifies systemd when it is ready and when it is stopping. It
// sends watchdog heartbeats as long as the liveness check (/live) passes.
//
// # Exit codes
//
//	0  graceful shutdown, also during startup; all accepted requests were completed
//	1  startup or shutdown failed; standard error has one line per error
//	2  invalid command line
//	78 this build does not support the cluster version of the data directory
package main
