// Package broker is the broker as a whole: Config, Start, Close. Felixd, the demo, the tests and every program that embeds
// a broker start here, and here a newcomer begins to read.
//
//	broker, err := felix.Start(ctx, felix.Config{})   // loopback, free ports, a temporary directory
//	defer broker.Close()
//	broker.Addr(), broker.CertificatePEM()            // what a client needs
//
// # The parts
//
// Calls go down only; results come back through interfaces that the lower part declares. layers_test.go holds the table.
//
//	cmd/felixd  cmd/felix            flags, signals, output; cmd/internal/settings reads the configuration
//	   |            |
//	felix        client              the only place where all parts meet; the Go client
//	   |
//	broker/internal/admin                      HTTP: health, metrics, pprof, REST
//	netio                            QUIC and TCP listeners, connections, streams, admission, answers
//	replicate/peer                       TLS between brokers, and the first words of one that joins
//	broker/internal/cluster                a broker among others: who is there, which copies it runs, how they heal
//	broker/internal/catalog                tenants, namespaces, streams, lanes, rights: decided, written, applied
//	replicate/placement              where copies and leaders should be, and the next step towards that
//	broker/health                 the table of problems, the figures that they are judged by, their history
//	broker/internal/auth                   tokens, API keys and certificates become sessions
//	broker/internal/auth/jwks                       the keys of identity providers
//	broker/rbac                 rules, and who may do what by them
//	replicate                        what a shard is: offsets, watermark, folds over its log such as producers
//	replicate              raft for one lane
//	fanout                           subscriptions, one encoded frame for all, rings, slow subscribers
//	wal                              the write-ahead log
//	core                             run loops that own their state, rings between them, slots, timers
//	netio/udp  netio/tcp             sockets under QUIC; TLS over TCP
//	netio/wire  affinity             the protocol; CPUs
//	affinity/machine                 what felix doctor checks of a machine
//
// # The way of a publish
//
//	stream reader (goroutine)   netio: read what is there, parse every whole frame in place
//	                            netio: admit its bytes, or wait; resolve the stream; one run to the session's core
//	core                        core: a slot, or a place among the waiters; the shard is here, or across one ring
//	                            replicate: check, assign offsets, append
//	                            fanout: one shared frame, offered to each subscriber
//	session's core              netio: the answers of a pass leave in one stream write
//	event writer (goroutine)    netio: frames of a subscription, side by side in memory, in one write
//
// # Threads
//
// State has one owner. A core's loop owns its shards, its subscriptions and the slots of its sessions; goroutines of
// connections and of the admin listener only post to it. A method that ends in OffCore, and every method of Broker, may be
// called from any goroutine; other methods of the parts run on their loop. No mutex is taken on the data path.
//
// With CoreShards 0 loops are ordinary goroutines, otherwise each has a thread and a CPU. Both run the same code.
//
// # Clock
//
// Of the broker's packages only this one reads a clock. The parts are given it: a monotonic one for loops, a wall clock
// for append times, both made of Config.Now.
//
// # Files
//
//	DataDir/meta/lock      held while a broker runs
//	DataDir/meta/secret    the keys of stateless resets and Retry tokens derive from it; 0600
//	DataDir/meta/node-id   the name that clients are told
//	DataDir/meta/signing   what the keys of felix's tokens derive from; made with the first identity, 0600
//	DataDir/meta/catalog.journal   the entries that made the catalog
//	DataDir/meta/catalog.end       the revision of its last entry, which proves that none is cut off
//	DataDir/meta/history   figures of a day and problems of a month; what is missing or damaged in it is a gap
//	DataDir/lanes/lane-N/  the log: one directory for each lane, as many as the first start had cores; see package wal
//	DataDir/meta/cluster, node-key   in a cluster: what its nodes share, and what makes this one a member; 0600
//	DataDir/meta/peers               in a cluster: the members' addresses, for refetching a corrupt catalog
//	DataDir/lanes/catalog/           in a cluster: a copy of the lane with the catalog's entries
//	DataDir/stall/         what felixd has recorded of the last stall
//	DataDir/tls/           the development certificate and its key
//	DataDir/admin.sock     the admin listener for the owner of the process, while a broker runs
//
// All are made once, whole or not at all, and survive a power cut. What a start does without one of them, or with one
// that is empty, cut short or changed (TestFiles holds this table):
//
//	file                    missing  empty    cut      changed  another's
//	meta/lock               whole    whole    whole    whole    whole
//	meta/secret             whole    refused  refused  refused  whole
//	meta/node-id            whole    refused  refused  refused  whole
//	meta/catalog.journal    refused  refused  refused  refused  refused
//	meta/history            whole    whole    whole    whole    whole
//	meta/catalog.end        whole    refused  refused  refused  whole
//	lanes                   refused  refused  -        -        refused
//	lanes/lane-0            refused  refused  -        -        refused
//	lanes/lane-0/LOCK       whole    whole    whole    whole    whole
//	lanes/lane-0/END        whole    whole    whole    whole    whole
//	lanes/lane-0/2.seg      partly   partly   partly   partly   refused
//	lanes/lane-0/3.seg      partly   partly   partly   partly   refused
//	lanes/lane-0/f0.spare   whole    whole    whole    whole    whole
//	lanes/lane-0/f1.new     whole    whole    whole    whole    whole
//	tls/cert.pem            whole    whole    whole    whole    whole
//	tls/key.pem             whole    whole    whole    whole    whole
//
// whole: every stream and record is there, and the file is made anew if it is needed. Clients take a broker with another
// secret or node-id for a new one, and have to be given another certificate. refused: the start fails, names the file and
// changes nothing in it; a lane that is gone for good can be given up (Log.AcceptLostLane, lost.go). partly: the broker
// starts; shards refuse the records that are lost and serve the rest. /ready and the log name the file, or for a change in
// a full segment, which a start does not read whole, the refusal of the read.
//
// secret, node-id, signing, cluster and node-key carry a checksum. The table is for a standalone
// broker: a cluster member fetches a missing or corrupt catalog from its peers (refetch.go).
//
// # Invariants
//
//  1. Every part starts after the ones it leans on and ends before them; Close waits for every goroutine of the broker.
//  2. Nothing is shared between two brokers of a process: metrics are in a set of their own, and nothing is global.
//  3. A configuration is checked whole before anything is touched, and every problem is named.
//  4. Whoever connects from another machine has authenticated, unless the command line says --insecure-open. A data
//     directory that has had an identity asks everybody, for good (auth.go).
//
// # Decisions
//
//   - One table (limits.go) has every number that can be set: its checks, felixd's settings and the documents are made of it.
//     The broker itself knows no flags, no environment and no file: that is cmd/internal/settings.
//   - A broker never changes what belongs to the process (GOMEMLIMIT, signals, the working directory): felixd does.
//   - Only felixd leaves a note for the felix command; embedded brokers do not offer themselves.
//
// Start reading at Config, then Start in broker.go, then the doc.go of core and of netio.
//
// # Where to change what
//
//	a publish is refused for lack of room
//	    slot or quota: refuseQueued in netio/waits.go; shard or disk: outcome in netio/answer.go; dropped: netio/shed.go
//	a record becomes durable
//	    writeAndSyncGroup in wal/group_commit.go writes and syncs its commit group
//	a cluster acknowledges, elects, or moves a copy
//	    Lane.stepRaft in replicate/lead.go; Lane.startElection in peers.go; the rules of Next in replicate/placement/next.go
//	add a limit
//	    a field with its default (WithDefaults) where it is used, and its row in limits.go; a Key makes it a setting
//	let a limit reload
//	    Reloads in its row; its user reads Broker.currentConfig, or is told by apply in reload.go
//	add a counter
//	    the method Metrics of the package that counts (netio/stats.go, ...), and its row in metrics_table.go
//	add a problem
//	    its row in broker/health/table.go, its rule beside it; what it needs is measured in monitor_*.go
//	add a REST route
//	    its row in broker/rbac/needs.go, its line in route, broker/internal/admin/admin.go; its function beside its subject
//	say what a request needs
//	    its row in broker/rbac/needs.go
//	add a kind of state
//	    a fold, as in replicate/fold.go; Stream.Open in stream.go makes a shard's folds, applyDurable in durable.go feeds them
package broker
