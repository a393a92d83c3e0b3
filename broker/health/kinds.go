package health

import (
	"slices"
	"time"
)

// A Code names a kind of problem. Codes stay: alerts and scripts are made of them.
type Code string

const (
	CPUStarved        Code = "cpu-starved"
	CoreStalled       Code = "core-stalled"
	DiskLost          Code = "disk-lost"
	DiskCorrupt       Code = "disk-corrupt"
	DiskFull          Code = "disk-full"
	DiskSlow          Code = "disk-slow"
	DiskFilling       Code = "disk-filling"
	ClockSkew         Code = "clock-skew"
	PeerRejected      Code = "peer-rejected"
	NodeDown          Code = "node-down"
	NoQuorum          Code = "no-quorum"
	UnderReplicated   Code = "under-replicated"
	LeaderFlapping    Code = "leader-flapping"
	CertExpiring      Code = "cert-expiring"
	IssuerDown        Code = "issuer-down"
	UDPBlocked        Code = "udp-blocked"
	UDPDrops          Code = "udp-drops"
	NearLimit         Code = "near-limit"
	ShardHot          Code = "shard-hot"
	CoreHot           Code = "core-hot"
	MemoryFull        Code = "memory-full"
	QuotaExceeded     Code = "quota-exceeded"
	ClientRejected    Code = "client-rejected"
	GroupStuck        Code = "group-stuck"
	SubscriberLag     Code = "subscriber-lag"
	RetentionOverrun  Code = "retention-overrun"
	AuditBacklog      Code = "audit-backlog"
	AuthDisabled      Code = "auth-disabled"
	UpgradeIncomplete Code = "upgrade-incomplete"
	ConfigNotApplied  Code = "config-not-applied"
)

// A Kind is one row of the table of problems.
type Kind struct {
	Code                   Code
	Title                  string   // a sentence without names
	Severity               Severity // as a rule
	UrgentWhen             string   // when one that is Soon as a rule is ActNow; empty for never
	Begins, Ends           string
	RaiseAfter, ClearAfter time.Duration // see invariant 1
	Causes                 []Code        // all of them stand above it in Kinds
	Remediation            string        // in a few words; a Problem has the command with its names
	Help                   string        // paragraphs of Markdown

	check func(*evaluation)
}

// CanBeUrgent reports whether a problem of the kind can be ActNow.
func (k *Kind) CanBeUrgent() bool { return k.Severity == ActNow || k.UrgentWhen != "" }

// KindOf returns the row of a code, nil for an unknown one.
func KindOf(code Code) *Kind {
	if i := slices.IndexFunc(Kinds, func(k Kind) bool { return k.Code == code }); i >= 0 {
		return &Kinds[i]
	}
	return nil
}

// HelpPage returns the page of help, as Markdown that reads well as plain text, without a heading.
func (k *Kind) HelpPage() string {
	severity := "act now"
	if k.Severity == Soon {
		if severity = "soon"; k.UrgentWhen != "" {
			severity += "; act now when " + k.UrgentWhen
		}
	}
	return k.Title + ".\n\n- Begins: " + k.Begins + "\n- Ends: " + k.Ends + "\n- Severity: " + severity +
		"\n- Cure: " + k.Remediation + "\n\n" + k.Help + "\n"
}

// debounce is the Hold and the Clear of conditions that can change for one measurement by chance.
const debounce = 2 * Interval

// Kinds is the table of problems, causes above their effects. It is not to be changed.
var Kinds = []Kind{{
	Code: CPUStarved, Title: "A broker is kept from its CPUs", Severity: Soon, check: eachBroker(checkCPUStarved),
	Begins: "more than 5 % of its time is throttled for 4 s, or stolen over about a minute", Ends: "below 2 %",
	RaiseAfter: debounce, ClearAfter: debounce, Remediation: "raise the limit of its cgroup, or move it to another machine",
	Help: `A cgroup with a CPU limit stops all threads for the rest of each 100 ms once
its quota is used. Every ack of that moment waits. Give felix a request and
no limit in Kubernetes, and no CPUQuota in systemd.

Stolen time goes to other guests of the same host. It comes in bursts, so the
average of about a minute counts. Only another machine helps.`,
}, {
	Code: CoreStalled, Title: "A core has work and does none of it", Severity: ActNow, check: eachBroker(checkCoreStalled),
	Begins: "a core, or the writer of a subscription, stands still for 4 s", Ends: "it moves",
	RaiseAfter: Interval, Causes: []Code{CPUStarved}, Remediation: "`felix doctor --bundle FILE`, then restart the broker",
	Help: `This is a fault of felix, unless the machine itself stands still. Nothing that
was acknowledged is lost. After 10 s /live fails, so that systemd or Kubernetes
restart the broker. The trace of the seconds before stays in the data directory
and goes into the bundle: please send that with your report.`,
}, {
	Code: DiskLost, Title: "A disk has come back empty", Severity: Soon, check: checkDiskLost,
	Begins: "a broker without data runs in the place of a member, or a lane was given up",
	Ends:   "the member is removed or back", Remediation: "`felix cluster remove NODE`, and join again",
	Help: `The local disk of a virtual machine is empty after the machine has moved. The
other brokers have every acknowledged record. Look first whether the disk is
only not mounted: then mount it and restart the broker.

Else remove the old member, and let the machine join with a new invitation and
an empty data directory. A broker with cluster_peers does both by itself.`,
}, {
	Code: DiskCorrupt, Title: "A disk has failed or holds damaged records", Severity: Soon, check: eachBroker(checkDiskCorrupt),
	UrgentWhen: "no other copy serves these records", Begins: "an I/O error, or a bad checksum",
	Ends: "the records are healed, restored or given up", Remediation: "heals from copies; alone: `felix wal verify DATA`",
	Help: `Records that do not read back are refused, and all others are served. In a
cluster they are fetched from another copy. Alone, put the file back from a
backup or give the records up with "felix stream trim".

After a failed write or sync the lane stops, and acknowledges nothing more. Read
the kernel's log, repair or replace the disk, and restart the broker.`,
}, {
	Code: DiskFull, Title: "A disk is full", Severity: ActNow, check: eachBroker(checkDiskFull),
	Begins: "appends are refused", Ends: "there is room", ClearAfter: debounce, Remediation: "`felix stream trim STREAM --before AGE`",
	Help: `Publishes to durable streams are refused before anything is written, and clients
try again. Reads go on. Nothing acknowledged is lost, and a restart does not help.

Make the disk larger, delete other files, or trim a stream. Trimming deletes its
oldest records on every copy. Then give the stream a retention.`,
}, {
	Code: DiskSlow, Title: "A disk is slow", Severity: Soon, check: eachBroker(checkDiskSlow),
	UrgentWhen: "it does not answer at all", Begins: "the p99 of syncs is above 2 ms and 5 times the usual, for 30 s",
	Ends: "below 1.5 ms or 3 times the usual, or the broker is drained", RaiseAfter: 30 * time.Second, ClearAfter: debounce,
	Causes: []Code{CPUStarved}, Remediation: "`felix cluster drain NODE`; alone: stop what else writes there",
	Help: `Every ack waits for a sync of its leader's disk. Look for a backup or another
program that writes there, a cloud volume that has used up its burst, or a drive
that is failing. A drained broker leads nothing, so no ack waits for it.

The time that the broker's own load explains is not counted.`,
}, {
	Code: DiskFilling, Title: "A disk will be full within a day", Severity: Soon, check: eachBroker(checkDiskFilling),
	Begins: "full within 24 h at this rate, for 30 s", Ends: "not within 36 h", RaiseAfter: 30 * time.Second, ClearAfter: debounce,
	Remediation: "`felix stream set STREAM --retention AGE`, biggest first",
	Help: `Each stream is expected to grow as it does now until it meets its retention.
The retention that the problem names lets the stream take half of the room that
is left. It deletes nothing now, and older records later.`,
}, {
	Code: ClockSkew, Title: "A clock is wrong", Severity: Soon, check: eachBroker(checkClockSkew),
	Begins: "1 s from the other brokers, or a step of 1 s", Ends: "below 0.5 s", RaiseAfter: Interval, ClearAfter: debounce,
	Remediation: "`chronyc makestep`",
	Help: `Record times, retention, claims and tokens go by the clock. Order and
acknowledgements do not. A broker follows a step by 1 s in 10 s, so that nothing
expires early. If the new time is the right one, a restart takes it at once.`,
}, {
	Code: PeerRejected, Title: "Two brokers do not accept each other", Severity: Soon,
	check:  faultRule("They exchange no records.", "Do what the refusal says.", "felix cluster status"),
	Begins: "a connection between brokers is refused, for 6 s", Ends: "they connect", RaiseAfter: 6 * time.Second,
	Causes: []Code{ClockSkew}, Remediation: "what the refusal says",
	Help: `Brokers accept only present members of their own cluster, one process for each,
and versions that are at most one apart. The problem quotes the reason.`,
}, {
	Code: NodeDown, Title: "A broker is silent", Severity: Soon, check: checkNodeDown,
	Begins: "silent for 5 s; after a planned stop, for 1 min", Ends: "it is heard, or removed",
	Causes: []Code{DiskLost, PeerRejected}, Remediation: "start it; `felix cluster status` says when all copies are whole",
	Help: `The other brokers have taken its lanes over and have every acknowledged record.
One more failure can stop these lanes. A broker that returns catches up by itself.

If its process runs, look whether it is stopped or cut off from the peer ports.
If it is gone for good, "felix cluster remove" it and let another one join.`,
}, {
	Code: NoQuorum, Title: "Lanes have no leader", Severity: ActNow, check: checkNoQuorum,
	Begins: "a lane has no leader for 3 s", Ends: "all have one", RaiseAfter: 3 * time.Second,
	Causes: []Code{DiskCorrupt, NodeDown}, Remediation: "bring back the brokers that it names",
	Help: `A lane needs two of its three copies. Without them its shards take and deliver
nothing. No acknowledged record is lost while the disks are whole. Ask another
broker, too: this one may be the one that is cut off.

"felix cluster recover" goes on without a majority and can lose acknowledged
records. It is for disks that are gone for good.`,
}, {
	Code: UnderReplicated, Title: "Lanes lack copies", Severity: Soon, check: checkUnderReplicated,
	Begins: "a lane is below its copies for 1 min", Ends: "all copies are whole", RaiseAfter: time.Minute,
	Causes: []Code{DiskLost, DiskCorrupt, DiskFull, NodeDown}, Remediation: "wait; it says how long",
	Help: `A copy that is late or new fetches records from the others, at most
copy_bytes_per_sec. Copies of a broker that is away are made elsewhere after
5 minutes, where there is a broker without one and placement is not paused.`,
}, {
	Code: LeaderFlapping, Title: "Leaders are lost again and again", Severity: Soon, check: checkLeaderFlapping,
	Begins: "3 elections in 5 min that nobody asked for", Ends: "fewer than 2, or the broker is drained",
	Causes: []Code{CPUStarved, DiskSlow}, Remediation: "`felix cluster drain NODE`, then mend its disk, CPU or link",
	Help: `Each election holds publishes up for 0.1 to 3 s and empties the shards in memory.
The problem names the broker that has lost its lanes most often, and the likely
cause. Planned stops and moves are not counted.`,
}, {
	Code: CertExpiring, Title: "A certificate expires", Severity: Soon, check: eachBroker(checkCertExpiring),
	UrgentWhen: "2 days are left", Begins: "14 days are left", Ends: "a newer one is read",
	Causes: []Code{ClockSkew}, Remediation: "replace the file; it is read again by itself",
	Help: `No client connects once it has expired. Open connections go on. The broker reads
tls_cert and tls_key every 30 s and on a reload. A certificate that the broker has
made itself is renewed by a restart.`,
}, {
	Code: IssuerDown, Title: "An identity provider does not answer", Severity: Soon,
	check: faultRule("Tokens that it signs with a new key are refused. API keys work.",
		"Look at the way from the broker to the provider.", "felix issuer ls"),
	Begins: "its keys cannot be fetched", Ends: "they are", Remediation: "`felix issuer test URL`",
	Help: `The broker goes on with the keys that it has, and tries again by itself. Look at
DNS, the proxy and the firewall between the broker and the provider.`,
}, {
	Code: UDPBlocked, Title: "UDP does not reach a broker", Severity: Soon, check: eachBroker(checkUDPBlocked),
	Begins: "`felix doctor` has an answer over TCP and none over UDP", Ends: "it has both, or after 1 h",
	Remediation: "open the ports for UDP in the firewall",
	Help: `Clients in other languages speak QUIC only, and cannot connect. The Go client
takes TCP. Only a client can find this out, so run "felix doctor" on its machine,
and again after the change. The rule may be in a cloud's security group, too.`,
}, {
	Code: UDPDrops, Title: "The kernel drops datagrams", Severity: Soon, check: eachBroker(checkUDPDrops),
	Begins: "more than 0.1 % are dropped, for 4 s", Ends: "below 0.02 %", RaiseAfter: debounce, ClearAfter: debounce,
	Causes: []Code{CPUStarved}, Remediation: "`sysctl -w net.core.rmem_max=BYTES`",
	Help: `QUIC sends them again, so nothing is lost, but it slows down. Mostly the socket's
buffer is too small for a burst. The broker asks for a larger one again by itself.
"felix doctor --fix" makes the setting last.`,
}, {
	Code: NearLimit, Title: "A limit is near", Severity: Soon, check: eachBroker(checkNearLimit),
	UrgentWhen: "it is reached", Begins: "clients, streams or open files are above 80 % of their limit", Ends: "below 70 %",
	ClearAfter: debounce, Remediation: "raise the setting that it names",
	Help: `At the limit new ones are refused, and those that exist go on. A count that only
ever rises points to a program that does not close its clients.`,
}, {
	Code: ShardHot, Title: "One shard takes most of a stream's records", Severity: Soon, check: checkShardHot,
	Begins: "5 times its stream's median with its core above 70 %, for 4 s", Ends: "below 3 times, or 50 %",
	RaiseAfter: debounce, ClearAfter: debounce, Remediation: "publish with other keys, or `felix cluster move`",
	Help: `All records of a key go to one shard, and a shard lives on one core. Who may
read the stream is shown the heaviest keys. Choose keys with more values. Records
without a key go to shard 0.`,
}, {
	Code: CoreHot, Title: "One core does most of the work", Severity: Soon, check: eachBroker(checkCoreHot),
	Begins: "one core above 90 % and the others below 50 %, for 4 s", Ends: "below 75 %, or another above 65 %",
	RaiseAfter: debounce, ClearAfter: debounce, Causes: []Code{ShardHot}, Remediation: "`felix cluster move LANE NODE`",
	Help: `Everything on that core waits while the others idle. If it leads several busy
lanes, move one to another broker. If one lane is all of its load, a move only
moves the problem: spread the records over more shards.`,
}, {
	Code: MemoryFull, Title: "Publishes wait for memory", Severity: ActNow, check: eachBroker(checkMemoryFull),
	Begins: "publishes wait for their budget, for 4 s", Ends: "none waits", RaiseAfter: debounce, ClearAfter: debounce,
	Causes: []Code{CoreStalled, DiskSlow, NoQuorum}, Remediation: "raise publish_inflight_bytes",
	Help: `Publishes hold memory until they are answered. When the budget is used, the broker
stops reading, and all publishers wait. Nothing is lost. More memory helps with
many or slow senders of large batches. It does not make a slow disk faster.`,
}, {
	Code: QuotaExceeded, Title: "A tenant is held back by its quota", Severity: Soon, check: eachBroker(checkQuotaExceeded),
	Begins: "its requests wait or are refused, for 4 s", Ends: "they do not", RaiseAfter: debounce, ClearAfter: debounce,
	Remediation: "`felix tenant quota TENANT`",
	Help: `Other tenants are not affected. The command shows what the tenant uses beside what
it may, and its flags change that at once on all brokers.`,
}, {
	Code: ClientRejected, Title: "A client is refused again and again", Severity: Soon, check: eachBroker(checkClientRejected),
	Begins: "one client is refused 10 times in a minute", Ends: "fewer than 3 times, or not for 20 s",
	Causes: []Code{ClockSkew, IssuerDown}, Remediation: "`felix access why WHO ACTION NAME`",
	Help: `Its key has expired or was revoked, or it lacks a right. "felix access why" prints
the command that would give the right. Give it only if the client should have it:
this is also what an intruder looks like.`,
}, {
	Code: GroupStuck, Title: "A consumer group does not finish its records", Severity: Soon,
	check:  eachSubscriber(checkGroupStuck),
	Begins: "its oldest claim is 10 times older than its time, or 3 dead letters come in a minute",
	Ends:   "the claim is finished, and no dead letter of the last minute is left", ClearAfter: debounce,
	Remediation: "`felix group dead-letters ls STREAM GROUP`",
	Help: `A worker that hangs and extends its claim keeps the record for ever: restart it.
A record that fails every attempt becomes a dead letter, which is kept. Mend the
worker, then "felix group dead-letters redrive" hands them out again.`,
}, {
	Code: SubscriberLag, Title: "A subscriber is behind", Severity: ActNow, check: eachSubscriber(checkSubscriberLag),
	Begins: "later than its stream's --max-lag (1 min) and not catching up",
	Ends:   "catching up, or within half of that", ClearAfter: debounce,
	Causes: []Code{CPUStarved, CoreStalled, DiskCorrupt, GroupStuck}, Remediation: "restart it, or give it more workers",
	Help: `Behind is the age of the first record that the subscriber has not been sent. What
waits in the client's own buffers is not seen. One that reads nothing hangs or is
stopped. One that reads less than arrives needs more workers.

For a stream that is read in batches: "felix stream set STREAM --max-lag 25h".`,
}, {
	Code: RetentionOverrun, Title: "Retention is about to delete unread records", Severity: Soon,
	check: eachSubscriber(checkRetentionOverrun), UrgentWhen: "records are being lost",
	Begins: "retention reaches a subscriber within 1 h", Ends: "not within 2 h", ClearAfter: debounce,
	Causes: []Code{SubscriberLag}, Remediation: "`felix stream set STREAM --retention AGE`",
	Help: `Retention does not wait for subscribers. A longer one buys the time to mend the
subscriber, and takes more disk. A subscriber that has missed records is told so.`,
}, {
	Code: AuditBacklog, Title: "The audit trail is behind", Severity: Soon,
	check:  faultRule("Refusals that wait are lost if the broker stops.", "Cure the other problems.", "felix doctor"),
	Begins: "events wait for 10 s", Ends: "they are written", RaiseAfter: 5 * time.Second,
	Causes: []Code{DiskCorrupt, DiskFull, DiskSlow, NoQuorum}, Remediation: "cure the problem above it",
	Help: `The trail is a stream. It needs a disk with room and, in a cluster, a majority.`,
}, {
	Code: AuthDisabled, Title: "A broker asks for no token", Severity: Soon,
	check: faultRule("Anybody can read and delete every stream.", "From the first key on every client needs one.",
		"felix key create admin --role admin"),
	Begins: "other machines reach a broker with --insecure-open", Ends: "there is an identity",
	Remediation: "`felix key create NAME --role admin`",
	Help:        `From the first key on every client needs one. Take the flag out before the next start.`,
}, {
	Code: UpgradeIncomplete, Title: "An upgrade is not finished", Severity: Soon, check: checkUpgradeIncomplete,
	Begins: "versions differ, and no broker has restarted for 1 h", Ends: "they are the same",
	Remediation: "upgrade the broker that it names",
	Help: `Brokers of two versions work together, and new features wait for the last one.
Upgrade one at a time, and wait for "felix cluster status --wait 10m" in between.`,
}, {
	Code: ConfigNotApplied, Title: "The configuration is not the one in force", Severity: Soon,
	check:  eachBroker(checkConfigNotApplied),
	Begins: "a reload has failed, or a change waits for a restart", Ends: "a reload or a restart takes all of it",
	Remediation: "`felixd config check`, then `felixd reload`; a restart for what waits",
	Help:        `A broken file changes nothing. Mend it now: the next restart may not be planned.`,
}}
