// Felixd runs a broker.
//
//	felixd                            start with defaults: loopback, development certificate, any token
//	felixd --listen 10.0.0.5:5000     where other machines can connect clients need a token: felix key create
//	felixd --config felix.yaml        flat YAML keys; environment and flags beat it
//	felixd config show --effective    every setting, its value and where that comes from
//	felixd config check               every problem of the configuration, without starting
//	felixd config example             a file to start from
//	felixd reload                     the running broker reads its file and certificates again
//
// The flags are the table of felix/cmd/internal/settings with dashes for underscores; docs/settings.md has it in full. Everything else is
// in package felix: this command adds flags, signals, the banner and the log.
//
// # What it leaves on disk
//
// The data directory; the file of --ready-file, JSON {listen, ports, admin, ca_file, pid}, written once clients can
// connect; and the same JSON as felix/contexts/local-PID.json in the configuration directory of the user, by which
// the command line tool finds a development broker. The last one goes away at a clean end.
//
// When a watchdog fires, stall/ in the data directory gets stacks, the last lines of the log and an execution trace,
// for `felix doctor --bundle`. A stall 10 minutes later, or after a restart, replaces them.
//
// # Signals
//
// SIGTERM and SIGINT drain: new streams are refused, accepted work is finished and answered, connections are closed. A
// second signal ends the process at once. SIGHUP reloads, and logs the outcome.
//
// # Under systemd
//
// With NOTIFY_SOCKET it says when clients can connect and when it drains, and feeds the watchdog while /live is good.
//
// # Exit codes
//
//	0  ended by a signal, everything accepted was finished
//	1  could not start, or could not finish; one sentence for each problem on standard error
//	2  usage
package main
