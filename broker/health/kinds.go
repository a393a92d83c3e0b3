package health

import (
	"slices"
	"time"
)

// A Code identifies a kind of problem. Alerts and scripts depend on codes, so they must stay stable.
type Code string

// Problem codes. ProblemKinds describes each of them.
const (
	CPUStarved         Code = "cpu-starved"
	CoreStalled        Code = "core-stalled"
	DiskLost           Code = "disk-lost"
	DiskCorrupt        Code = "disk-corrupt"
	DataKept           Code = "data-kept"
	DiskFull           Code = "disk-full"
	DiskSlow           Code = "disk-slow"
	DiskFilling        Code = "disk-filling"
	ClockSkew          Code = "clock-skew"
	PeerRejected       Code = "peer-rejected"
	NodeDown           Code = "node-down"
	NodeDegraded       Code = "node-degraded"
	NoQuorum           Code = "no-quorum"
	UnderReplicated    Code = "under-replicated"
	LowRedundancy      Code = "low-redundancy"
	MonitoringGap      Code = "monitoring-gap"
	LeaderFlapping     Code = "leader-flapping"
	CertExpiring       Code = "cert-expiring"
	KeyExpiring        Code = "key-expiring"
	IssuerDown         Code = "issuer-down"
	UDPBlocked         Code = "udp-blocked"
	UDPDrops           Code = "udp-drops"
	NearLimit          Code = "near-limit"
	ShardHot           Code = "shard-hot"
	CoreHot            Code = "core-hot"
	Imbalance          Code = "imbalance"
	MemoryFull         Code = "memory-full"
	QuotaExceeded      Code = "quota-exceeded"
	ClientRejected     Code = "client-rejected"
	TransactionOpen    Code = "transaction-open"
	GroupStuck         Code = "group-stuck"
	KeyBlocked         Code = "key-blocked"
	BacklogFull        Code = "backlog-full"
	SubscriberLag      Code = "subscriber-lag"
	RetentionOverrun   Code = "retention-overrun"
	RetentionPaused    Code = "retention-paused"
	RetentionPinned    Code = "retention-pinned"
	CompactionStalled  Code = "compaction-stalled"
	BucketFailing      Code = "bucket-failing"
	BucketNotOwned     Code = "bucket-not-owned"
	ObjectCorrupt      Code = "object-corrupt"
	BackupStale        Code = "backup-stale"
	BackupKeyMissing   Code = "backup-key-missing"
	TieringStalled     Code = "tiering-stalled"
	SweepFailing       Code = "sweep-failing"
	ScrubFailing       Code = "scrub-failing"
	AuditBacklog       Code = "audit-backlog"
	AuthDisabled       Code = "auth-disabled"
	UpgradeIncomplete  Code = "upgrade-incomplete"
	UpgradeUnfinalized Code = "upgrade-unfinalized"
	UpgradeStalled     Code = "upgrade-stalled"
	ConfigNotApplied   Code = "config-not-applied"
)

// A ProblemKind is the alert rule and documentation for one problem code.
type ProblemKind struct {
	Code                    Code
	Title                   string        // generic description that names no object
	Severity                Severity      // default severity; the rule may escalate it to SeverityActNow
	EscalationConditionText string        // describes when the rule escalates; empty if it never does
	RaiseConditionText      string        // describes the condition that raises the problem
	ClearConditionText      string        // describes the condition that clears it
	RaiseAfter              time.Duration // how long the condition must hold
	ClearAfter              time.Duration // how long the condition must be absent
	PossibleCauses          []Code        // codes that must precede this kind in ProblemKinds
	Remediation             string        // short and generic; Problem.SuggestedCommand has the specific command
	Help                    string        // Markdown paragraphs

	check func(*ruleEvaluation)
}

// CanBeUrgent reports whether a problem of this kind can have the severity SeverityActNow.
func (k *ProblemKind) CanBeUrgent() bool {
	return k.Severity == SeverityActNow || k.EscalationConditionText != ""
}

// KindOf returns the ProblemKind for a code, or nil if the code is unknown.
func KindOf(code Code) *ProblemKind {
	if i := slices.IndexFunc(ProblemKinds, func(k ProblemKind) bool { return k.Code == code }); i >= 0 {
		return &ProblemKinds[i]
	}
	return nil
}

// HelpPage returns the documentation of the kind, without a heading, as Markdown that is also
// readable as plain text.
func (k *ProblemKind) HelpPage() string {
	severity := "act now"
	if k.Severity == SeveritySoon {
		severity = "soon"
		if k.EscalationConditionText != "" {
			severity += "; act now when " + k.EscalationConditionText
		}
	}
	return k.Title + ".\n\n- Begins: " + k.RaiseConditionText + "\n- Ends: " + k.ClearConditionText +
		"\n- Severity: " + severity +
		"\n- Remediation: " + k.Remediation + "\n\n" + k.Help + "\n"
}

// debouncePeriod is how long a noisy condition must hold before its problem is raised, and be
// absent before the problem is cleared. It keeps a single measurement from doing either.
const debouncePeriod = 2 * EvaluationInterval

// ProblemKinds lists every kind of problem, with causes before their effects. It must not be modified.
var ProblemKinds = []ProblemKind{{
	Code:               CPUStarved,
	Title:              "A broker is starved of CPU time",
	Severity:           SeveritySoon,
	RaiseConditionText: "over 5 % of its time is lost to cgroup throttling for 4 s, or to CPU steal for about a minute",
	ClearConditionText: "the loss is below 2 %",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	Remediation:        "raise the broker's cgroup limit, or move it to another machine",
	Help: `When a cgroup has used its CPU quota, the kernel stops all its threads for the
rest of the 100 ms period, which delays every pending ack. In Kubernetes, set a
CPU request but no limit. In systemd, do not set CPUQuota.

Stolen time is used by other virtual machines on the same host. It comes in
bursts, so the rule averages it over about a minute. The only fix is another
machine.`,
	check: perBrokerRule(checkCPUStarved),
}, {
	Code:               CoreStalled,
	Title:              "A core has pending work but makes no progress",
	Severity:           SeverityActNow,
	RaiseConditionText: "a core or a subscription's writer makes no progress for 4 s",
	ClearConditionText: "it makes progress again",
	RaiseAfter:         EvaluationInterval,
	PossibleCauses:     []Code{CPUStarved},
	Remediation:        "run `felix doctor --bundle FILE`, then restart the broker",
	Help: `This is a bug in felix, unless the whole machine is frozen. No acknowledged
record is lost. After 10 s, /live fails so that systemd or Kubernetes restarts
the broker. A trace of the preceding seconds is saved in the data directory and
included in the bundle. Please attach the bundle to your bug report.`,
	check: perBrokerRule(checkCoreStalled),
}, {
	Code:               DiskLost,
	Title:              "A broker has lost its data",
	Severity:           SeveritySoon,
	RaiseConditionText: "a cluster member restarts with an empty data directory, or the loss of a lane was accepted",
	ClearConditionText: "the member is replaced or removed, or its data is back",
	Remediation:        "run `felix cluster invite`, then join the broker again with the same name and an empty data directory",
	Help: `The local disk of a virtual machine is empty after the machine moves to another
host. The other brokers still have every acknowledged record. First check
whether the disk is merely not mounted. If so, mount it and restart the broker.

Otherwise, stop the broker and move its data directory away. Create a join
token on another broker with "felix cluster invite". Start the broker with that
token and the same node name. It replaces the old member and fetches its
replicas. A broker with cluster_peers needs no token and rejoins automatically.`,
	check: checkDiskLost,
}, {
	Code:                    DiskCorrupt,
	Title:                   "A disk has failed or holds corrupt records",
	Severity:                SeveritySoon,
	EscalationConditionText: "no other replica can serve the records",
	RaiseConditionText:      "an I/O error or a checksum mismatch occurs",
	ClearConditionText:      "the records are repaired, restored or trimmed",
	Remediation:             "a cluster repairs itself from replicas; stop a standalone broker and run `felix wal verify DATA`",
	Help: `Reads of corrupt records fail, and all other records are still served. In a
cluster, the broker repairs corrupt records from another replica. On a
standalone broker, restore the file from a backup or discard the records with
"felix stream trim".

After a failed write or sync, the lane stops and acknowledges nothing more.
Check the kernel log, repair or replace the disk, and restart the broker.`,
	check: perBrokerRule(checkDiskCorrupt),
}, {
	Code:                    BucketFailing,
	Title:                   "Requests to the object store fail",
	Severity:                SeveritySoon,
	EscalationConditionText: "a disk is full within 1 h",
	RaiseConditionText:      "a broker's requests fail or time out for 15 s",
	ClearConditionText:      "they succeed again",
	ClearAfter:              debouncePeriod,
	Remediation:             "check the store, the network and the credentials with `felix bucket check`",
	Help: `Publishes and reads of local records do not use the object store. The continuous
backup falls behind, and reads of records that have left the disks wait or fail.
Everything resumes by itself when the store responds.

A record of a tiered stream stays on disk until its object has been read back, so
the disks fill during an outage, and publishes are rejected when one is full. The
problem gives the time that is left. If that is too short, enlarge the disks or
slow down the publishers.`,
	check: checkBucketFailing,
}, {
	Code:                    BucketNotOwned,
	Title:                   "A broker cannot write to the bucket",
	Severity:                SeveritySoon,
	EscalationConditionText: "the cause is not a restore, or a disk is full within 1 h",
	RaiseConditionText:      "the cluster does not own its prefix, or a broker's object_store is missing or differs",
	ClearConditionText:      "every broker has confirmed the ownership",
	Remediation:             "follow the instructions of `felix bucket status`",
	Help: `A prefix belongs to one cluster, and only that cluster writes to it.

A restored cluster does not own the prefix, so that a drill cannot harm
production. If it replaces the original cluster, run "felix bucket take-over".

A broker that starts with an empty disk finds the prefix owned by its former
cluster. Do not take the prefix over if you need that cluster's data. Stop the
broker and use "felix restore".

If the bucket was deleted or emptied, recover its objects. If that is impossible,
"felix bucket take-over --force" starts again with the data on the disks.`,
	check: checkBucketNotOwned,
}, {
	Code:               DiskFull,
	Title:              "A disk is full",
	Severity:           SeverityActNow,
	RaiseConditionText: "appends are rejected for lack of space",
	ClearConditionText: "space is available",
	ClearAfter:         debouncePeriod,
	Remediation:        "`felix stream trim STREAM --before AGE`",
	Help: `Publishes to durable streams are rejected before anything is written, and
clients retry them. Reads continue. No acknowledged record is lost, and a
restart does not help. Consumer groups continue more slowly. If another program
has also taken their headroom, they get a retryable error until there is space.

The problem's details divide the disk into live, reclaimable and reserved bytes
and other files. Defragmentation frees the reclaimable bytes by itself, also on
a full disk, and publishes then resume.

If little is reclaimable, enlarge the disk, delete other files, or trim or
delete a stream. Trimming deletes the stream's oldest records on every replica.
Afterwards, set a retention limit on the stream. Do neither to a compacted
stream, whose oldest records may be current values; run "felix storage purge".`,
	check: perBrokerRule(checkDiskFull),
}, {
	Code:                    DiskSlow,
	Title:                   "A disk is slow",
	Severity:                SeveritySoon,
	EscalationConditionText: "the disk does not respond at all",
	RaiseConditionText:      "p99 sync latency exceeds both 2 ms and 5 times the baseline for 30 s",
	ClearConditionText:      "the latency is below 1.5 ms or 3 times the baseline, or the broker is drained",
	RaiseAfter:              30 * time.Second,
	ClearAfter:              debouncePeriod,
	PossibleCauses:          []Code{CPUStarved},
	Remediation:             "`felix cluster drain NODE`; on a standalone broker, stop other writers to the disk",
	Help: `Every durable ack waits for a sync on the leader's disk. Look for a backup or
another program that writes to the disk, a cloud volume that has used up its
burst credits, or a failing drive. A drained broker leads no lanes, so no ack
waits for it.

Latency that the broker's own load explains is not counted.`,
	check: perBrokerRule(checkDiskSlow),
}, {
	Code:               DiskFilling,
	Title:              "A disk will be full within a day",
	Severity:           SeveritySoon,
	RaiseConditionText: "the disk is forecast to be full within 24 h, for 30 s",
	ClearConditionText: "the forecast leaves more than 36 h",
	RaiseAfter:         30 * time.Second,
	ClearAfter:         debouncePeriod,
	Remediation:        "`felix stream set STREAM --retention AGE`, starting with the largest stream",
	Help: `The forecast assumes that each stream grows at its current rate until it reaches
its retention limit. Reclaimable bytes count as free space, because
defragmentation frees them as the disk fills. The suggested retention lets the
stream use half of the remaining space. It deletes nothing now, but will delete
older records later.

A compacted stream is expected to stay near its earlier peak size until it grows
beyond it. Retention would delete its current values, so it is not suggested.`,
	check: perBrokerRule(checkDiskFilling),
}, {
	Code:               ClockSkew,
	Title:              "A broker's clock is wrong",
	Severity:           SeveritySoon,
	RaiseConditionText: "the clock differs from the other brokers by 1 s, or steps by 1 s",
	ClearConditionText: "the difference is below 0.5 s",
	RaiseAfter:         EvaluationInterval,
	ClearAfter:         debouncePeriod,
	Remediation:        "`chronyc makestep`",
	Help: `Record timestamps, retention, leases and tokens depend on the clock. Ordering
and acknowledgements do not. After a step, the broker adjusts its own time by
1 s every 10 s, so that nothing expires early. If the new time is correct, a
restart adopts it immediately.`,
	check: perBrokerRule(checkClockSkew),
}, {
	Code:               DataKept,
	Title:              "A broker keeps data that the cluster may have lost",
	Severity:           SeveritySoon,
	RaiseConditionText: "the directory lanes has a subdirectory kept-*, or a loss has ended a timeline in the bucket",
	ClearConditionText: "these directories are moved away or deleted, and the timelines are released",
	Remediation:        "copy the records that you need, and then delete the directory or run `felix bucket release`",
	Help: `After "felix cluster recover", or after a loss of records, an old replica or the
copy of a moved shard may hold the only copy of acknowledged records. The broker
no longer serves that data, but sets it aside instead of deleting it. Retention
and deletions do not apply to it. The broker may keep running while you read and
delete the directory; "felix wal dump DIR" prints its records.

For the same reason, the cluster then starts a new timeline in its object store.
The restore points and tiered objects of the earlier timeline stay until you run
"felix bucket release". "felix restore" can restore them on another machine.`,
	check: checkDataKept,
}, {
	Code:               PeerRejected,
	Title:              "Two brokers reject each other",
	Severity:           SeveritySoon,
	RaiseConditionText: "connections between two brokers are rejected for 6 s",
	ClearConditionText: "the brokers connect",
	RaiseAfter:         6 * time.Second,
	PossibleCauses:     []Code{ClockSkew},
	Remediation:        "fix the cause given in the rejection",
	Help: `A broker accepts only current members of its own cluster, only one process per
member, and only compatible protocol versions. The problem quotes the reason for
the rejection.`,
	check: faultRule(
		"The two brokers cannot replicate records.",
		"Fix the cause given in the rejection.",
		"felix cluster status"),
}, {
	Code:               NodeDown,
	Title:              "A broker is unreachable",
	Severity:           SeveritySoon,
	RaiseConditionText: "the broker is unreachable for 5 s, or for 1 min after a planned stop",
	ClearConditionText: "the broker responds or is removed",
	PossibleCauses:     []Code{DiskLost, PeerRejected},
	Remediation:        "start the broker; `felix cluster status` shows when all replicas are in sync",
	Help: `As long as they form a quorum, the other brokers take over its lanes and have
every acknowledged record of the durable streams.
With three replicas, one more failure can make these lanes unavailable. A
broker that returns catches
up automatically.

If its process is running, check whether it is suspended or its peer ports are
blocked. If the broker is permanently lost, join a new broker with the same
name, which replaces it. Use "felix cluster nodes rm" only if no broker will
take over that name.`,
	check: checkNodeDown,
}, {
	Code:               NoQuorum,
	Title:              "Lanes have no leader",
	Severity:           SeverityActNow,
	RaiseConditionText: "a lane has no leader for 3 s",
	ClearConditionText: "every lane has a leader",
	RaiseAfter:         3 * time.Second,
	PossibleCauses:     []Code{DiskCorrupt, NodeDown},
	Remediation:        "bring back the brokers that the problem names",
	Help: `A lane needs a quorum, which is two of three replicas or three of five. Without it, its
shards accept and deliver nothing. No acknowledged record is lost as long as the
disks are intact. Check from another broker too, because this broker may be on
the minority side of a network partition.

"felix cluster recover" continues without a quorum and can lose acknowledged
records. Use it only if the disks are permanently lost.`,
	check: checkNoQuorum,
}, {
	Code:               UnderReplicated,
	Title:              "Lanes are under-replicated",
	Severity:           SeveritySoon,
	RaiseConditionText: "a lane has too few in-sync replicas for 1 min",
	ClearConditionText: "all replicas are in sync",
	RaiseAfter:         time.Minute,
	PossibleCauses:     []Code{DiskLost, DiskCorrupt, DiskFull, NodeDown},
	Remediation:        "wait for the replicas to catch up; the problem shows an estimate",
	Help: `A new or lagging replica fetches records from the other replicas, at a rate of
at most repair_bytes_per_sec. After 5 minutes, the replicas of an unreachable
broker are recreated elsewhere, provided that another broker has no replica of
the lane and placement is not paused.`,
	check: checkUnderReplicated,
}, {
	Code:     LowRedundancy,
	Title:    "Writes are acknowledged on too few disks or zones",
	Severity: SeveritySoon,
	RaiseConditionText: "a lane has fewer voters than the replication factor, or a quorum in one of several zones, " +
		"for 30 s",
	ClearConditionText: "every lane has all its voters, and no zone has a quorum of them",
	RaiseAfter:         30 * time.Second,
	PossibleCauses:     []Code{UnderReplicated},
	Remediation:        "add brokers with `felix cluster invite`, or wait until new replicas have caught up",
	Help: `A write is acknowledged when a quorum of its lane's voters has stored it. With
fewer than three brokers, each lane has one voter, so an acknowledgement means one
disk. The second broker keeps a replica, which may lack the newest records. This
lasts until a third broker has joined and the new replicas have caught up.

With replication factor 5, lanes have three voters until the cluster has five
brokers. With brokers in only two zones, one zone always has a quorum.

A standalone broker, and a cluster that has never had a second broker, do not
report this problem.`,
	check: checkLowRedundancy,
}, {
	Code:               MonitoringGap,
	Title:              "Some measurements of a running broker are missing",
	Severity:           SeveritySoon,
	RaiseConditionText: "a reachable broker has not responded to queries for its measurements or Kafka groups for 1 min",
	ClearConditionText: "it responds again",
	RaiseAfter:         time.Minute,
	PossibleCauses:     []Code{CPUStarved, CoreStalled},
	Remediation:        "run `felix doctor` on the broker that does not respond",
	Help: `Each broker queries the others every 2 s, and waits 1 s for their responses.
Without a response, it cannot report the problems of that broker's disk, shards and
subscribers, or the lag of the Kafka groups that the broker coordinates. The broker
may still be starting, or it or its network may be overloaded.`,
	check: checkMonitoringGap,
}, {
	Code:               NodeDegraded,
	Title:              "A broker is much slower than its peers",
	Severity:           SeveritySoon,
	RaiseConditionText: "most of its peers measure delays above 10 ms and 4 times those of other brokers",
	ClearConditionText: "the delays have been normal for 10 s (up to 160 s after relapses), or the broker is drained",
	PossibleCauses:     []Code{CPUStarved, CoreStalled, DiskSlow},
	Remediation:        "fix the disk, CPU or network of the broker; its lanes return automatically",
	Help: `The brokers measure each other's network, event loops and disk. The others take
over the lanes of a degraded broker, which keeps its replicas. A lane with
in-memory streams or caches moves only if the delay reaches 50 ms, because the
move erases them. If another broker fails meanwhile, writes wait for the
degraded broker.`,
	check: checkNodeDegraded,
}, {
	Code:               LeaderFlapping,
	Title:              "Leaders fail over repeatedly",
	Severity:           SeveritySoon,
	RaiseConditionText: "3 unplanned leader elections occur in 5 min",
	ClearConditionText: "fewer than 2 occur in 5 min, or the broker is drained",
	PossibleCauses:     []Code{CPUStarved, DiskSlow},
	Remediation:        "`felix cluster drain NODE`, then fix its disk, CPU or network",
	Help: `Each election delays publishes by 0.1 to 3 s and discards the records of
in-memory streams. The problem names the broker that lost leadership most often,
and the likely cause. Planned stops and moves are not counted.`,
	check: checkLeaderFlapping,
}, {
	Code:                    CertExpiring,
	Title:                   "A certificate is about to expire",
	Severity:                SeveritySoon,
	EscalationConditionText: "2 days are left, or 14 days for the cluster's CA",
	RaiseConditionText:      "the certificate expires within 14 days, or the cluster's CA within 180 days",
	ClearConditionText:      "a newer certificate is loaded",
	PossibleCauses:          []Code{ClockSkew},
	Remediation:             "replace the file; the broker reloads it automatically",
	Help: `No client can connect after the certificate expires, but open connections
continue. The broker rereads tls_cert and tls_key every 30 s and on a reload. A
self-signed certificate that the broker generated is renewed by a restart. The
cluster's CA is renewed by felix cluster rotate-ca.

The problem also names the certificates and CAs with which clients have logged
in since the broker started, unless they are valid for less than 28 days. Such a
warning never becomes urgent. It ends when that client presents a newer chain to
the same broker, or when the old chain has expired.`,
	check: perBrokerRule(checkCertExpiring),
}, {
	Code:               KeyExpiring,
	Title:              "An API key is about to expire",
	Severity:           SeveritySoon,
	RaiseConditionText: "an API key expires within 14 days",
	ClearConditionText: "the key is rotated or removed, or has expired",
	PossibleCauses:     []Code{ClockSkew},
	Remediation:        "`felix key rotate NAME --out FILE`",
	Help: `A key expires after 90 days by default, and the broker then closes its
connections. Rotate the key and deploy the new secret, or remove the key if no
client needs it. The problem names the key of each tenant that expires first.
It never becomes urgent, because any tenant can create a short-lived key.`,
	check: checkKeyExpiring,
}, {
	Code:               IssuerDown,
	Title:              "An identity provider is unreachable",
	Severity:           SeveritySoon,
	RaiseConditionText: "its keys cannot be fetched",
	ClearConditionText: "a fetch succeeds",
	Remediation:        "`felix issuer test URL`",
	Help: `The broker keeps using its cached keys and retries automatically. Check DNS,
proxies and firewalls between the broker and the provider.`,
	check: faultRule(
		"Tokens that are signed with a new key are rejected. API keys still work.",
		"Check the network path from the broker to the provider.",
		"felix issuer ls"),
}, {
	Code:               UDPBlocked,
	Title:              "UDP traffic does not reach a broker",
	Severity:           SeveritySoon,
	RaiseConditionText: "`felix doctor` gets a response over TCP but not over UDP",
	ClearConditionText: "it gets both responses, or after 1 h",
	Remediation:        "open the UDP ports in the firewall",
	Help: `Clients in other languages support only QUIC and cannot connect. The Go client
falls back to TCP. This can be detected only from the client's side, so run
"felix doctor" on the client's machine, and again after the change. Also check
the security groups of your cloud.`,
	check: perBrokerRule(checkUDPBlocked),
}, {
	Code:               UDPDrops,
	Title:              "The kernel drops UDP datagrams",
	Severity:           SeveritySoon,
	RaiseConditionText: "more than 0.1 % are dropped for 4 s",
	ClearConditionText: "fewer than 0.02 % are dropped",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{CPUStarved},
	Remediation:        "`sysctl -w net.core.rmem_max=BYTES`",
	Help: `QUIC retransmits dropped datagrams, so nothing is lost, but throughput falls.
Usually the socket buffer is too small for a burst. The broker keeps requesting
a larger buffer, so no restart is needed. "felix doctor --fix" makes the setting
permanent.`,
	check: perBrokerRule(checkUDPDrops),
}, {
	Code:                    NearLimit,
	Title:                   "A resource is close to its limit",
	Severity:                SeveritySoon,
	EscalationConditionText: "the limit is reached",
	RaiseConditionText:      "clients, streams, shards or open files exceed 80 % of their limit",
	ClearConditionText:      "the usage is below 70 %",
	ClearAfter:              debouncePeriod,
	Remediation:             "raise the setting that the problem names, or delete unused streams",
	Help: `At the limit, new clients, streams or files are rejected, and existing ones are
unaffected. A count that only ever rises suggests a program that does not close
its clients. The limits on streams and shards are fixed.`,
	check: perBrokerRule(checkNearLimit),
}, {
	Code:               ShardHot,
	Title:              "One shard receives most of a stream's records",
	Severity:           SeveritySoon,
	RaiseConditionText: "a shard has 5 times its stream's median rate and its core is over 70 % busy, for 4 s",
	ClearConditionText: "the rate is below 3 times the median, or the core is under 50 % busy",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	Remediation:        "publish with more varied keys, or use `felix cluster move`",
	Help: `All records with the same key go to one shard, and each shard runs on one core.
If you may read the stream, the problem shows its most frequent keys. Choose keys
with more distinct values.

The Go client spreads records without a key over all shards, unless the publish
is Ordered. All other records without a key, such as those from "felix pub", go
to shard 0.`,
	check: checkShardHot,
}, {
	Code:               CoreHot,
	Title:              "One core does most of the work",
	Severity:           SeveritySoon,
	RaiseConditionText: "one core is over 90 % busy and all others are under 50 %, for 4 s",
	ClearConditionText: "that core is under 75 %, or another is over 65 %",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{ShardHot},
	Remediation:        "`felix cluster move LANE NODE`, or publish with more varied keys",
	Help: `Requests on that core queue up while the other cores are idle. If it leads
several busy lanes, move one of them to another broker. If a single lane causes
all the load, moving it only moves the problem. In that case, publish with more
varied keys, so that the records reach the stream's other shards, or move some
of the load to another stream. felix stream set --shards adds shards to a stream.`,
	check: perBrokerRule(checkCoreHot),
}, {
	Code:               Imbalance,
	Title:              "Shards are unevenly placed",
	Severity:           SeveritySoon,
	RaiseConditionText: "a stream is unevenly spread, a retiring lane has shards, or moves could correct a 25 % deviation of bytes or traffic, for 30 s",
	ClearConditionText: "the shards are evenly placed",
	ClearAfter:         debouncePeriod,
	Remediation:        "wait for the balancer, turn it on, or run `felix cluster resume` or `felix shard move`",
	Help: `Some brokers or cores do more than their share of the work. This is normal for a
while after brokers or cores were added. The problem says whether the balancer is
moving shards, and otherwise why not.

The balancer does not move an in-memory shard that holds data, a shard of a stream
in which an operator has moved a shard in the last 10 minutes, or any shard to a
disk that would be over 80 % full. While a broker is drained, it only empties
retiring lanes. If you move an in-memory shard yourself, it loses its records.`,
	check: faultRule(
		"Nothing is lost. The busiest broker, core or disk reaches its limit before the others.",
		"Wait while the balancer is moving shards. Otherwise set balancer to true, run `felix cluster resume`, "+
			"free disk space, or use `felix shard move`.",
		"felix explain imbalance"),
}, {
	Code:               MemoryFull,
	Title:              "Publishes are waiting for memory",
	Severity:           SeverityActNow,
	RaiseConditionText: "publishes wait for the in-flight memory budget for 4 s",
	ClearConditionText: "no publish is waiting",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{CoreStalled, DiskSlow, NoQuorum},
	Remediation:        "raise publish_inflight_bytes",
	Help: `A publish holds memory until it is acknowledged. When the budget is used up, the
broker applies backpressure: it stops reading, and all publishers wait. Nothing
is lost. A larger budget helps with many or slow senders of large batches, but
not with a slow disk.`,
	check: perBrokerRule(checkMemoryFull),
}, {
	Code:               QuotaExceeded,
	Title:              "A tenant has reached a quota",
	Severity:           SeveritySoon,
	RaiseConditionText: "a quota or a fair share delays or rejects a request of the tenant",
	ClearConditionText: "that quota has affected no request for 30 s",
	ClearAfter:         30 * time.Second,
	Remediation:        "`felix tenant quota TENANT`",
	Help: `There is one problem for each tenant and quota.
The command shows the tenant's usage and limits. Its flags change the limits
immediately on all brokers. While there is more than one tenant, default quotas
apply, and a tenant may use only as much of a broker-wide limit as is still
free. The value "unlimited" removes both restrictions, except for memory.

A fair share can be small because another tenant holds most of the resource, for
example if that tenant was alone before. The problem near-limit then reports the
broker-wide limit.`,
	check: perBrokerRule(checkQuotaExceeded),
}, {
	Code:               ClientRejected,
	Title:              "A client is rejected repeatedly",
	Severity:           SeveritySoon,
	RaiseConditionText: "one client is rejected 10 times in a minute",
	ClearConditionText: "it is rejected fewer than 3 times in a minute, or not at all for 20 s",
	PossibleCauses:     []Code{ClockSkew, IssuerDown},
	Remediation:        "`felix access why SUBJECT ACTION NAME`",
	Help: `The client's key has expired or was revoked, or the client lacks a permission.
"felix access why" prints the command that would grant the permission. Grant it
only if the client should have it, because an intruder causes the same symptom.
The problem also names an address that opens many connections without
authenticating.`,
	check: perBrokerRule(checkClientRejected),
}, {
	Code:                    TransactionOpen,
	Title:                   "An open transaction holds readers back",
	Severity:                SeveritySoon,
	EscalationConditionText: "the stream rejects publishes to protect the disk",
	RaiseConditionText: "a transaction has been open in a shard for 1 min, or the records that it keeps " +
		"from being freed are as large as the free space",
	ClearConditionText: "the transaction ends",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{NoQuorum},
	Remediation:        "restart the application that owns the transaction, or abort the transaction",
	Help: `Readers of committed records stop at the first record of a shard's oldest open
transaction. They also wait for the later records of all other publishers.

The transaction ends when its application commits it, when that application starts
again with the same transactional ID, or at its timeout. The problem names the ID,
its owner, and the command that aborts it at once.

Retention, compaction and tiering also stop at that record. Once the records that
they would free are as large as the free space of the disk or of the tenant's
quota, the broker aborts the transaction. If its coordinator does not respond, the
stream rejects publishes before the disk is full.

Flink keeps a transaction open from one checkpoint to the next, and does not write
the records of a completed checkpoint again. Restart such a job or shorten its
checkpoint interval instead of aborting the transaction.

The time starts again when the shard gets a new leader.`,
	check: checkTransactionOpen,
}, {
	Code:               GroupStuck,
	Title:              "A consumer group fails to process records",
	Severity:           SeveritySoon,
	RaiseConditionText: "a record has been claimed for 10 times its lease, or 3 records are dead-lettered in a minute",
	ClearConditionText: "the record is settled, and no dead letter from the last minute remains",
	ClearAfter:         debouncePeriod,
	Remediation:        "`felix group dead-letters ls STREAM GROUP`",
	Help: `A hung worker that keeps extending its lease holds the record forever, so
restart that worker. A record that fails every attempt is kept as a dead letter.
Fix the worker, then redeliver the dead letters with
"felix group dead-letters redrive".`,
	check: perSubscriberRule(checkGroupStuck),
}, {
	Code:                    KeyBlocked,
	Title:                   "Dead letters block keys of a consumer group",
	Severity:                SeveritySoon,
	EscalationConditionText: "records have been waiting for their key for 10 s",
	RaiseConditionText:      "a group whose dead letters block their keys has a dead letter",
	ClearConditionText:      "the dead letters are redriven or discarded",
	ClearAfter:              debouncePeriod,
	Remediation:             "`felix group dead-letters redrive STREAM GROUP --all`",
	Help: `A key-ordered group can be set to stop a key at its first dead letter, so that no
record of the key is processed out of order. Other keys continue. Inspect the dead
letters with "felix group dead-letters ls" or in the console. Redrive a dead letter
to try it again, or discard it to continue with the next record of its key.`,
	check: perSubscriberRule(checkKeyBlocked),
}, {
	Code:               BacklogFull,
	Title:              "A consumer group can hold back no more records",
	Severity:           SeverityActNow,
	RaiseConditionText: "the group has been at its limit of delayed or blocked records in a shard for 30 s",
	ClearConditionText: "the group reads the shard again",
	RaiseAfter:         30 * time.Second,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{GroupStuck, KeyBlocked},
	Remediation:        "`felix group show STREAM GROUP`",
	Help: `A group remembers each record that waits for its delivery time or for an earlier
record of its key, so that it can deliver later records. At the limit of this memory,
the group stops reading the shard. No record is lost, but later records wait even
if they are due and their keys are free.

Find the key that does not advance, or publish records with long delays to a stream
of their own.`,
	check: perSubscriberRule(checkBacklogFull),
}, {
	Code:                    SubscriberLag,
	Title:                   "A subscriber is lagging",
	Severity:                SeveritySoon,
	EscalationConditionText: "it is a subscription, an active group with 100 waiting records, or the stream sets --max-lag",
	RaiseConditionText: "its lag exceeds the stream's --max-lag (default 1 min, or 15 min for a group with under " +
		"100 waiting records) and it is not catching up",
	ClearConditionText: "it is catching up, or its lag is under half the threshold",
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{CPUStarved, CoreStalled, DiskCorrupt, TransactionOpen, GroupStuck, KeyBlocked, BacklogFull},
	Remediation:        "restart the subscriber, or add workers",
	Help: `Lag is the age of the oldest record that has not been sent to the subscriber. It
does not include records in the client's own buffers. A subscriber that reads
nothing is hung or suspended. A subscriber that reads more slowly than records
arrive needs more workers.

The broker disconnects a client that stops responding or holds too much memory,
and logs the reason. The problem then reports the disconnection. It stays open
until a client of the same name subscribes again, for at most 5 min.

A consumer group has one problem for all its shards. Delayed records and records
that wait for a retry are not lag. A group is active if it has a member, or if
records kept arriving for more than a minute after its oldest waiting record.

The lag of a Kafka consumer group starts at its committed offsets. A Kafka group
without members is never active, and its default threshold is 15 min.

If a stream is read in periodic batches, raise its threshold:
"felix stream set STREAM --max-lag 25h".`,
	check: perSubscriberRule(checkSubscriberLag),
}, {
	Code:                    RetentionOverrun,
	Title:                   "Retention is about to delete unread records",
	Severity:                SeveritySoon,
	EscalationConditionText: "records are being lost",
	RaiseConditionText:      "retention will overtake a subscriber within 1 h, or a group has lost unprocessed records",
	ClearConditionText:      "the estimate is over 2 h, and the group has lost no record for 5 min",
	ClearAfter:              debouncePeriod,
	PossibleCauses:          []Code{SubscriberLag},
	Remediation:             "`felix stream set STREAM --retention AGE`",
	Help: `Retention does not wait for subscribers. A longer retention gives you time to
fix the subscriber, but uses more disk space. A subscriber that misses records
is notified of the gap.

If the broker disconnects the subscriber, the problem stays open until a client
of the same name subscribes again, for at most 5 min.

A consumer group counts the records that it has lost, including delayed records,
in the column LOST of "felix group ls".`,
	check: perSubscriberRule(checkRetentionOverrun),
}, {
	Code:               RetentionPaused,
	Title:              "Retention is paused after a restore or a recovery",
	Severity:           SeveritySoon,
	RaiseConditionText: "the data was restored from a backup, or the catalog was recovered or rebuilt",
	ClearConditionText: "an operator resumes retention",
	Remediation:        "check the limits of the streams, and run `" + resumeRetentionCommand + "`",
	Help: `A restore pauses retention, compaction by key and the expiry of Kafka offsets,
because they could delete the restored data at once. The pause covers all durable
streams, and lasts across restarts. Disks and storage quotas fill in the meantime.

The same pause follows a recovery or a rebuild of the catalog, which may have
brought back an earlier, shorter retention or an earlier cleanup policy.

Read the records that you need, or raise the limits of their streams with
"felix stream set". After you resume, everything beyond the limits is deleted
within seconds. Trims and deletions also work during the pause.`,
	check: checkRetentionPaused,
}, {
	Code:                    RetentionPinned,
	Title:                   "Finished records cannot be deleted",
	Severity:                SeveritySoon,
	EscalationConditionText: "the stream rejects publishes to protect the disk",
	RaiseConditionText: "over 1 MiB of finished records is kept by a missing group, or by a record that is " +
		"delayed or unsettled for over 15 min; or suspended limits keep twice the free space",
	ClearConditionText: "less than 768 KiB is kept",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	Remediation:        "settle the record, use a separate stream for long delays, or correct --retention-settled",
	Help: `A shard deletes only its oldest records. With --retention-settled, one unsettled
record therefore keeps all later records on disk, even if the group has no lag.
The record may wait for its delivery time, a retry or its key, or a consumer may
keep extending its lease. A shard counts if the group has finished at least half
of its records.

Nothing is deleted while a named group does not exist. The name may be misspelled,
or belong to a deleted group or to a Kafka group. A limit on age or size still
applies, but it also deletes the unsettled record.

A deduplication window, a move or a stalled compaction can also suspend the limits
of a stream. In all these cases, the stream rejects publishes before the disk is
full, and the problem names the cause.`,
	check: checkRetentionPinned,
}, {
	Code:     CompactionStalled,
	Title:    "Compaction by key has stalled",
	Severity: SeveritySoon,
	RaiseConditionText: "a shard's passes fail for 30 s or are paused for 1 h, or a pass has been due for 1 min " +
		"and the maximum compaction lag is exceeded; or a compacted stream has gained shards",
	ClearConditionText: "a pass completes, or the stream that has gained shards is deleted",
	RaiseAfter:         debouncePeriod,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{DiskCorrupt, DiskFull, ClockSkew, NoQuorum},
	Remediation: "fix the reported error, let a backup or move finish, raise cleaner_bytes_per_sec, " +
		"or copy the table",
	Help: `A shard's leader compacts it in passes. Until a pass completes, superseded and
deleted values stay on disk and can be read. The problem names one of four causes.

A pass fails if it meets corrupt records, if the disk has no space at all, or if
the broker's clock is wrong. It is retried at least once a minute, and the other
shards are still compacted.

A pass is paused while a move copies the shard.

A pass is too slow if it misses the stream's maximum compaction lag. It rewrites
the whole shard and takes turns with other shards. Raise cleaner_bytes_per_sec,
or cleaner_memory_bytes for a shard with millions of keys, or allow a longer lag.

The times start again when the shard gets a new leader.

Earlier releases could add shards to a compacted stream. No pass removes the value
that a moved key has left in its earlier shard, so readers can get a wrong table.
Copy the table into a new compacted stream, and delete the old stream.`,
	check: checkCompactionStalled,
}, {
	Code:                    ObjectCorrupt,
	Title:                   "An object in the bucket is missing or corrupt",
	Severity:                SeveritySoon,
	EscalationConditionText: "the object belongs to a tiered stream",
	RaiseConditionText:      "a read, a check of the backup or a sweep finds such an object",
	ClearConditionText:      "the object is recovered or no longer needed; the report can remain for another hour",
	Remediation:             "recover the object, and remove any lifecycle rule that expires or archives objects",
	Help: `Only felix may change the objects below its prefix. Look for a lifecycle rule or
another program that deletes them.

If the newest restore point needs the object, the brokers upload a new base from
their disks. The earlier points that need the object stay unusable.

The brokers replace the object of a tiered stream if the disks have its records.
Otherwise readers get an error and never skip them. Recover the object if the
store keeps versions. An older restore point may also have the records, and then
does not expire. Otherwise move the readers past them, or use "felix stream trim",
which also deletes all earlier records of the shard.`,
	check: checkObjectCorrupt,
}, {
	Code:                    BackupStale,
	Title:                   "The continuous backup is behind",
	Severity:                SeveritySoon,
	EscalationConditionText: "it is 15 min behind",
	RaiseConditionText:      "the newest restore point is older than both 1 min and 4 times backup_interval",
	ClearConditionText:      "a recent point is stored",
	PossibleCauses:          []Code{DiskCorrupt, BucketFailing, BucketNotOwned, NoQuorum},
	Remediation:             "run `felix bucket backup`, and fix the error that it reports",
	Help: `A restore point needs the object store and a leader for every lane. The first
point also needs an upload of all local data, which can take hours on a large
cluster. The backup also falls behind if clients publish faster than the brokers
can upload. In the meantime, "felix backup" can write a backup to a directory.`,
	check: checkBackupStale,
}, {
	Code:               BackupKeyMissing,
	Title:              "A broker cannot back up the passwords of users",
	Severity:           SeverityActNow,
	RaiseConditionText: "users have passwords, and a broker has object_store but no backup_key_file",
	ClearConditionText: "the broker restarts with that setting",
	Remediation:        "give every broker the same `backup_key_file`, and restart those that lacked it",
	Help: `The broker has joined a cluster with users, or another broker has created them.
Any broker may take over the continuous backup, so all of them need the key.`,
	check: faultRule(
		"The restore points that this broker takes have no passwords, and the broker cannot restart without the setting.",
		"Give it the backup_key_file of the other brokers, and restart it.",
		"felix explain "+string(BackupKeyMissing)),
}, {
	Code:               TieringStalled,
	Title:              "Uploads of tiered streams fail",
	Severity:           SeveritySoon,
	RaiseConditionText: "uploads fail for 1 min",
	ClearConditionText: "they succeed again",
	RaiseAfter:         time.Minute,
	ClearAfter:         debouncePeriod,
	PossibleCauses:     []Code{DiskCorrupt, BucketFailing, BucketNotOwned, NoQuorum},
	Remediation:        "fix the cause of the error that the problem names",
	Help: `A shard's leader reads the records from its disk, uploads them, and commits their
location with a quorum. It reads their object back just before it drops them.
Until all these steps succeed, the records stay on the disks, whatever the local
limits are and however full a disk is. The stream's total retention still applies.`,
	check: checkTieringStalled,
}, {
	Code:               SweepFailing,
	Title:              "Unused objects are not being deleted",
	Severity:           SeveritySoon,
	RaiseConditionText: "a sweep fails, and none succeeds for 10 min",
	ClearConditionText: "a sweep succeeds",
	RaiseAfter:         10 * time.Minute,
	PossibleCauses:     []Code{BucketFailing, NoQuorum, ObjectCorrupt},
	Remediation:        "fix the cause of the error that the problem names",
	Help: `A sweep deletes the objects that no stream and no restore point refers to. It keeps
an object whenever it cannot establish that, for example because a lane has no
leader. It also keeps old restore points that may have the only good copy of some
records. The brokers need permission to list and to delete below the prefix.`,
	check: checkSweepFailing,
}, {
	Code:               ScrubFailing,
	Title:              "The scrubber cannot check a file",
	Severity:           SeveritySoon,
	RaiseConditionText: "checks of a segment fail for 1 min for a reason other than corruption",
	ClearConditionText: "a check succeeds, or the segment is deleted",
	RaiseAfter:         time.Minute,
	Remediation:        "fix the cause of the error that the problem names",
	Help: `The scrubber opens each segment by its name and reads it with direct I/O. Check
the file's permissions, the limit on open files and the kernel log. The scrubber
continues with the other segments, and repeats the failed check every 10 s.`,
	check: faultRule(
		"Corruption in the unchecked files goes unnoticed until a client reads them.",
		"Check the file's permissions, the limit on open files and the kernel log.",
		"felix storage status"),
}, {
	Code:               AuditBacklog,
	Title:              "Audit events cannot be written",
	Severity:           SeveritySoon,
	RaiseConditionText: "events have been pending for 10 s",
	ClearConditionText: "the events are written",
	RaiseAfter:         5 * time.Second,
	PossibleCauses:     []Code{DiskCorrupt, DiskFull, DiskSlow, NoQuorum},
	Remediation:        "look for disk-full or no-quorum in `felix doctor`, and fix that problem",
	Help:               `The audit log is a stream. It needs free disk space and, in a cluster, a quorum.`,
	check: faultRule(
		"Pending events about rejected requests are lost if the broker stops.",
		"Fix the other problems first.",
		"felix doctor"),
}, {
	Code:               AuthDisabled,
	Title:              "A broker does not require authentication",
	Severity:           SeveritySoon,
	RaiseConditionText: "a broker with --insecure-open is reachable from other machines",
	ClearConditionText: "an API key or another identity is created",
	Remediation:        "`felix key create NAME --role admin`",
	Help: `Once the first key exists, every client must authenticate. Remove the flag
before the next start.`,
	check: faultRule(
		"Any client can read and delete every stream.",
		"Once the first key exists, every client must authenticate.",
		"felix key create admin --role admin"),
}, {
	Code:               UpgradeIncomplete,
	Title:              "A rolling upgrade is incomplete",
	Severity:           SeveritySoon,
	RaiseConditionText: "versions differ, and no broker has restarted for 1 h",
	ClearConditionText: "all brokers run the same version",
	Remediation:        "upgrade the broker that the problem names",
	Help: `Brokers of two versions can work together, but new features stay disabled until
the upgrade is finalized. Upgrade or roll back one broker at a time, and run
"felix cluster status --wait 10m" in between. "felix cluster upgrade" shows the
release of each broker.`,
	check: checkUpgradeIncomplete,
}, {
	Code:               UpgradeUnfinalized,
	Title:              "An upgrade has not been finalized",
	Severity:           SeveritySoon,
	RaiseConditionText: "all brokers are upgraded, and one has run for 7 days",
	ClearConditionText: "the upgrade is finalized or rolled back",
	Remediation:        "`felix cluster upgrade --finalize`",
	Help: `The brokers still use the formats of the previous release, so that you can
return to it. Finalize the upgrade to enable the new features, and before you
install the next release. A finalization cannot be undone.`,
	check: checkUpgradeUnfinalized,
}, {
	Code:               UpgradeStalled,
	Title:              "The finalization of an upgrade is stalled",
	Severity:           SeveritySoon,
	RaiseConditionText: "a finalization has lasted for 1 min",
	ClearConditionText: "the new cluster version is active",
	RaiseAfter:         time.Minute,
	PossibleCauses:     []Code{NodeDown},
	Remediation:        "start the named brokers with the new release",
	Help: `A new cluster version becomes active after every broker has recorded it on its
disk. The cluster serves clients in the meantime, but rejects brokers that run
the previous release. The finalization continues automatically when the missing
brokers have returned or have been removed.`,
	check: checkUpgradeStalled,
}, {
	Code:               ConfigNotApplied,
	Title:              "A configuration change has not been applied",
	Severity:           SeveritySoon,
	RaiseConditionText: "a reload failed, or a change requires a restart",
	ClearConditionText: "a reload or restart applies all changes",
	Remediation:        "`felixd config check`, then `felixd reload` or a restart",
	Help: `An invalid file does not affect the running broker, but it prevents the next
start. Fix it now, because the next restart may be unplanned.`,
	check: perBrokerRule(checkConfigNotApplied),
}}
