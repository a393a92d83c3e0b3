// Felix is the command-line client and administration tool for the felix broker.
//
//	felix demo                               run a self-contained demo with a temporary broker
//	felix pub orders hello                   publish arguments or the lines of standard input
//	felix sub orders --from earliest         subscribe to all shards of a stream
//	felix request prices coffee              send a request and print the reply
//	felix serve prices -- COMMAND            handle requests with a command
//	felix stream create orders --shards 8    streams: create, ls, show, set, trim, clear, rm
//	felix group ls orders                    consumer groups and their dead letters
//	felix consume orders --group mail        process records in a consumer group
//	felix cache put sessions alice x         caches; see also felix counter
//	felix bench pub --batch 64               measure throughput and latency
//	felix subscription ls orders             list subscribers and their lag
//	felix wal verify ./felix-data            show, verify or dump the log without a broker
//	felix key create shop --role publisher   API keys: create, ls, rotate, rm
//	felix access why shop publish orders     permissions: grant, revoke, ls, why, deny, undeny
//	felix context add prod --server ...      saved brokers; see also felix login, felix whoami
//	felix tenant, issuer, audit, cluster     quotas, identity providers, audit log, membership
//	felix storage status                     disk use of all lanes; see also felix storage purge
//	felix doctor                             diagnose problems and suggest fixes
//	felix top --at 02:50                     show live or historical status
//	felix explain subscriber-lag             print the help page for a problem code
//	felix version
//
// # Names of commands
//
// A command is a noun followed by a verb. The verb ls lists objects, show prints one object, and rm
// removes one. The verb status reports on a subsystem, which has no name. The parts of an object have
// a noun of their own, as in cache keys rm. A removed command fails with a hint (verbs.go), and
// TestVerbsAreUniform checks the names of new commands.
//
// # Selecting a broker
//
// Data commands such as pub and sub use package client. Management commands use the broker's admin
// listener over HTTP. Every global flag has an environment variable, which felix --help lists. A
// flag overrides its variable, and both override the current context (context.go).
//
// Without --server and --admin, commands use the user's local broker, which they find through the
// discovery file that felixd writes (contexts.Find). If several local brokers are running,
// commands that write must select a broker explicitly. A user without a credential connects to the
// admin listener of a local broker through its Unix socket.
//
// Without --server, felix bench runs a broker in a child process (the hidden command bench-broker),
// so that the CPU use of the broker and the load generator can be measured separately. The load
// generator is package perf/load.
//
// # Output
//
// Results go to standard output, and everything else goes to standard error. Tables are meant for
// people, so their numbers are rounded and grouped. JSON is meant for programs, and the golden files
// in testdata fix its fields and their order.
//
// # Errors and exit codes
//
// An error is printed as three lines: a summary, the cause, and a hint about the next step. errors.go
// builds them from client and admin API errors, so users never see a raw chain of Go errors. Text in
// backquotes is either a complete command or flags to add to the failed command.
// TestErrorMessagesAndHints runs each such hint.
//
//	0 ok   1 failure   2 usage   3 not found   4 denied   5 unavailable or timeout   6 conflict
//
// # Signals and closed pipes
//
// Sub exits with 0 on Ctrl-C or when its reader closes the pipe, even while the stream is idle. In
// other commands, Ctrl-C abandons pending requests and reports the interruption. Bench prints its
// partial results, and pub first publishes the complete lines that it has read. A second Ctrl-C
// terminates the process immediately.
//
// A failed write to standard output makes every command exit with 1 (stdout.go). The only exception
// is a closed pipe in sub, cache watch and cache keys ls, which change nothing and are commonly piped
// to a reader such as head.
//
// Start reading at run in main.go, then pub.go.
package main
