# Prometheus alert rules for Holdfast; see docs/operating/monitoring.md. Each `runbook_url` is a path in the source tree, and
# in share/doc/holdfast of the packages. To link to your own copy of the manual:
#
#   sed 's|runbook_url: docs/|runbook_url: https://git.example.com/holdfast/blob/main/docs/|' alerts.yml
groups:
  - name: holdfast-cluster
    rules:
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the controller {{ $labels.instance }}."
          runbook_url: docs/operating/runbooks.md#lost-node
      - alert: HoldfastNodeUnreachable
        expr: count by (cluster, peer) (holdfast_peer_state{state="alive"} == 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is unreachable from {{ $value }} of the other controllers."
          runbook_url: docs/operating/runbooks.md#lost-node
      - alert: HoldfastClusterDown
        expr: max by (cluster) (up{job="holdfast"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any controller."
          runbook_url: docs/operating/runbooks.md#lost-quorum
      - alert: HoldfastQuorumLost
        expr: count by (cluster) (max by (cluster, partition) (holdfast_partition_has_leader) == 0)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions have no leader with a quorum."
          runbook_url: docs/operating/runbooks.md#lost-quorum
      # Only the meta leader exports the gauges of the next three. A silent node is replaced after 10 minutes by default.
      - alert: HoldfastNoFailureSurvivable
        expr: |
          min by (cluster) (holdfast_survivable_node_failures) == 0
          and on (cluster) count by (cluster, instance) (holdfast_peer_state{state="alive"}) >= 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has three or more nodes, but one more failure can stop a partition."
          runbook_url: docs/operating/runbooks.md#no-failure-survivable
      - alert: HoldfastZoneCritical
        expr: max by (cluster) (holdfast_critical_zones) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} zones cannot be lost without stopping a partition."
          runbook_url: docs/operating/runbooks.md#critical-zone
      - alert: HoldfastNodeLost
        expr: max by (cluster) (holdfast_lost_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are marked as lost, and have neither returned nor been removed."
          runbook_url: docs/operating/runbooks.md#lost-node
      - alert: HoldfastFrequentElections
        expr: max by (cluster) (holdfast_partition_term - min_over_time(holdfast_partition_term[15m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A partition has had {{ $value }} elections in 15 minutes."
          runbook_url: docs/operating/runbooks.md#frequent-elections
      - alert: HoldfastReplicaLagging
        expr: |
          count by (cluster, instance) (
            holdfast_partition_applied < on (cluster, partition) group_left ()
            max by (cluster, partition) (holdfast_partition_committed offset 1m)
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} are more than a minute behind."
          runbook_url: docs/operating/runbooks.md#lagging-replica
      - alert: HoldfastReplicaCorrupt
        expr: increase(holdfast_damaged_replicas_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a corrupt replica."
          runbook_url: docs/operating/runbooks.md#corruption

  - name: holdfast-requests
    rules:
      - alert: HoldfastRequestsFailing
        expr: |
          sum by (cluster) (rate(holdfast_requests_failed_total{code=~"Unavailable|DeadlineExceeded|Internal|DataLoss"}[5m]))
          / sum by (cluster) (rate(holdfast_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail with a server error."
          runbook_url: docs/operating/runbooks.md#slow-or-failing-requests
      - alert: HoldfastWritesSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(holdfast_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/operating/runbooks.md#slow-or-failing-requests
      - alert: HoldfastOverloaded
        expr: rate(holdfast_refused_busy_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps rejecting writes because of overload."
          runbook_url: docs/operating/runbooks.md#slow-or-failing-requests
      - alert: HoldfastConnectionsRejected
        expr: rate(holdfast_connections_rejected_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.port }} port of {{ $labels.instance }} has reached its connection limit."
          runbook_url: docs/operating/runbooks.md#slow-or-failing-requests

  - name: holdfast-storage
    rules:
      - alert: HoldfastDiskSpaceLow
        expr: holdfast_disk_free_bytes < 2 * 1024 ^ 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The data disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left."
          runbook_url: docs/operating/runbooks.md#full-disk
      - alert: HoldfastDiskFull
        expr: holdfast_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its data disk is nearly full."
          runbook_url: docs/operating/runbooks.md#full-disk
      - alert: HoldfastDiskSlow
        expr: holdfast_disk_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has given up its leaderships because its disk is slow."
          runbook_url: docs/operating/runbooks.md#slow-disk
      - alert: HoldfastSnapshotTooOld
        expr: max by (cluster) (min by (cluster, partition) (holdfast_snapshot_age_seconds)) > 25 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A partition has no snapshot from the last 25 hours."
          runbook_url: docs/operating/runbooks.md#no-recent-snapshot
      - alert: HoldfastNoSnapshotRepository
        expr: holdfast_replicas unless on (cluster, instance) holdfast_snapshot_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no snapshot repository."
          runbook_url: docs/operating/runbooks.md#no-recent-snapshot
      - alert: HoldfastRepositoryFailing
        expr: holdfast_repository_trouble_seconds > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the snapshot repository."
          runbook_url: docs/operating/backup-restore.md#repository-errors
      # Each node reports the lag of the whole archive, or 0 if the archive is off. A node that is cut off overstates it.
      - alert: HoldfastLogArchiveLagging
        expr: min by (cluster) (holdfast_log_archive_lag_seconds > 0) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The log archive is {{ $value | humanizeDuration }} behind."
          runbook_url: docs/operating/runbooks.md#lagging-log-archive
      - alert: HoldfastLogArchiveGap
        expr: sum by (cluster) (increase(holdfast_log_archive_gaps_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The log archive has a gap, so some times cannot be restored."
          runbook_url: docs/operating/runbooks.md#gap-in-the-log-archive

  - name: holdfast-services
    rules:
      - alert: HoldfastServiceUnavailable
        expr: sum by (cluster) (holdfast_services{health="none_ready"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} services have no ready instance."
          runbook_url: docs/operating/runbooks.md#unhealthy-service
      - alert: HoldfastServiceDegraded
        expr: sum by (cluster) (holdfast_services{health="degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have fewer ready instances than desired."
          runbook_url: docs/operating/runbooks.md#unhealthy-service
      - alert: HoldfastNoPrimary
        expr: max by (cluster, name) (holdfast_service_primary_present) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A shard of {{ $labels.name }} has no primary, and accepts no writes."
          runbook_url: docs/operating/runbooks.md#database-without-a-primary
      - alert: HoldfastCommitsBlocked
        expr: max by (cluster, name) (holdfast_service_missing_acks) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A shard of {{ $labels.name }} has too few replicas to acknowledge its writes."
          runbook_url: docs/operating/runbooks.md#commits-are-blocked
      - alert: HoldfastDatabaseLagging
        expr: max by (cluster, name) (holdfast_service_replication_lag) > 100e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A replica of {{ $labels.name }} is {{ $value | humanize }} behind its primary."
          runbook_url: docs/operating/runbooks.md#lagging-database-replica
      - alert: HoldfastBackupTooOld
        expr: holdfast_service_last_backup_age_seconds > 2 * holdfast_service_backup_interval_seconds
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.name }} is {{ $value | humanizeDuration }} old."
          runbook_url: docs/operating/runbooks.md#missing-backup-or-failing-archive
      - alert: HoldfastArchiveFailing
        expr: |
          max by (cluster, name) (holdfast_service_archive_pending_files) > 64
          or max by (cluster, name) (holdfast_service_archive_pending_files > 0 unless holdfast_service_last_archived_age_seconds < 120)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} files of {{ $labels.name }} are not archived, and will fill its disks."
          runbook_url: docs/operating/runbooks.md#missing-backup-or-failing-archive
      - alert: HoldfastTaskFailed
        expr: max by (cluster, name) (holdfast_task_failed) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last run of {{ $labels.name }} has not succeeded."
          runbook_url: docs/operating/runbooks.md#failed-or-blocked-task
      - alert: HoldfastTaskBlocked
        expr: max by (cluster, name) (holdfast_task_blocked) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "An attempt of {{ $labels.name }} on an unreachable host keeps the task from running."
          runbook_url: docs/operating/runbooks.md#failed-or-blocked-task
      - alert: HoldfastDriverDown
        expr: max by (cluster) (holdfast_hosts_with_failing_driver) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The container engine of {{ $value }} hosts does not respond."
          runbook_url: docs/operating/runbooks.md#driver-down
      - alert: HoldfastDrillFailed
        expr: max by (cluster, name) (holdfast_service_drill_failed) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The latest backup of {{ $labels.name }} could not be restored."
          runbook_url: docs/operating/runbooks.md#failed-or-overdue-restore-drill
      - alert: HoldfastDrillOverdue
        expr: holdfast_service_last_drill_age_seconds > 2 * holdfast_service_drill_interval_seconds
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} has passed no restore drill for {{ $value | humanizeDuration }}."
          runbook_url: docs/operating/runbooks.md#failed-or-overdue-restore-drill
      - alert: HoldfastDatabaseConnections
        expr: |
          holdfast_service_member_metric{metric="connections"}
          / ignoring (metric) holdfast_service_member_metric{metric="max_connections"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.name }} uses {{ $value | humanizePercentage }} of its connections."
          runbook_url: docs/operating/runbooks.md#database-near-a-limit
      - alert: HoldfastDatabaseVolumeFull
        expr: |
          holdfast_service_member_metric{metric="volume_bytes"}
          / ignoring (metric) holdfast_service_member_metric{metric="max_volume_bytes"} > 0.85
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.name }} uses {{ $value | humanizePercentage }} of its volume."
          runbook_url: docs/operating/runbooks.md#database-near-a-limit
      - alert: HoldfastDatabaseMemory
        expr: |
          holdfast_service_member_metric{metric="memory_bytes"}
          / ignoring (metric) holdfast_service_member_metric{metric="max_memory_bytes"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.name }} uses {{ $value | humanizePercentage }} of its memory."
          runbook_url: docs/operating/runbooks.md#database-near-a-limit
      - alert: HoldfastTransactionIdsAging
        expr: max by (cluster, name) (holdfast_service_member_metric{metric="transaction_id_age"}) > 1e9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} has used half of its transaction IDs, and refuses writes when it has used all."
          runbook_url: docs/operating/runbooks.md#database-near-a-limit
      - alert: HoldfastWalRetained
        expr: max by (cluster, name) (holdfast_service_member_metric{metric="retained_wal_bytes"}) > 4e9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A replication slot of {{ $labels.name }} retains {{ $value | humanize1024 }}B of WAL."
          runbook_url: docs/operating/runbooks.md#database-near-a-limit
      - alert: HoldfastHooksFailing
        expr: sum by (cluster) (rate(holdfast_service_hook_failures_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Lifecycle hooks keep failing."
          runbook_url: docs/operating/runbooks.md#unhealthy-service
      - alert: HoldfastChangeBlocked
        expr: sum by (cluster) (holdfast_change_plans{state="blocked"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} change plans are blocked."
          runbook_url: docs/guides/changes.md#when-a-plan-is-blocked
      - alert: HoldfastGuardHalted
        expr: sum by (cluster) (holdfast_guard_halted_services) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The guard has halted all voluntary changes to {{ $value }} services."
          runbook_url: docs/guides/guard.md#continue-after-a-halt
      - alert: HoldfastGuardBypassed
        expr: sum by (cluster) (increase(holdfast_guard_bypasses_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A Pod or a claim was deleted without admission by the guard."
          runbook_url: docs/operating/runbooks.md#guard-bypassed
      - alert: HoldfastMessagesParked
        expr: sum by (cluster) (holdfast_entity_parked_messages) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages to entities are parked."
          runbook_url: docs/operating/runbooks.md#parked-messages
      - alert: HoldfastEntityBacklog
        expr: max by (cluster, name) (holdfast_entity_backlog_ratio) > 0.8 or max by (cluster, name) (holdfast_entity_message_delay_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The entities of {{ $labels.name }} do not keep up with their messages."
          runbook_url: docs/operating/runbooks.md#entity-backlog
      - alert: HoldfastNamespaceQuota
        expr: max by (cluster, name) (holdfast_namespace_quota_ratio) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Namespace {{ $labels.name }} uses {{ $value | humanizePercentage }} of its quota."
          runbook_url: docs/operating/runbooks.md#namespace-at-its-limit
      - alert: HoldfastNamespaceRejected
        expr: sum by (cluster, name) (rate(holdfast_namespace_rejections_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to namespace {{ $labels.name }} are being rejected."
          runbook_url: docs/operating/runbooks.md#namespace-at-its-limit
      - alert: HoldfastEntityQuota
        expr: max by (cluster, name) (holdfast_entity_quota_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The entities of {{ $labels.name }} use {{ $value | humanizePercentage }} of their quota."
          runbook_url: docs/operating/runbooks.md#entity-quota
      - alert: HoldfastInvocationStuck
        expr: max by (cluster, name) (holdfast_entity_invocation_delay_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An invocation of {{ $labels.name }} has made no step for {{ $value | humanizeDuration }}."
          runbook_url: docs/operating/runbooks.md#stuck-invocations
      - alert: HoldfastAgentDetached
        expr: holdfast_agent_controllers_attached < clamp_min(holdfast_agent_controllers, 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent {{ $labels.instance }} is not attached to all controllers."
          runbook_url: docs/operating/runbooks.md#disconnected-agent-or-load-balancer
      - alert: HoldfastLoadBalancerDisconnected
        expr: holdfast_lb_controller_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The load balancer {{ $labels.instance }} receives no endpoints from a controller."
          runbook_url: docs/operating/runbooks.md#disconnected-agent-or-load-balancer

  - name: holdfast-security
    rules:
      - alert: HoldfastCertificateExpiring
        expr: |
          holdfast_tls_certificate_notice_timestamp_seconds < time()
          or (holdfast_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400 unless holdfast_tls_certificate_notice_timestamp_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires soon."
          runbook_url: docs/operating/tls.md#renew-certificates-and-rotate-the-ca
      - alert: HoldfastClientCertificateExpiring
        expr: max by (cluster, name) (holdfast_tls_client_certificate_notice_timestamp_seconds) < time()
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.name }} expires soon."
          runbook_url: docs/operating/tls.md#renew-certificates-and-rotate-the-ca
      - alert: HoldfastListenerCertificateExpiring
        expr: |
          holdfast_lb_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or holdfast_webhook_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate that {{ $labels.instance }} serves has less than 14 days left."
          runbook_url: docs/operating/tls.md#renew-certificates-and-rotate-the-ca
      - alert: HoldfastRequestsDenied
        expr: sum by (cluster) (rate(holdfast_auth_denials_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} requests per second are not authenticated or not authorized."
          runbook_url: docs/operating/runbooks.md#denied-requests
