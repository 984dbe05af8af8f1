# Copied from deploy/prometheus by ./scripts/docs. Do not edit.
# Alerts for raftalloc. Each has a test in alerts_test.yml.
#
# The `#|` comment after an alert says what to do about it. ./scripts/docs copies that Markdown to
# docs/guides/runbook.md, so its links are relative to docs/guides/. It is no annotation, because each
# test would have to repeat it.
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
        #| Nothing is granted, renewed or released. Leases are extended, but their holders cannot know that. After
        #| one lease period, [`raftalloc run`](run.md#survive-an-outage) stops its job, and Python programs [see a
        #| loss](../reference/clients.md#blocks-and-losses).
        #|
        #| 1. Run `raftalloc status`. If it shows a leader, Prometheus cannot reach that replica.
        #| 2. Start the stopped replicas. See [a replica stops](../troubleshooting.md#a-replica-stops) if they exit
        #|    again.
        #| 3. If a majority is running, check the [connections between
        #|    them](../troubleshooting.md#a-connection-fails).
        #| 4. If a majority has lost its data, [restore the cluster](deploy.md#recover-from-a-disaster) from a
        #|    survivor or a backup.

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
        #| A voter is out of contact, and one more failure would stop the cluster. Run `raftalloc replica list` to
        #| find it. Restart it, or [replace it](backup.md#replace-a-replica) if its data is lost. Do not restart or
        #| upgrade another replica meanwhile.

      - alert: RaftallocReplicaDown
        expr: raftalloc:replica:up == 0 or raftalloc_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is unreachable or not ready.
          runbook: docs/guides/runbook.md#raftallocreplicadown
        #| If the process is running, its `/readyz` gives the reason. Otherwise read its log and see [a replica does
        #| not start](../troubleshooting.md#a-replica-does-not-start). Stop scraping removed replicas.

      - alert: RaftallocReplicaDiverged
        expr: max by (job) (raftalloc_divergence_index + raftalloc_divergence_replicas) > 0
        labels: {severity: critical}
        annotations:
          summary: A replica of {{ $labels.job }} has diverged from the others.
          runbook: docs/guides/runbook.md#raftallocreplicadiverged
        #| Follow [a replica has diverged](../troubleshooting.md#a-replica-has-diverged).

      - alert: RaftallocSchedulingPaused
        expr: max by (job) (raftalloc_scheduling_paused_index) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is in recovery mode and grants nothing."
          runbook: docs/guides/runbook.md#raftallocschedulingpaused
        #| The cluster grants nothing, and no lease or duration ends. Follow steps 4 to 6 of [recovery
        #| mode](#recovery-mode).

      - alert: RaftallocFrequentElections
        expr: max by (job) (changes(raftalloc_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} held at least {{ $value }} elections in 15 minutes."
          runbook: docs/guides/runbook.md#raftallocfrequentelections
        #| The log gives each cause. Look for a replica that keeps restarting, a starved CPU, a [slow
        #| disk](#raftallocdiskslow) or a rising `raftalloc_raft_links_lost_total`. On a slow network, raise
        #| `raft.election_min_ms` and `raft.election_max_ms`.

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
        #| The leader can use only one core, and is near its [ceiling](../performance.md#sizing). Find the busy
        #| method in `raftalloc_rpcs_total`. Let the agents of a process share one manager, lengthen leases, use a
        #| faster core, or move tenants to another cluster. More replicas do not help.

      - alert: RaftallocLoadShedding
        expr: sum by (job, priority) (rate(raftalloc_calls_shed_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is overloaded and sheds {{ $labels.priority }} calls."
          runbook: docs/guides/runbook.md#raftallocloadshedding
        #| Calls are being [shed](../concepts/overload.md), and clients retry them. Find the busy method in
        #| `raftalloc_rpcs_total`, and slow or batch its calls. If commit latency has risen instead of traffic, check
        #| the disks. Treat it as urgent if the priority is `critical` or `essential`, which includes renewals.

      - alert: RaftallocSizeLimitReached
        expr: |
          max by (job, code) (
            increase(raftalloc_rejections_total{code=~"LIMIT_REACHED|KEYS_EXHAUSTED|THROTTLE_FULL"}[10m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} rejected a request with {{ $labels.code }}."
          runbook: docs/guides/runbook.md#raftallocsizelimitreached
        #| `raftalloc events read` shows the [limit](../reference/limits.md) in a `Refused` event. Look for a client
        #| that leaks allocations or idempotency keys, or invents a new agent type for every request.

  - name: raftalloc-replicas
    rules:
      - alert: RaftallocDiskLow
        expr: raftalloc_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} has too little disk space for new work.
          runbook: docs/guides/runbook.md#raftallocdisklow
        #| [New work is refused](deploy.md#low-disk-space) if a majority of the disks are low. [Free
        #| space](#raftallocdiskalmostfull), or inodes if `raftalloc status` names them.

      - alert: RaftallocDiskAlmostFull
        expr: raftalloc_disk_available_bytes / raftalloc_disk_size_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The disk of replica {{ $labels.instance }} has {{ $value | humanizePercentage }} free.
          runbook: docs/guides/runbook.md#raftallocdiskalmostfull
        #| A replica stops when it cannot write. Enlarge the disk or delete unrelated files. Never delete files in
        #| the data directory. To shrink it, lower `storage.retention_gb` or set `storage.retention_days`, restart
        #| the replica and run `raftalloc admin snapshot`. Repeat the command after some writes, since it takes
        #| several snapshots.

      - alert: RaftallocDiskFillingUp
        expr: |
          raftalloc_disk_available_bytes / raftalloc_disk_size_bytes < 0.4
          and predict_linear(raftalloc_disk_available_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.instance }} will be full within a day at this rate.
          runbook: docs/guides/runbook.md#raftallocdiskfillingup
        #| Check that the [retention limits](deploy.md#plan-storage) fit the disk. If they do, growth stops when they
        #| are reached, unless `raftalloc_retention_held_entries` shows that the [archive](#raftallocarchivefailing)
        #| or the [rollups](#raftallocrollupslagging) hold events back.

      - alert: RaftallocDiskSlow
        expr: |
          histogram_quantile(0.99, rate(raftalloc_journal_sync_seconds_bucket[5m])) > 0.2
          or raftalloc_store_backlog_blocks > 2000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.instance }} is too slow for its writes.
          runbook: docs/guides/runbook.md#raftallocdiskslow
        #| A slow disk delays commits. `raftalloc status` names it. Look for other writers and exhausted I/O credits.

      - alert: RaftallocCertificateExpiresSoon
        expr: raftalloc_certificate_expiry_timestamp_seconds - time() < 28 * 86400 >= 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftalloccertificateexpiressoon
        #| [Rotate the certificates](certificates.md#rotate-certificates). Check the clients' too, since they have no
        #| metric.

      - alert: RaftallocCertificateExpiryImminent
        expr: raftalloc_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than a week left.
          runbook: docs/guides/runbook.md#raftalloccertificateexpiryimminent
        #| Once a certificate expires, new connections fail, including those between replicas. [Rotate
        #| it](certificates.md#rotate-certificates) now. If the alert stays, the replica's log says why it did not
        #| load the new files. Lower the thresholds of both certificate alerts if your CA issues short-lived
        #| certificates.

      - alert: RaftallocFileDescriptorsLow
        expr: |
          process_open_fds / process_max_fds > 0.8
          and on (job, instance) raftalloc_replica_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          runbook: docs/guides/runbook.md#raftallocfiledescriptorslow
        #| The replica will soon refuse new clients. Raise the [limit](deploy.md#file-descriptors). A high rate of
        #| `raftalloc_grpc_handshakes_total` means that clients open a connection per call, or a connection flood.

      - alert: RaftallocObserverErrors
        expr: increase(raftalloc_observer_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.observer }} observer of replica {{ $labels.instance }} failed.
          runbook: docs/guides/runbook.md#raftallocobservererrors
        #| Decisions are unaffected. Search the replica's log for `observer failed`, and report the traceback as a
        #| bug.

      - alert: RaftallocMetricsTruncated
        expr: max by (job, group) (raftalloc_metrics_truncated) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} omits some {{ $labels.group }} metrics, so alerts do not cover them."
          runbook: docs/guides/runbook.md#raftallocmetricstruncated
        #| Some quotas, budgets or rate limits are beyond the [cardinality
        #| limit](../reference/operations.md#cardinality), and have no alerts. Delete the unused ones, or silence the
        #| alert if the upper levels of the quota tree are enough.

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
        #| Check `raftalloc node list` for lost or cordoned nodes, and `raftalloc reservation list` for idle
        #| reservations. If measured use is far below the allocations, shrink the requests. Otherwise add nodes.
        #| Silence the alert for a kind that is meant to run full.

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
        #| Find the growing quota on the Tenants dashboard, then limit it or add nodes. The prediction is a straight
        #| line, so compare it with `raftalloc analyze forecast`.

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
        #| Run `raftalloc pool show NAME`. Add nodes, or take some from another pool with `raftalloc pool move`.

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
        #| Check that `raftalloc autoscale` is running, and read its output for [failed
        #| hooks](autoscale.md#failures). `raftalloc pool show NAME` lists each node's stage, and says why the pool
        #| is not growing.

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
        #| Lost nodes get no new work, and their allocations may still count against quotas. Find them with
        #| `raftalloc node list` and restart their agents. If a machine is gone, `raftalloc node remove NODE --force`
        #| removes it and ends its allocations.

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
        #| Find the request with `raftalloc queue list`. `raftalloc explain ID` names the blocker and the smallest
        #| change that would admit it. If smaller requests keep overtaking it, shorten the [ageing
        #| interval](../reference/rules.md#ageing-interval), for example with `raftalloc queue set --ageing 30m`.

      - alert: RaftallocGpusIdle
        expr: max by (job, quota) (raftalloc_gpu_idle_seconds) > 3600
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Work of {{ $labels.quota }} has left its GPUs idle for {{ $value | humanizeDuration }}.
          runbook: docs/guides/runbook.md#raftallocgpusidle
        #| Find the work with `raftalloc allocation list --idle 1h`. Ask its owner, end it with a grace period, or
        #| [set a timeout](team.md#take-back-idle-gpus).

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
        #| `raftalloc explain ID` names the provider's holders. End the allocations that are stuck, or register more
        #| capacity if the service can take it.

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
        #| `raftalloc reservation list` gives the [reason](../concepts/reservations.md#failures). Restore the missing
        #| node or provider, or add a matching one. Cancel a reservation that cannot recover.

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
        #| A reservation at risk is open or about to start. Act as for
        #| [RaftallocReservationAtRisk](#raftallocreservationatrisk), or free a node with `raftalloc allocation
        #| terminate`. The holder sees your `--reason`.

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
        #| `raftalloc reservation show ID` says why the reservation does not fit. Add capacity, raise the quota or
        #| cancel a conflicting reservation.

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
        #| Run `raftalloc quota show NAME`, and look for forgotten allocations with `raftalloc allocation list`. If
        #| the demand is real, raise the limit with `raftalloc quota set`.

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
        #| Work above the quota's limits will be [preempted](../concepts/quotas.md#overruns-and-bursts). Find the
        #| quota with `raftalloc quota tree`. Raise the limit, or let its owner choose what to release.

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
        #| `raftalloc quota show NAME` says when the budget will run out, and `raftalloc analyze cost --quota NAME
        #| --by agent` who spends it.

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
        #| A budget cannot pay for new work, in its quota or below. Act as for
        #| [RaftallocBudgetExhausted](#raftallocbudgetexhausted).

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
        #| New requests are refused, and running work without a duration is preempted unless the
        #| [budget](../concepts/money.md) has `,refuse`. Raise the budget, or wait for the renewal that `raftalloc
        #| quota show NAME` gives.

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
        #| Find the consumers as for [RaftallocBudgetWarning](#raftallocbudgetwarning). Reduce their usage or raise
        #| the budget.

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
        #| `raftalloc limit explain NAME` names the limit that calls are waiting for. If `raftalloc limit show NAME`
        #| shows a lowered rate, for all calls or for a model, the provider is returning 429s and a higher limit
        #| would not help. Otherwise raise the limit if the provider allows it.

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
        #| Repeated errors have stopped the calls to a provider. Check its status, and run `raftalloc limit show
        #| NAME`. The breaker closes only after a client's calls succeed again.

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
        #| `raftalloc limit show NAME` gives the provider's billing error. Fix the account, then run `raftalloc limit
        #| resume NAME`.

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
        #| Look in the provider's console for a spending cap or a spent daily quota. Once it accepts calls again, the
        #| rate recovers by itself, or at once after `raftalloc limit resume NAME`.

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
        #| Put a valid key in the variable that `--api-key-env` names, and restart the proxy.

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
        #| The Proxy dashboard shows the failed calls' [codes](../reference/llm.md#proxy-errors). A response without
        #| one came from the provider.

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
        #| The Proxy dashboard shows the upstream's HTTP status. A 429 suggests a spending cap, a 403 lost access,
        #| and a 404 a retired model.

      - alert: RaftallocProxyDown
        expr: up == 0 and on (job, instance) present_over_time(raftalloc_proxy_buffered_bytes[1d])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Proxy {{ $labels.instance }} is unreachable.
          runbook: docs/guides/runbook.md#raftallocproxydown
        #| Restart the proxy, or stop scraping it.

  - name: raftalloc-audit
    rules:
      - alert: RaftallocAccessDenials
        expr: sum by (job, reason) (rate(raftalloc_denials_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps denying calls ({{ $labels.reason }})."
          runbook: docs/guides/runbook.md#raftallocaccessdenials
        #| `raftalloc audit log --kind denial` names the principals and methods. `unauthenticated` usually means an
        #| expired or revoked credential that is still deployed, `forbidden` a missing role, and `ownership` a client
        #| that acts on another's allocations. Revoke the credential if the calls are not expected.

      - alert: RaftallocArchiveFailing
        expr: raftalloc_audit_archive_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} cannot write its archive, so it deletes no events.
          runbook: docs/guides/runbook.md#raftallocarchivefailing
        #| No events are lost, but retention deletes none, so the disk fills. The replica's log gives the cause.
        #| Mount the directory or repair a hung mount, free space, or move a damaged file away.
        #|
        #| A [rehearsed restore](../reference/operations.md#rehearsals) can also cause this.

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
        #| Reports wait or time out. Search the replica's log for `observer failed` with the observer `rollups`. If
        #| there is no error, the replica is short of CPU or disk bandwidth.

  - name: raftalloc-time-and-recovery
    rules:
      - alert: RaftallocClusterTimeOffset
        expr: max by (job) (abs(raftalloc_cluster_time_offset_seconds)) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The time of {{ $labels.job }} differs from the wall clocks of its replicas.
          runbook: docs/guides/runbook.md#raftallocclustertimeoffset
        #| Records are misdated, and reservations and tokens follow the wrong time. Check the clocks. If they are
        #| right, cluster time is ahead and is [slewing back](../reference/operations.md#correct-a-wrong-time).

      - alert: RaftallocWallClockWrong
        expr: abs(raftalloc_wall_clock_offset_seconds + raftalloc_cluster_time_offset_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The wall clock of replica {{ $labels.instance }} differs from the majority.
          runbook: docs/guides/runbook.md#raftallocwallclockwrong
        #| One wrong clock does not move cluster time, but a second one would. Synchronize the clock with NTP.

      - alert: RaftallocRetentionSuspended
        expr: max by (job) (raftalloc_retention_suspended) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The time of {{ $labels.job }} moved by over 30 days, so nothing is deleted by age.
          runbook: docs/guides/runbook.md#raftallocretentionsuspended
        #| [Confirm or correct the time](../reference/operations.md#cluster-time).

      - alert: RaftallocStoreDamaged
        expr: raftalloc_store_damaged == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.store }} of replica {{ $labels.instance }} are damaged.
          runbook: docs/guides/runbook.md#raftallocstoredamaged
        #| The replica still allocates, but may stop or fail to restart. `raftalloc status` names the damage. Check
        #| the disk, then [repair the store](../reference/operations.md#damaged-stores).

      - alert: RaftallocBackupOverdue
        expr: min by (job) (raftalloc_backup_age_seconds) > 25 * 3600
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: There is no backup of {{ $labels.job }} from the last day.
          runbook: docs/guides/runbook.md#raftallocbackupoverdue
        #| Check the job that [takes backups](backup.md#take-a-backup). A backup with `--data-dir` does not clear the
        #| alert.
