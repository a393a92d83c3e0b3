# Generated from felix's problem table by cmd/release/monitoring.
groups:
    - interval: 5s
      name: felix
      rules:
        - alert: FelixCoreStalled
          expr: max by (job, namespace) (felix_problem{code="core-stalled", severity="act-now"}) > 0
          labels:
            code: core-stalled
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: run `felix doctor --bundle FILE`, then restart the broker. For details, run `felix explain core-stalled`.'
            runbook_url: docs/reference/problems.md#core-stalled
            summary: A core has pending work but makes no progress
        - alert: FelixDiskCorrupt
          expr: max by (job, namespace) (felix_problem{code="disk-corrupt", severity="act-now"}) > 0
          labels:
            code: disk-corrupt
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: a cluster repairs itself from replicas; stop a standalone broker and run `felix wal verify DATA`. For details, run `felix explain disk-corrupt`.'
            runbook_url: docs/reference/problems.md#disk-corrupt
            summary: 'A disk has failed or holds corrupt records: no other replica can serve the records'
        - alert: FelixBucketFailing
          expr: max by (job, namespace) (felix_problem{code="bucket-failing", severity="act-now"}) > 0
          labels:
            code: bucket-failing
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: check the store, the network and the credentials with `felix bucket check`. For details, run `felix explain bucket-failing`.'
            runbook_url: docs/reference/problems.md#bucket-failing
            summary: 'Requests to the object store fail: a disk is full within 1 h'
        - alert: FelixBucketNotOwned
          expr: max by (job, namespace) (felix_problem{code="bucket-not-owned", severity="act-now"}) > 0
          labels:
            code: bucket-not-owned
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: follow the instructions of `felix bucket status`. For details, run `felix explain bucket-not-owned`.'
            runbook_url: docs/reference/problems.md#bucket-not-owned
            summary: 'A broker cannot write to the bucket: the cause is neither a restore nor an upgrade, or a disk is full within 1 h'
        - alert: FelixDiskFull
          expr: max by (job, namespace) (felix_problem{code="disk-full", severity="act-now"}) > 0
          labels:
            code: disk-full
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix stream trim STREAM --before AGE`. For details, run `felix explain disk-full`.'
            runbook_url: docs/reference/problems.md#disk-full
            summary: A disk is full
        - alert: FelixDiskSlow
          expr: max by (job, namespace) (felix_problem{code="disk-slow", severity="act-now"}) > 0
          labels:
            code: disk-slow
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix cluster drain NODE`; on a standalone broker, stop other writers to the disk. For details, run `felix explain disk-slow`.'
            runbook_url: docs/reference/problems.md#disk-slow
            summary: 'A disk is slow: the disk does not respond at all'
        - alert: FelixNoQuorum
          expr: max by (job, namespace) (felix_problem{code="no-quorum", severity="act-now"}) > 0
          labels:
            code: no-quorum
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: bring back the brokers that the problem names. For details, run `felix explain no-quorum`.'
            runbook_url: docs/reference/problems.md#no-quorum
            summary: Lanes have no leader
        - alert: FelixCertExpiring
          expr: max by (job, namespace) (felix_problem{code="cert-expiring", severity="act-now"}) > 0
          labels:
            code: cert-expiring
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: replace the file; the broker reloads it automatically. For details, run `felix explain cert-expiring`.'
            runbook_url: docs/reference/problems.md#cert-expiring
            summary: 'A certificate is about to expire: 2 days are left, or 14 days for the cluster''s CA'
        - alert: FelixNearLimit
          expr: max by (job, namespace) (felix_problem{code="near-limit", severity="act-now"}) > 0
          labels:
            code: near-limit
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: raise the setting that the problem names, or delete unused streams. For details, run `felix explain near-limit`.'
            runbook_url: docs/reference/problems.md#near-limit
            summary: 'A resource is close to its limit: the limit is reached'
        - alert: FelixMemoryFull
          expr: max by (job, namespace) (felix_problem{code="memory-full", severity="act-now"}) > 0
          labels:
            code: memory-full
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: raise publish_inflight_bytes. For details, run `felix explain memory-full`.'
            runbook_url: docs/reference/problems.md#memory-full
            summary: Publishes are waiting for memory
        - alert: FelixTransactionOpen
          expr: max by (job, namespace) (felix_problem{code="transaction-open", severity="act-now"}) > 0
          labels:
            code: transaction-open
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: restart the application that owns the transaction, or abort the transaction. For details, run `felix explain transaction-open`.'
            runbook_url: docs/reference/problems.md#transaction-open
            summary: 'An open transaction holds readers back: the stream rejects publishes to protect the disk'
        - alert: FelixKeyBlocked
          expr: max by (job, namespace) (felix_problem{code="key-blocked", severity="act-now"}) > 0
          labels:
            code: key-blocked
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix group dead-letters redrive STREAM GROUP --all`. For details, run `felix explain key-blocked`.'
            runbook_url: docs/reference/problems.md#key-blocked
            summary: 'Dead letters block keys of a consumer group: records have been waiting for their key for 10 s'
        - alert: FelixBacklogFull
          expr: max by (job, namespace) (felix_problem{code="backlog-full", severity="act-now"}) > 0
          labels:
            code: backlog-full
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix group show STREAM GROUP`. For details, run `felix explain backlog-full`.'
            runbook_url: docs/reference/problems.md#backlog-full
            summary: A consumer group can hold back no more records
        - alert: FelixSubscriberLag
          expr: max by (job, namespace) (felix_problem{code="subscriber-lag", severity="act-now"}) > 0
          labels:
            code: subscriber-lag
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: restart the subscriber, or add workers. For details, run `felix explain subscriber-lag`.'
            runbook_url: docs/reference/problems.md#subscriber-lag
            summary: 'A subscriber is lagging: it is a subscription, an active group with 100 waiting records, or the stream sets --max-lag'
        - alert: FelixRetentionOverrun
          expr: max by (job, namespace) (felix_problem{code="retention-overrun", severity="act-now"}) > 0
          labels:
            code: retention-overrun
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix stream set STREAM --retention AGE`. For details, run `felix explain retention-overrun`.'
            runbook_url: docs/reference/problems.md#retention-overrun
            summary: 'Retention is about to delete unread records: records are being lost'
        - alert: FelixRetentionPinned
          expr: max by (job, namespace) (felix_problem{code="retention-pinned", severity="act-now"}) > 0
          labels:
            code: retention-pinned
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: settle the record, use a separate stream for long delays, or correct --retention-settled. For details, run `felix explain retention-pinned`.'
            runbook_url: docs/reference/problems.md#retention-pinned
            summary: 'Finished records cannot be deleted: the stream rejects publishes to protect the disk'
        - alert: FelixObjectCorrupt
          expr: max by (job, namespace) (felix_problem{code="object-corrupt", severity="act-now"}) > 0
          labels:
            code: object-corrupt
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: recover the object, and remove any lifecycle rule that expires or archives objects. For details, run `felix explain object-corrupt`.'
            runbook_url: docs/reference/problems.md#object-corrupt
            summary: 'An object in the bucket is missing or corrupt: the object belongs to a tiered stream'
        - alert: FelixBackupStale
          expr: max by (job, namespace) (felix_problem{code="backup-stale", severity="act-now"}) > 0
          labels:
            code: backup-stale
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: run `felix bucket backup`, and fix the error that it reports. For details, run `felix explain backup-stale`.'
            runbook_url: docs/reference/problems.md#backup-stale
            summary: 'The continuous backup is behind: it is 15 min behind'
        - alert: FelixBackupKeyMissing
          expr: max by (job, namespace) (felix_problem{code="backup-key-missing", severity="act-now"}) > 0
          labels:
            code: backup-key-missing
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: give every broker the same `backup_key_file`, and restart those that lacked it. For details, run `felix explain backup-key-missing`.'
            runbook_url: docs/reference/problems.md#backup-key-missing
            summary: A broker cannot back up the passwords of users
        - alert: FelixOtherProblem
          expr: max by (job, namespace, code) (felix_problem{code!~"core-stalled|disk-corrupt|bucket-failing|bucket-not-owned|disk-full|disk-slow|no-quorum|cert-expiring|near-limit|memory-full|transaction-open|key-blocked|backlog-full|subscriber-lag|retention-overrun|retention-pinned|object-corrupt|backup-stale|backup-key-missing", severity="act-now"}) > 0
          labels:
            severity: critical
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run.'
            runbook_url: docs/reference/problems.md
            summary: The brokers report the problem {{ $labels.code }}
        - alert: FelixCpuStarved
          expr: max by (job, namespace) (felix_problem{code="cpu-starved", severity="soon"}) > 0
          labels:
            code: cpu-starved
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: raise the broker''s cgroup limit, or move it to another machine. For details, run `felix explain cpu-starved`.'
            runbook_url: docs/reference/problems.md#cpu-starved
            summary: A broker is starved of CPU time
        - alert: FelixDiskLost
          expr: max by (job, namespace) (felix_problem{code="disk-lost", severity="soon"}) > 0
          labels:
            code: disk-lost
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: run `felix cluster invite`, then join the broker again with the same name and an empty data directory. For details, run `felix explain disk-lost`.'
            runbook_url: docs/reference/problems.md#disk-lost
            summary: A broker has lost its data
        - alert: FelixDiskCorrupt
          expr: max by (job, namespace) (felix_problem{code="disk-corrupt", severity="soon"}) > 0
          labels:
            code: disk-corrupt
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: a cluster repairs itself from replicas; stop a standalone broker and run `felix wal verify DATA`. For details, run `felix explain disk-corrupt`.'
            runbook_url: docs/reference/problems.md#disk-corrupt
            summary: A disk has failed or holds corrupt records
        - alert: FelixBucketFailing
          expr: max by (job, namespace) (felix_problem{code="bucket-failing", severity="soon"}) > 0
          labels:
            code: bucket-failing
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: check the store, the network and the credentials with `felix bucket check`. For details, run `felix explain bucket-failing`.'
            runbook_url: docs/reference/problems.md#bucket-failing
            summary: Requests to the object store fail
        - alert: FelixBucketNotOwned
          expr: max by (job, namespace) (felix_problem{code="bucket-not-owned", severity="soon"}) > 0
          labels:
            code: bucket-not-owned
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: follow the instructions of `felix bucket status`. For details, run `felix explain bucket-not-owned`.'
            runbook_url: docs/reference/problems.md#bucket-not-owned
            summary: A broker cannot write to the bucket
        - alert: FelixDiskSlow
          expr: max by (job, namespace) (felix_problem{code="disk-slow", severity="soon"}) > 0
          labels:
            code: disk-slow
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix cluster drain NODE`; on a standalone broker, stop other writers to the disk. For details, run `felix explain disk-slow`.'
            runbook_url: docs/reference/problems.md#disk-slow
            summary: A disk is slow
        - alert: FelixDiskFilling
          expr: max by (job, namespace) (felix_problem{code="disk-filling", severity="soon"}) > 0
          labels:
            code: disk-filling
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix stream set STREAM --retention AGE`, starting with the largest stream. For details, run `felix explain disk-filling`.'
            runbook_url: docs/reference/problems.md#disk-filling
            summary: A disk will be full within a day
        - alert: FelixClockSkew
          expr: max by (job, namespace) (felix_problem{code="clock-skew", severity="soon"}) > 0
          labels:
            code: clock-skew
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `chronyc makestep`. For details, run `felix explain clock-skew`.'
            runbook_url: docs/reference/problems.md#clock-skew
            summary: A broker's clock is wrong
        - alert: FelixDataKept
          expr: max by (job, namespace) (felix_problem{code="data-kept", severity="soon"}) > 0
          labels:
            code: data-kept
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: copy the records that you need, and then delete the directory or run `felix bucket release`. For details, run `felix explain data-kept`.'
            runbook_url: docs/reference/problems.md#data-kept
            summary: A broker keeps data that the cluster may have lost
        - alert: FelixPeerRejected
          expr: max by (job, namespace) (felix_problem{code="peer-rejected", severity="soon"}) > 0
          labels:
            code: peer-rejected
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the cause given in the rejection. For details, run `felix explain peer-rejected`.'
            runbook_url: docs/reference/problems.md#peer-rejected
            summary: Two brokers reject each other
        - alert: FelixNodeDown
          expr: max by (job, namespace) (felix_problem{code="node-down", severity="soon"}) > 0
          labels:
            code: node-down
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: start the broker; `felix cluster status` shows when all replicas are in sync. For details, run `felix explain node-down`.'
            runbook_url: docs/reference/problems.md#node-down
            summary: A broker is unreachable
        - alert: FelixUnderReplicated
          expr: max by (job, namespace) (felix_problem{code="under-replicated", severity="soon"}) > 0
          labels:
            code: under-replicated
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: wait for the replicas to catch up; the problem shows an estimate. For details, run `felix explain under-replicated`.'
            runbook_url: docs/reference/problems.md#under-replicated
            summary: Lanes are under-replicated
        - alert: FelixLowRedundancy
          expr: max by (job, namespace) (felix_problem{code="low-redundancy", severity="soon"}) > 0
          labels:
            code: low-redundancy
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: add brokers with `felix cluster invite`, or wait until new replicas have caught up. For details, run `felix explain low-redundancy`.'
            runbook_url: docs/reference/problems.md#low-redundancy
            summary: Writes are acknowledged on too few disks or zones
        - alert: FelixMonitoringGap
          expr: max by (job, namespace) (felix_problem{code="monitoring-gap", severity="soon"}) > 0
          labels:
            code: monitoring-gap
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: run `felix doctor` on the broker that does not respond. For details, run `felix explain monitoring-gap`.'
            runbook_url: docs/reference/problems.md#monitoring-gap
            summary: Some measurements of a running broker are missing
        - alert: FelixNodeDegraded
          expr: max by (job, namespace) (felix_problem{code="node-degraded", severity="soon"}) > 0
          labels:
            code: node-degraded
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the disk, CPU or network of the broker; its lanes return automatically. For details, run `felix explain node-degraded`.'
            runbook_url: docs/reference/problems.md#node-degraded
            summary: A broker is much slower than its peers
        - alert: FelixLeaderFlapping
          expr: max by (job, namespace) (felix_problem{code="leader-flapping", severity="soon"}) > 0
          labels:
            code: leader-flapping
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix cluster drain NODE`, then fix its disk, CPU or network. For details, run `felix explain leader-flapping`.'
            runbook_url: docs/reference/problems.md#leader-flapping
            summary: Leaders fail over repeatedly
        - alert: FelixIssuerDown
          expr: max by (job, namespace) (felix_problem{code="issuer-down", severity="soon"}) > 0
          labels:
            code: issuer-down
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix issuer test URL`. For details, run `felix explain issuer-down`.'
            runbook_url: docs/reference/problems.md#issuer-down
            summary: An identity provider is unreachable
        - alert: FelixUdpBlocked
          expr: max by (job, namespace) (felix_problem{code="udp-blocked", severity="soon"}) > 0
          labels:
            code: udp-blocked
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: open the UDP ports in the firewall. For details, run `felix explain udp-blocked`.'
            runbook_url: docs/reference/problems.md#udp-blocked
            summary: UDP traffic does not reach a broker
        - alert: FelixUdpDrops
          expr: max by (job, namespace) (felix_problem{code="udp-drops", severity="soon"}) > 0
          labels:
            code: udp-drops
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `sysctl -w net.core.rmem_max=BYTES`. For details, run `felix explain udp-drops`.'
            runbook_url: docs/reference/problems.md#udp-drops
            summary: The kernel drops UDP datagrams
        - alert: FelixNearLimit
          expr: max by (job, namespace) (felix_problem{code="near-limit", severity="soon"}) > 0
          labels:
            code: near-limit
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: raise the setting that the problem names, or delete unused streams. For details, run `felix explain near-limit`.'
            runbook_url: docs/reference/problems.md#near-limit
            summary: A resource is close to its limit
        - alert: FelixShardHot
          expr: max by (job, namespace) (felix_problem{code="shard-hot", severity="soon"}) > 0
          labels:
            code: shard-hot
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: publish with more varied keys, or use `felix cluster move`. For details, run `felix explain shard-hot`.'
            runbook_url: docs/reference/problems.md#shard-hot
            summary: One shard receives most of a stream's records
        - alert: FelixCoreHot
          expr: max by (job, namespace) (felix_problem{code="core-hot", severity="soon"}) > 0
          labels:
            code: core-hot
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix cluster move LANE NODE`, or publish with more varied keys. For details, run `felix explain core-hot`.'
            runbook_url: docs/reference/problems.md#core-hot
            summary: One core does most of the work
        - alert: FelixImbalance
          expr: max by (job, namespace) (felix_problem{code="imbalance", severity="soon"}) > 0
          labels:
            code: imbalance
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: wait for the balancer, turn it on, or run `felix cluster resume` or `felix shard move`. For details, run `felix explain imbalance`.'
            runbook_url: docs/reference/problems.md#imbalance
            summary: Shards are unevenly placed
        - alert: FelixQuotaExceeded
          expr: max by (job, namespace) (felix_problem{code="quota-exceeded", severity="soon"}) > 0
          labels:
            code: quota-exceeded
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix tenant quota TENANT`. For details, run `felix explain quota-exceeded`.'
            runbook_url: docs/reference/problems.md#quota-exceeded
            summary: A tenant has reached a quota
        - alert: FelixClientRejected
          expr: max by (job, namespace) (felix_problem{code="client-rejected", severity="soon"}) > 0
          labels:
            code: client-rejected
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix access why SUBJECT ACTION NAME`. For details, run `felix explain client-rejected`.'
            runbook_url: docs/reference/problems.md#client-rejected
            summary: A client is rejected repeatedly
        - alert: FelixTransactionOpen
          expr: max by (job, namespace) (felix_problem{code="transaction-open", severity="soon"}) > 0
          labels:
            code: transaction-open
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: restart the application that owns the transaction, or abort the transaction. For details, run `felix explain transaction-open`.'
            runbook_url: docs/reference/problems.md#transaction-open
            summary: An open transaction holds readers back
        - alert: FelixGroupStuck
          expr: max by (job, namespace) (felix_problem{code="group-stuck", severity="soon"}) > 0
          labels:
            code: group-stuck
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix group dead-letters ls STREAM GROUP`. For details, run `felix explain group-stuck`.'
            runbook_url: docs/reference/problems.md#group-stuck
            summary: A consumer group fails to process records
        - alert: FelixKeyBlocked
          expr: max by (job, namespace) (felix_problem{code="key-blocked", severity="soon"}) > 0
          labels:
            code: key-blocked
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix group dead-letters redrive STREAM GROUP --all`. For details, run `felix explain key-blocked`.'
            runbook_url: docs/reference/problems.md#key-blocked
            summary: Dead letters block keys of a consumer group
        - alert: FelixSubscriberLag
          expr: max by (job, namespace) (felix_problem{code="subscriber-lag", severity="soon"}) > 0
          labels:
            code: subscriber-lag
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: restart the subscriber, or add workers. For details, run `felix explain subscriber-lag`.'
            runbook_url: docs/reference/problems.md#subscriber-lag
            summary: A subscriber is lagging
        - alert: FelixRetentionOverrun
          expr: max by (job, namespace) (felix_problem{code="retention-overrun", severity="soon"}) > 0
          labels:
            code: retention-overrun
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix stream set STREAM --retention AGE`. For details, run `felix explain retention-overrun`.'
            runbook_url: docs/reference/problems.md#retention-overrun
            summary: Retention is about to delete unread records
        - alert: FelixRetentionPaused
          expr: max by (job, namespace) (felix_problem{code="retention-paused", severity="soon"}) > 0
          labels:
            code: retention-paused
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: check the limits of the streams, and run `felix storage resume-retention`. For details, run `felix explain retention-paused`.'
            runbook_url: docs/reference/problems.md#retention-paused
            summary: Retention is paused after a restore or a recovery
        - alert: FelixRetentionPinned
          expr: max by (job, namespace) (felix_problem{code="retention-pinned", severity="soon"}) > 0
          labels:
            code: retention-pinned
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: settle the record, use a separate stream for long delays, or correct --retention-settled. For details, run `felix explain retention-pinned`.'
            runbook_url: docs/reference/problems.md#retention-pinned
            summary: Finished records cannot be deleted
        - alert: FelixCompactionStalled
          expr: max by (job, namespace) (felix_problem{code="compaction-stalled", severity="soon"}) > 0
          labels:
            code: compaction-stalled
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the reported error, let a backup or move finish, raise cleaner_bytes_per_sec, or copy the table. For details, run `felix explain compaction-stalled`.'
            runbook_url: docs/reference/problems.md#compaction-stalled
            summary: Compaction by key has stalled
        - alert: FelixObjectCorrupt
          expr: max by (job, namespace) (felix_problem{code="object-corrupt", severity="soon"}) > 0
          labels:
            code: object-corrupt
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: recover the object, and remove any lifecycle rule that expires or archives objects. For details, run `felix explain object-corrupt`.'
            runbook_url: docs/reference/problems.md#object-corrupt
            summary: An object in the bucket is missing or corrupt
        - alert: FelixBackupStale
          expr: max by (job, namespace) (felix_problem{code="backup-stale", severity="soon"}) > 0
          labels:
            code: backup-stale
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: run `felix bucket backup`, and fix the error that it reports. For details, run `felix explain backup-stale`.'
            runbook_url: docs/reference/problems.md#backup-stale
            summary: The continuous backup is behind
        - alert: FelixTieringStalled
          expr: max by (job, namespace) (felix_problem{code="tiering-stalled", severity="soon"}) > 0
          labels:
            code: tiering-stalled
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the cause of the error that the problem names. For details, run `felix explain tiering-stalled`.'
            runbook_url: docs/reference/problems.md#tiering-stalled
            summary: Uploads of tiered streams fail
        - alert: FelixSweepFailing
          expr: max by (job, namespace) (felix_problem{code="sweep-failing", severity="soon"}) > 0
          labels:
            code: sweep-failing
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the cause of the error that the problem names. For details, run `felix explain sweep-failing`.'
            runbook_url: docs/reference/problems.md#sweep-failing
            summary: Unused objects are not being deleted
        - alert: FelixScrubFailing
          expr: max by (job, namespace) (felix_problem{code="scrub-failing", severity="soon"}) > 0
          labels:
            code: scrub-failing
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: fix the cause of the error that the problem names. For details, run `felix explain scrub-failing`.'
            runbook_url: docs/reference/problems.md#scrub-failing
            summary: The scrubber cannot check a file
        - alert: FelixAuditBacklog
          expr: max by (job, namespace) (felix_problem{code="audit-backlog", severity="soon"}) > 0
          labels:
            code: audit-backlog
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: look for disk-full or no-quorum in `felix doctor`, and fix that problem. For details, run `felix explain audit-backlog`.'
            runbook_url: docs/reference/problems.md#audit-backlog
            summary: Audit events cannot be written
        - alert: FelixAuthDisabled
          expr: max by (job, namespace) (felix_problem{code="auth-disabled", severity="soon"}) > 0
          labels:
            code: auth-disabled
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix key create NAME --role admin`. For details, run `felix explain auth-disabled`.'
            runbook_url: docs/reference/problems.md#auth-disabled
            summary: A broker does not require authentication
        - alert: FelixUpgradeIncomplete
          expr: max by (job, namespace) (felix_problem{code="upgrade-incomplete", severity="soon"}) > 0
          labels:
            code: upgrade-incomplete
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: upgrade the broker that the problem names. For details, run `felix explain upgrade-incomplete`.'
            runbook_url: docs/reference/problems.md#upgrade-incomplete
            summary: A rolling upgrade is incomplete
        - alert: FelixUpgradeUnfinalized
          expr: max by (job, namespace) (felix_problem{code="upgrade-unfinalized", severity="soon"}) > 0
          labels:
            code: upgrade-unfinalized
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felix cluster upgrade --finalize`. For details, run `felix explain upgrade-unfinalized`.'
            runbook_url: docs/reference/problems.md#upgrade-unfinalized
            summary: An upgrade has not been finalized
        - alert: FelixUpgradeStalled
          expr: max by (job, namespace) (felix_problem{code="upgrade-stalled", severity="soon"}) > 0
          labels:
            code: upgrade-stalled
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: start the named brokers with the new release. For details, run `felix explain upgrade-stalled`.'
            runbook_url: docs/reference/problems.md#upgrade-stalled
            summary: The finalization of an upgrade is stalled
        - alert: FelixConfigNotApplied
          expr: max by (job, namespace) (felix_problem{code="config-not-applied", severity="soon"}) > 0
          labels:
            code: config-not-applied
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run. Remediation: `felixd config check`, then `felixd reload` or a restart. For details, run `felix explain config-not-applied`.'
            runbook_url: docs/reference/problems.md#config-not-applied
            summary: A configuration change has not been applied
        - alert: FelixOtherProblem
          expr: max by (job, namespace, code) (felix_problem{code!~"cert-expiring|key-expiring|cpu-starved|disk-lost|disk-corrupt|bucket-failing|bucket-not-owned|disk-slow|disk-filling|clock-skew|data-kept|peer-rejected|node-down|under-replicated|low-redundancy|monitoring-gap|node-degraded|leader-flapping|issuer-down|udp-blocked|udp-drops|near-limit|shard-hot|core-hot|imbalance|quota-exceeded|client-rejected|transaction-open|group-stuck|key-blocked|subscriber-lag|retention-overrun|retention-paused|retention-pinned|compaction-stalled|object-corrupt|backup-stale|tiering-stalled|sweep-failing|scrub-failing|audit-backlog|auth-disabled|upgrade-incomplete|upgrade-unfinalized|upgrade-stalled|config-not-applied", severity="soon"}) > 0
          labels:
            severity: warning
          annotations:
            description: '`felix doctor` shows the affected objects, the impact and the command to run.'
            runbook_url: docs/reference/problems.md
            summary: The brokers report the problem {{ $labels.code }}
        - alert: FelixCredentialExpiresSoon
          expr: max by (job, namespace, code) (felix_problem{code=~"cert-expiring|key-expiring", severity="soon"}) > 0
          for: 3m
          labels:
            severity: warning
          annotations:
            description: '`felix doctor` names the key or the certificate, its expiry and the command to run.'
            runbook_url: docs/reference/problems.md#cert-expiring
            summary: An API key or a certificate is about to expire
        - alert: FelixSilent
          expr: |-
            group by (job, namespace) (up{job=~".*felix.*"} or last_over_time(felix_ready_state[1h]))
            unless group by (job, namespace) (felix_ready_state)
          for: 2m
          labels:
            severity: critical
          annotations:
            description: No other alert of this cluster can fire. If `felix doctor` gets no response either, start the brokers. Otherwise check the address, certificate and key on Prometheus' targets page.
            runbook_url: docs/operations/routine/monitor.md
            summary: Prometheus cannot scrape any broker
