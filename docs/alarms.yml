# Prometheus alert rules. Each has a runbook in docs/manual/troubleshooting.md.
# Scrape /metrics on every node every 5 to 15 s, with the job name "primacy".
groups:
  - name: primacy
    rules:
      - alert: PrimacyNoPrimary
        expr: >-
          sum by (cluster) (primacy_node_accepts_writes) == 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.cluster }} has accepted no write for 15 s"
          runbook: docs/manual/troubleshooting.md#primacynoprimary
      - alert: PrimacyTwoPrimaries
        expr: >-
          sum by (cluster) (primacy_node_accepts_writes) > 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.cluster }} report that they accept writes"
          runbook: docs/manual/troubleshooting.md#primacytwoprimaries
      - alert: PrimacyWritesBlocked
        expr: >-
          max by (cluster, node) (primacy_blocked_seconds) > 10
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "writes on {{ $labels.node }} have waited for {{ $value | humanizeDuration }}"
          runbook: docs/manual/troubleshooting.md#primacywritesblocked
      - alert: PrimacyDegraded
        expr: >-
          max by (cluster) (primacy_degraded) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.cluster }} acknowledges writes that no replica holds"
          runbook: docs/manual/troubleshooting.md#primacydegraded
      - alert: PrimacyNoSpareReplica
        expr: >-
          (min by (cluster) (primacy_sync_set_size) <= max by (cluster) (primacy_acks_required))
          and on (cluster) (max by (cluster) (primacy_data_nodes) > 2) and
          on (cluster) (max by (cluster) (primacy_acks_required) > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.cluster }}: the next replica that fails blocks writes"
          runbook: docs/manual/troubleshooting.md#primacynosparereplica
      - alert: PrimacyReplicaBroken
        expr: >-
          primacy_replica_broken == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "replication on {{ $labels.node }} stopped on an error"
          runbook: docs/manual/troubleshooting.md#primacyreplicabroken
      - alert: PrimacyReplicaLags
        expr: >-
          ((primacy_replica_lag_transactions > 1000 or primacy_replica_heartbeat_age_seconds > 30)
          unless primacy_replica_delay_seconds)
          or primacy_replica_heartbeat_age_seconds > primacy_replica_delay_seconds + 30
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is behind its primary"
          runbook: docs/manual/troubleshooting.md#primacyreplicalags
      - alert: PrimacyDivergedTransactions
        expr: >-
          max by (cluster, peer) (primacy_diverged_transactions) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} transactions of {{ $labels.peer }} are missing on the current primary"
          runbook: docs/manual/troubleshooting.md#primacydivergedtransactions
      - alert: PrimacyTransactionsLost
        expr: >-
          max by (cluster) (increase(primacy_lost_transactions_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "a failover of {{ $labels.cluster }} left transactions of the old primary behind"
          runbook: docs/manual/troubleshooting.md#primacytransactionslost
      - alert: PrimacyAgentDown
        expr: >-
          up{job="primacy"} == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the primacy agent at {{ $labels.instance }} does not answer"
          runbook: docs/manual/troubleshooting.md#primacyagentdown
      - alert: PrimacyStoreFilling
        expr: >-
          max by (cluster, resource) (primacy_store_quota_used_ratio) >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the store of {{ $labels.cluster }} is running out of {{ $labels.resource }}"
          runbook: docs/manual/troubleshooting.md#primacystorefilling
      - alert: PrimacyConnectionsRunningOut
        expr: >-
          primacy_database_most_connections and on (cluster, node)
          primacy_database_connections >= 0.8 * primacy_database_connections_max
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is near max_connections; {{ $labels.holder }} has {{ $value }}"
          runbook: docs/manual/troubleshooting.md#primacyconnectionsrunningout
      - alert: PrimacyIdsRunningOut
        expr: >-
          max by (cluster, kind) (primacy_database_unfrozen_ids) > 1000000000
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "PostgreSQL in {{ $labels.cluster }} is running out of {{ $labels.kind }} IDs"
          runbook: docs/manual/troubleshooting.md#primacyidsrunningout
      - alert: PrimacyStoreNoMajority
        expr: >-
          primacy_store_is_current == 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} has no confirmed view of the store"
          runbook: docs/manual/troubleshooting.md#primacystorenomajority
      - alert: PrimacyStoreMemberExcluded
        expr: >-
          primacy_store_is_excluded == 1
        labels:
          severity: warning
        annotations:
          summary: "the peers of {{ $labels.node }} refuse it as a voter"
          runbook: docs/manual/troubleshooting.md#primacystorememberexcluded
      - alert: PrimacyStoreElections
        expr: >-
          increase(primacy_events_total{event="store-leader"}[10m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "frequent store elections seen by {{ $labels.node }}"
          runbook: docs/manual/troubleshooting.md#primacystoreelections
      - alert: PrimacyLoopStalls
        expr: >-
          increase(primacy_loop_stalls_total[5m]) > 20
        labels:
          severity: warning
        annotations:
          summary: "the event loop of {{ $labels.node }} stalls often"
          runbook: docs/manual/troubleshooting.md#primacyloopstalls
      - alert: PrimacyStoreDiskSlow
        expr: >-
          rate(primacy_store_log_write_seconds_sum[5m]) /
          rate(primacy_store_log_write_seconds_count[5m]) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the store's log on {{ $labels.node }} takes {{ $value | humanizeDuration }} a write"
          runbook: docs/manual/troubleshooting.md#primacystorediskslow
      - alert: PrimacyFailover
        expr: >-
          max by (cluster) (increase(primacy_changes_of_primary_total{kind="failover"}[10m])) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.cluster }} failed over"
          runbook: docs/manual/troubleshooting.md#primacyfailover
      - alert: PrimacyFailoversOften
        expr: >-
          max by (cluster)
          (increase(primacy_changes_of_primary_total{kind=~"failover|restart"}[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.cluster }} fails over frequently"
          runbook: docs/manual/troubleshooting.md#primacyfailoversoften
      - alert: PrimacyArchiveBehind
        expr: >-
          time() - max by (cluster) (primacy_backup_archived_timestamp_seconds) > 120
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the archive of {{ $labels.cluster }} is behind"
          runbook: docs/manual/troubleshooting.md#primacyarchivebehind
      - alert: PrimacyArchiveGap
        expr: >-
          time() - max by (cluster) (primacy_backup_gap_timestamp_seconds) < 3600
        labels:
          severity: warning
        annotations:
          summary: "the archive of {{ $labels.cluster }} has a gap"
          runbook: docs/manual/troubleshooting.md#primacyarchivegap
      - alert: PrimacyBackupFails
        expr: >-
          max by (cluster) (primacy_backup_failing) == 1 or
          time() - max by (cluster) (primacy_backup_last_timestamp_seconds > 0)
          > 2 * max by (cluster) (primacy_backup_interval_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "backups of {{ $labels.cluster }} fail or are overdue"
          runbook: docs/manual/troubleshooting.md#primacybackupfails
      - alert: PrimacyRpoMissed
        expr: >-
          min by (cluster) (primacy_objective_met{objective="rpo"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "a failure of {{ $labels.cluster }} would lose more than rpo_s allows"
          runbook: docs/manual/troubleshooting.md#primacyrpomissed
      - alert: PrimacyRtoMissed
        expr: >-
          min by (cluster) (primacy_objective_met{objective="rto"}) == 0
        labels:
          severity: warning
        annotations:
          summary: "an outage of {{ $labels.cluster }} lasted longer than rto_s"
          runbook: docs/manual/troubleshooting.md#primacyrtomissed
      - alert: PrimacyDoctorCritical
        expr: >-
          max by (cluster, check) (primacy_doctor_finding{status="critical", check!="objectives"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the doctor has a critical finding about {{ $labels.check }} in {{ $labels.cluster }}"
          runbook: docs/manual/troubleshooting.md#primacydoctorcritical
      - alert: PrimacyDoctorWarning
        expr: >-
          max by (cluster, check) (primacy_doctor_finding{status="warning"}) == 1
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "the doctor has a warning about {{ $labels.check }} for {{ $labels.cluster }}"
          runbook: docs/manual/troubleshooting.md#primacydoctorwarning
      - alert: PrimacyPaused
        expr: >-
          max by (cluster) (primacy_paused) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.cluster }} has been paused for half an hour"
          runbook: docs/manual/troubleshooting.md#primacypaused
      - alert: PrimacyDatabaseDown
        expr: >-
          primacy_database_state{state="running"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "the database of {{ $labels.node }} is not running"
          runbook: docs/manual/troubleshooting.md#primacydatabasedown
      - alert: PrimacyRouterDown
        expr: >-
          primacy_router_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the router of {{ $labels.node }} does not answer"
          runbook: docs/manual/troubleshooting.md#primacyrouterdown
      - alert: PrimacyRouterRefuses
        expr: >-
          increase(primacy_router_clients_total{fate="refused"}[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the router of {{ $labels.node }} refuses connections"
          runbook: docs/manual/troubleshooting.md#primacyrouterrefuses
      - alert: PrimacyActionsFail
        expr: >-
          increase(primacy_events_total{event="action-failed"}[5m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} keeps failing an action"
          runbook: docs/manual/troubleshooting.md#primacyactionsfail
      - alert: PrimacyCertificateExpires
        expr: >-
          primacy_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: "a certificate of {{ $labels.node }} expires within 30 days"
          runbook: docs/manual/troubleshooting.md#primacycertificateexpires
      - alert: PrimacyLinkStopped
        expr: >-
          primacy_link_state{state="stopped"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the link from {{ $labels.link }} has stopped"
          runbook: docs/manual/troubleshooting.md#primacylinkstopped
      - alert: PrimacyLinkDown
        expr: >-
          sum by (cluster, link) (primacy_link_state{state=~"connecting|unreachable|paused|unknown"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the link from {{ $labels.link }} is down or paused"
          runbook: docs/manual/troubleshooting.md#primacylinkdown
      - alert: PrimacyLinkLags
        expr: >-
          primacy_link_lag_seconds > 60 and ignoring (state) primacy_link_state{state="running"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the link from {{ $labels.link }} is more than a minute behind"
          runbook: docs/manual/troubleshooting.md#primacylinklags
      - alert: PrimacyRowsWithheld
        expr: >-
          primacy_site_withheld_rows > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "rows are withheld after a conflict between sites"
          runbook: docs/manual/troubleshooting.md#primacyrowswithheld
