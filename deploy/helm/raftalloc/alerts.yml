# Copied from deploy/prometheus by ./scripts/docs. Do not edit.
# Alerts for raftalloc. Each has an entry in docs/guides/runbook.md and a test in alerts_test.yml.
#
# A scrape job has any name and any targets, but at most one cluster. Every replica reports the same
# replicated state, so those rules take the maximum over the ready replicas.
groups:
  - name: raftalloc-cluster
    rules:
      # A target is a replica if it said so in the last day. For one that has been silent for longer,
      # the job's name decides, unless it is a controller in the replicas' job.
      - record: raftalloc:replica:up
        expr: |
          up and on (job, instance) present_over_time(raftalloc_replica_info[1d])
          or up{job=~"raftalloc.*", job!~".*(proxy|controller).*"} == 0
          unless on (job) present_over_time(raftalloc_proxy_buffered_bytes[1d])
          unless on (job, instance) present_over_time(raftalloc_kubernetes_ready[1d])

      # Service discovery drops the targets of deleted pods, and their `up` with them.
      - alert: RaftallocNoLeader
        expr: |
          count by (job) (raftalloc:replica:up or present_over_time(raftalloc_replica_info[1h]))
          unless on (job) raftalloc_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot allocate."
          runbook: docs/guides/runbook.md#raftallocnoleader

      - alert: RaftallocRedundancyLost
        expr: |
          max by (job) (
            raftalloc_raft_voters_active < raftalloc_raft_voters
            <= floor(raftalloc_raft_voters / 2) + 1
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} active voters and will stop if one more fails."
          runbook: docs/guides/runbook.md#raftallocredundancylost

      - alert: RaftallocReplicaDown
        expr: raftalloc:replica:up == 0 or raftalloc_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is unreachable or not ready.
          runbook: docs/guides/runbook.md#raftallocreplicadown

      - alert: RaftallocReplicaDiverged
        expr: max by (job) (raftalloc_divergence_index + raftalloc_divergence_replicas) > 0
        labels: {severity: critical}
        annotations:
          summary: A replica of {{ $labels.job }} has diverged from the others.
          runbook: docs/guides/runbook.md#raftallocreplicadiverged

      - alert: RaftallocSchedulingPaused
        expr: max by (job) (raftalloc_scheduling_paused_index) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is in recovery mode and grants nothing."
          runbook: docs/guides/runbook.md#raftallocschedulingpaused

      - alert: RaftallocFrequentElections
        expr: max by (job) (changes(raftalloc_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} held at least {{ $value }} elections in 15 minutes."
          runbook: docs/guides/runbook.md#raftallocfrequentelections

      # A busy leader with quick calls still has room: under more load, more calls share each log entry.
      - alert: RaftallocLeaderNearCapacity
        expr: |
          max by (job) (
            rate(process_cpu_seconds_total[5m]) and on (job, instance) raftalloc_raft_is_leader == 1
          ) > 0.8
          unless
            sum by (job) (rate(raftalloc_rpc_seconds_bucket{method=~"Allocator/(Allocate|Apply|Release)",le="0.05"}[5m]))
            / sum by (job) (rate(raftalloc_rpc_seconds_count{method=~"Allocator/(Allocate|Apply|Release)"}[5m]))
            > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} uses {{ $value | humanizePercentage }} of the one core that it can use."
          runbook: docs/guides/runbook.md#raftallocleadernearcapacity

      - alert: RaftallocLoadShedding
        expr: sum by (job, priority) (rate(raftalloc_calls_shed_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is overloaded and sheds {{ $labels.priority }} calls."
          runbook: docs/guides/runbook.md#raftallocloadshedding

      - alert: RaftallocSizeLimitReached
        expr: |
          max by (job, code) (
            increase(raftalloc_rejections_total{code=~"LIMIT_REACHED|KEYS_EXHAUSTED|THROTTLE_FULL"}[10m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} rejected a request with {{ $labels.code }}."
          runbook: docs/guides/runbook.md#raftallocsizelimitreached

  - name: raftalloc-replicas
    rules:
      - alert: RaftallocDiskLow
        expr: raftalloc_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has too little disk space for new work.
          runbook: docs/guides/runbook.md#raftallocdisklow

      - alert: RaftallocDiskAlmostFull
        expr: raftalloc_disk_available_bytes / raftalloc_disk_size_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The disk of replica {{ $labels.instance }} has {{ $value | humanizePercentage }} free.
          runbook: docs/guides/runbook.md#raftallocdiskalmostfull

      - alert: RaftallocDiskFillingUp
        expr: |
          raftalloc_disk_available_bytes / raftalloc_disk_size_bytes < 0.4
          and predict_linear(raftalloc_disk_available_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.instance }} will be full within a day at this rate.
          runbook: docs/guides/runbook.md#raftallocdiskfillingup

      - alert: RaftallocDiskSlow
        expr: |
          histogram_quantile(0.99, rate(raftalloc_journal_sync_seconds_bucket[5m])) > 0.2
          or raftalloc_store_backlog_blocks > 2000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.instance }} is too slow for its writes.
          runbook: docs/guides/runbook.md#raftallocdiskslow

      - alert: RaftallocCertificateExpiresSoon
        expr: raftalloc_certificate_expiry_timestamp_seconds - time() < 28 * 86400 >= 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftalloccertificateexpiressoon

      - alert: RaftallocCertificateExpiryImminent
        expr: raftalloc_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than a week left.
          runbook: docs/guides/runbook.md#raftalloccertificateexpiryimminent

      - alert: RaftallocFileDescriptorsLow
        expr: |
          process_open_fds / process_max_fds > 0.8
          and on (job, instance) raftalloc_replica_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          runbook: docs/guides/runbook.md#raftallocfiledescriptorslow

      - alert: RaftallocObserverErrors
        expr: increase(raftalloc_observer_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.observer }} observer of replica {{ $labels.instance }} failed.
          runbook: docs/guides/runbook.md#raftallocobservererrors

      - alert: RaftallocMetricsTruncated
        expr: max by (job, group) (raftalloc_metrics_truncated) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} omits some {{ $labels.group }} metrics, so alerts do not cover them."
          runbook: docs/guides/runbook.md#raftallocmetricstruncated

  - name: raftalloc-capacity
    rules:
      - alert: RaftallocCapacityExhausted
        expr: |
          max by (job, kind) (
            raftalloc_kind_available_units / raftalloc_kind_capacity_units < 0.05
            and on (job, instance) raftalloc_ready == 1
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of {{ $labels.kind }} is available.
          runbook: docs/guides/runbook.md#raftalloccapacityexhausted

      - alert: RaftallocCapacityExhaustionPredicted
        expr: |
          max by (job, kind) (
            predict_linear(raftalloc_kind_available_units[2h], 4 * 3600) < 0
            and raftalloc_kind_available_units / raftalloc_kind_capacity_units >= 0.05 < 0.3
            and on (job, instance) raftalloc_ready == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} will run out within 4 hours at this rate."
          runbook: docs/guides/runbook.md#raftalloccapacityexhaustionpredicted

      # An elastic pool is full by design.
      - alert: RaftallocPoolExhausted
        expr: |
          max by (job, pool, kind) (
            raftalloc_pool_available_units / raftalloc_pool_capacity_units < 0.05
            and on (job, instance) raftalloc_ready == 1
          )
          unless on (job, pool) raftalloc_pool_nodes_desired
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of {{ $labels.kind }} is available in pool {{ $labels.pool }}.
          runbook: docs/guides/runbook.md#raftallocpoolexhausted

      - alert: RaftallocPoolNotScaling
        expr: |
          max by (job, pool) (
            raftalloc_pool_nodes_desired - raftalloc_pool_nodes_ready > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} is {{ $value }} nodes short of its desired size.
          runbook: docs/guides/runbook.md#raftallocpoolnotscaling

      - alert: RaftallocNodesLost
        expr: |
          max by (job) (
            raftalloc_nodes{state="LOST"} > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has lost contact with {{ $value }} nodes."
          runbook: docs/guides/runbook.md#raftallocnodeslost

      - alert: RaftallocRequestsStarving
        expr: |
          max by (job, priority) (
            (
              raftalloc_queue_oldest_wait_seconds{priority="critical"} > 300
              or raftalloc_queue_oldest_wait_seconds{priority="high"} > 3600
              or raftalloc_queue_oldest_wait_seconds > 4 * 3600
            )
            and on (job, instance) raftalloc_ready == 1
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A {{ $labels.priority }} request has been waiting for {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftallocrequestsstarving

      - alert: RaftallocGpusIdle
        expr: max by (job, quota) (raftalloc_gpu_idle_seconds) > 3600
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Work of {{ $labels.quota }} has left its GPUs idle for {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftallocgpusidle

      - alert: RaftallocProviderWaitsLong
        expr: |
          max by (job, provider, kind) (
            raftalloc_provider_oldest_wait_seconds > 600
            and on (job, instance) raftalloc_ready == 1
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A request for {{ $labels.kind }} on {{ $labels.provider }} has been waiting for {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftallocproviderwaitslong

      - alert: RaftallocReservationAtRisk
        expr: |
          max by (job) (
            raftalloc_reservations_at_risk > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} reservations lack a node or provider."
          runbook: docs/guides/runbook.md#raftallocreservationatrisk

      - alert: RaftallocReservationFailing
        expr: |
          max by (job) (
            raftalloc_reservation_at_risk_start_seconds < 900
            and on (job, instance) raftalloc_ready == 1
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A reservation that lacks a node or provider is open or starts within 15 minutes.
          runbook: docs/guides/runbook.md#raftallocreservationfailing

      - alert: RaftallocReservationUnbooked
        expr: |
          max by (job) (
            raftalloc_reservations_unbooked > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} recurring or triggered reservations could not be booked."
          runbook: docs/guides/runbook.md#raftallocreservationunbooked

  - name: raftalloc-tenants
    rules:
      - alert: RaftallocQuotaExhausted
        expr: |
          max by (job, quota, kind) (
            raftalloc_quota_used_units / (raftalloc_quota_limit_units > 0) >= 0.95
            and on (job, instance) raftalloc_ready == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Quota {{ $labels.quota }} uses {{ $value | humanizePercentage }} of its {{ $labels.kind }} limit.
          runbook: docs/guides/runbook.md#raftallocquotaexhausted

      - alert: RaftallocQuotaOverrun
        expr: |
          max by (job) (
            raftalloc_quotas_over_rules > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} quotas exceed their rules and will lose allocations."
          runbook: docs/guides/runbook.md#raftallocquotaoverrun

      # The threshold is a label, so that reaching the next one sends another notification.
      - alert: RaftallocBudgetWarning
        expr: |
          count_values by (job, quota, kind, period) (
            "percent",
            max by (job, quota, kind, period) (
              round(100 * raftalloc_budget_threshold_ratio, 0.1)
              and on (job, instance) raftalloc_ready == 1
            ) > 0 < 100
          )
        labels: {severity: warning}
        annotations:
          summary: Quota {{ $labels.quota }} has spent {{ $labels.percent }}% of its {{ $labels.kind }} budget ({{ $labels.period }}).
          runbook: docs/guides/runbook.md#raftallocbudgetwarning

      - alert: RaftallocBudgetRefusing
        expr: |
          min by (job, quota, kind, period) (
            raftalloc_budget_refusal_age_seconds < 900
            and on (job, instance) raftalloc_ready == 1
          )
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.kind }} budget ({{ $labels.period }}) of quota {{ $labels.quota }} is refusing work.
          runbook: docs/guides/runbook.md#raftallocbudgetrefusing

      - alert: RaftallocBudgetExhausted
        expr: |
          max by (job, quota, kind, period) (
            raftalloc_budget_spent_ratio >= 1
            and on (job, instance) raftalloc_ready == 1
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Quota {{ $labels.quota }} has spent its {{ $labels.kind }} budget ({{ $labels.period }}).
          runbook: docs/guides/runbook.md#raftallocbudgetexhausted

      - alert: RaftallocBudgetExhaustionPredicted
        expr: |
          max by (job, quota, kind, period) (
            raftalloc_budget_exhaustion_seconds > 0 < 86400
            and on (job, instance) raftalloc_ready == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.kind }} budget of quota {{ $labels.quota }} runs out in {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftallocbudgetexhaustionpredicted

      - alert: RaftallocRateLimitSaturated
        expr: |
          max by (job, provider) (
            raftalloc_rate_limit_waiters > 0
            and on (job, instance) raftalloc_ready == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Callers have been waiting for {{ $labels.provider }} for 15 minutes.
          runbook: docs/guides/runbook.md#raftallocratelimitsaturated

      - alert: RaftallocBreakerOpen
        expr: |
          max by (job, provider) (
            raftalloc_rate_limit_breaker_open == 1
            and on (job, instance) raftalloc_ready == 1
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A circuit breaker of {{ $labels.provider }} is open.
          runbook: docs/guides/runbook.md#raftallocbreakeropen

      - alert: RaftallocProviderBlocked
        expr: |
          max by (job, provider) (
            raftalloc_rate_limit_blocked == 1
            and on (job, instance) raftalloc_ready == 1
          )
        labels: {severity: critical}
        annotations:
          summary: A billing error blocks calls to {{ $labels.provider }}.
          runbook: docs/guides/runbook.md#raftallocproviderblocked

      - alert: RaftallocProviderRefusing
        expr: |
          max by (job, provider) (
            (increase(raftalloc_rate_limit_refused_total[5m]) > 2)
            / ignoring (dimension) increase(raftalloc_rate_limit_charged_total{dimension="requests"}[5m])
            and on (job, instance) raftalloc_ready == 1
          ) > 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Provider {{ $labels.provider }} answers nearly every call with 429.
          runbook: docs/guides/runbook.md#raftallocproviderrefusing

  - name: raftalloc-proxy
    rules:
      # increase() misses the calls that failed before a proxy's first scrape.
      - alert: RaftallocProviderKeyRejected
        expr: |
          sum by (job, upstream) (
            increase(raftalloc_proxy_responses_total{code="UPSTREAM_UNAUTHENTICATED"}[5m]) > 0
            or raftalloc_proxy_responses_total{code="UPSTREAM_UNAUTHENTICATED"} > 0
            unless present_over_time(raftalloc_proxy_responses_total[1h] offset 5m)
          )
        labels: {severity: critical}
        annotations:
          summary: Upstream {{ $labels.upstream }} rejects the proxy's key.
          runbook: docs/guides/runbook.md#raftallocproviderkeyrejected

      - alert: RaftallocProxyErrors
        expr: |
          sum by (job, upstream) (rate(raftalloc_proxy_responses_total{status=~"5.."}[5m]))
          / sum by (job, upstream) (rate(raftalloc_proxy_responses_total[5m]))
          > 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.upstream }} fail."
          runbook: docs/guides/runbook.md#raftallocproxyerrors

      # A response without a code is the provider's own, unless the caller left first.
      - alert: RaftallocUpstreamRefusing
        expr: |
          (sum by (job, upstream) (increase(raftalloc_proxy_responses_total{code="",status!~"[23]..|499"}[5m])) > 2)
          / sum by (job, upstream) (increase(raftalloc_proxy_responses_total{code="",status!="499"}[5m]))
          > 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Upstream {{ $labels.upstream }} answers nearly every call with an error.
          runbook: docs/guides/runbook.md#raftallocupstreamrefusing

      - alert: RaftallocProxyDown
        expr: up == 0 and on (job, instance) present_over_time(raftalloc_proxy_buffered_bytes[1d])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Proxy {{ $labels.instance }} is unreachable.
          runbook: docs/guides/runbook.md#raftallocproxydown

  - name: raftalloc-audit
    rules:
      - alert: RaftallocAccessDenials
        expr: sum by (job, reason) (rate(raftalloc_denials_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps denying calls ({{ $labels.reason }})."
          runbook: docs/guides/runbook.md#raftallocaccessdenials

      - alert: RaftallocArchiveFailing
        expr: raftalloc_audit_archive_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} cannot write its archive, so it deletes no events.
          runbook: docs/guides/runbook.md#raftallocarchivefailing

      # A rebuild starts far behind, but its lag falls.
      - alert: RaftallocRollupsLagging
        expr: |
          raftalloc_rollup_lag_entries > 10000
          and deriv(raftalloc_rollup_lag_entries[15m]) >= 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The rollups of replica {{ $labels.instance }} are not catching up.
          runbook: docs/guides/runbook.md#raftallocrollupslagging

  - name: raftalloc-time-and-recovery
    rules:
      - alert: RaftallocClusterTimeOffset
        expr: max by (job) (abs(raftalloc_cluster_time_offset_seconds)) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The time of {{ $labels.job }} differs from the wall clocks of its replicas.
          runbook: docs/guides/runbook.md#raftallocclustertimeoffset

      - alert: RaftallocWallClockWrong
        expr: abs(raftalloc_wall_clock_offset_seconds + raftalloc_cluster_time_offset_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The wall clock of replica {{ $labels.instance }} differs from the majority.
          runbook: docs/guides/runbook.md#raftallocwallclockwrong

      - alert: RaftallocRetentionSuspended
        expr: max by (job) (raftalloc_retention_suspended) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The time of {{ $labels.job }} moved by over 30 days, so nothing is deleted by age.
          runbook: docs/guides/runbook.md#raftallocretentionsuspended

      - alert: RaftallocStoreDamaged
        expr: raftalloc_store_damaged == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.store }} of replica {{ $labels.instance }} are damaged.
          runbook: docs/guides/runbook.md#raftallocstoredamaged

      - alert: RaftallocBackupOverdue
        expr: min by (job) (raftalloc_backup_age_seconds) > 25 * 3600
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: There is no backup of {{ $labels.job }} from the last day.
          runbook: docs/guides/runbook.md#raftallocbackupoverdue
