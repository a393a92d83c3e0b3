# Generated from felix's table of problems by cmd/release/monitoring.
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
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: `felix doctor --bundle FILE`, then restart the broker. More in `felix explain core-stalled`.'
            runbook_url: docs/problems.md#core-stalled
            summary: A core has work and does none of it
        - alert: FelixDiskCorrupt
          expr: max by (job, namespace) (felix_problem{code="disk-corrupt", severity="act-now"}) > 0
          labels:
            code: disk-corrupt
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: heals from copies; alone: `felix wal verify DATA`. More in `felix explain disk-corrupt`.'
            runbook_url: docs/problems.md#disk-corrupt
            summary: 'A disk has failed or holds damaged records: no other copy serves these records'
        - alert: FelixDiskFull
          expr: max by (job, namespace) (felix_problem{code="disk-full", severity="act-now"}) > 0
          labels:
            code: disk-full
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: `felix stream trim STREAM --before AGE`. More in `felix explain disk-full`.'
            runbook_url: docs/problems.md#disk-full
            summary: A disk is full
        - alert: FelixDiskSlow
          expr: max by (job, namespace) (felix_problem{code="disk-slow", severity="act-now"}) > 0
          labels:
            code: disk-slow
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: `felix cluster drain NODE`; alone: stop what else writes there. More in `felix explain disk-slow`.'
            runbook_url: docs/problems.md#disk-slow
            summary: 'A disk is slow: it does not answer at all'
        - alert: FelixNoQuorum
          expr: max by (job, namespace) (felix_problem{code="no-quorum", severity="act-now"}) > 0
          labels:
            code: no-quorum
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: bring back the brokers that it names. More in `felix explain no-quorum`.'
            runbook_url: docs/problems.md#no-quorum
            summary: Lanes have no leader
        - alert: FelixCertExpiring
          expr: max by (job, namespace) (felix_problem{code="cert-expiring", severity="act-now"}) > 0
          labels:
            code: cert-expiring
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: replace the file; it is read again by itself. More in `felix explain cert-expiring`.'
            runbook_url: docs/problems.md#cert-expiring
            summary: 'A certificate expires: 2 days are left'
        - alert: FelixNearLimit
          expr: max by (job, namespace) (felix_problem{code="near-limit", severity="act-now"}) > 0
          labels:
            code: near-limit
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: raise the setting that it names. More in `felix explain near-limit`.'
            runbook_url: docs/problems.md#near-limit
            summary: 'A limit is near: it is reached'
        - alert: FelixMemoryFull
          expr: max by (job, namespace) (felix_problem{code="memory-full", severity="act-now"}) > 0
          labels:
            code: memory-full
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: raise publish_inflight_bytes. More in `felix explain memory-full`.'
            runbook_url: docs/problems.md#memory-full
            summary: Publishes wait for memory
        - alert: FelixSubscriberLag
          expr: max by (job, namespace) (felix_problem{code="subscriber-lag", severity="act-now"}) > 0
          labels:
            code: subscriber-lag
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: restart it, or give it more workers. More in `felix explain subscriber-lag`.'
            runbook_url: docs/problems.md#subscriber-lag
            summary: A subscriber is behind
        - alert: FelixRetentionOverrun
          expr: max by (job, namespace) (felix_problem{code="retention-overrun", severity="act-now"}) > 0
          labels:
            code: retention-overrun
            severity: critical
          annotations:
            description: '`felix doctor` has the names, what is at stake and the command to type. Cure: `felix stream set STREAM --retention AGE`. More in `felix explain retention-overrun`.'
            runbook_url: docs/problems.md#retention-overrun
            summary: 'Retention is about to delete unread records: records are being lost'
        - alert: FelixSilent
          expr: |-
            group by (job, namespace) (up{job=~".*felix.*"} or last_over_time(felix_ready_state[1h]))
            unless group by (job, namespace) (felix_ready_state)
          for: 2m
          labels:
            severity: critical
          annotations:
            description: 'No other alert of this cluster can fire. If `felix doctor` has no answer either, start the brokers. Otherwise Prometheus'' page of targets says why it cannot scrape: address, certificate or key.'
            runbook_url: docs/operations.md
            summary: No broker answers Prometheus
