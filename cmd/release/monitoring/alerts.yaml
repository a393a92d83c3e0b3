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
            runbook_url: docs/operations/routine/diagnose.md
            summary: Prometheus cannot scrape any broker
