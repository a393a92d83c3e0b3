// Felix is the command line tool: publish, subscribe, look after streams, try everything out.
//
//	felix demo                            a broker in this process: lone acks, load, a worker that is killed, every record checked
//	felix pub orders hello                publish; without messages the lines of standard input
//	felix sub orders --from earliest      subscribe to all shards; --shard, --count, -o raw|json
//	felix request prices coffee           ask a program that serves the stream
//	felix serve prices -- COMMAND         serve it: each request on standard input, the reply on standard output
//	felix stream create orders --shards 8 streams: create, ls, info, set, rm
//	felix group ls orders                 consumer groups: create, ls, describe, poll, seek, rm, dead-letters
//	felix consume orders --group mail -- COMMAND   work off the records of a stream, together with others
//	felix cache put sessions alice x      caches: get, put, del, keys, watch, create, ls, info, rm; felix counter add, get
//	felix bench pub --batch 64            rates and latencies of a broker, every count checked: pub, e2e, fanout, queue, cache, watch, counter
//	felix subscription ls orders          who subscribes, in which state, how far behind
//	felix wal verify ./felix-data         the log on disk, without a broker: inspect, verify, dump
//	felix key create shop --role publisher   API keys: create, ls, rotate, rm
//	felix access why shop publish orders  rights: grant, revoke, ls, why, deny, undeny
//	felix context add prod --server ...   saved brokers: add, use, ls, rm; felix login, felix whoami
//	felix tenant, issuer, audit, cluster  quotas, identity providers, who did what, the secret that signs
//	felix doctor                          what is wrong, what is at stake, what to type; --only, --fix, --bundle
//	felix top --at 02:50                  problems, streams, subscribers and brokers, live or in the past
//	felix explain subscriber-lag              the page of help of a problem, without a broker
//	felix version
//
// Pub and sub talk to the broker with package client, the stream verbs to its admin listener over HTTP. Without --server
// and --admin the development broker of this user is taken: felixd leaves a note of itself, felix.FindContexts reads it. Where
// several run, what writes must name one. Answers name the broker.
// Every global flag has a twin in the environment (felix --help names them); the flag wins, and both win over the
// context in use (context.go). A user without a credential reaches the admin listener of their broker by its socket.
//
// Bench without --server starts a broker of its own: this program again, as the hidden command bench-broker, so that the CPU of
// broker and generator can be told apart. What it does is package perf/load.
//
// # Output
//
// Results go to standard output, everything else to standard error. Tables are for people: sizes and numbers are
// rounded and grouped. JSON is for programs: its fields and their order are kept by golden tests in testdata.
//
// # Errors and exit codes
//
// An error has three lines: what happened, why with values, what to run next. errors.go makes them from what package client
// and the admin listener answer; no chain of Go errors reaches a person. What
// stands in backquotes can be pasted, a command or flags to add to the one that failed: TestProvokedErrors does it.
//
//	0 ok   1 failure   2 usage   3 not found   4 denied   5 unavailable or time-out   6 conflict
//
// # Ending
//
// Ctrl-C ends sub with 0; a reader that closes the pipe does the same, also while the stream is quiet. Ctrl-C in any
// other command gives up what is not answered, and says so; bench prints what it has measured. A second one ends the process
// at once. Pub first publishes the complete lines that it has read.
//
// A failed write to standard output ends every command with 1 (stdout.go). The only exception is the closed pipe of sub,
// cache watch and cache keys, which change nothing and are meant to be cut off by a reader such as head.
//
// Start reading at run in main.go, then pub.go.
package main
