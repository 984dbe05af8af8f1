# promtool test rules alerts_test.yml
#
# Job raftalloc-a has the problem, and raftalloc-b stays just short of it. Instance n2 of raftalloc-b
# is not ready, so its stale view of the state must be ignored.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: RaftallocNoLeader
    interval: 1m
    input_series:
      - {series: 'up{job="raftalloc-a",instance="n1"}', values: 1+0x9}
      - {series: 'up{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'up{job="raftalloc-down",instance="n1"}', values: 1 1 0+0x9}
      - {series: 'raftalloc_replica_info{job="raftalloc-a",instance="n1"}', values: 1+0x9}
      - {series: 'raftalloc_replica_info{job="raftalloc-b",instance="n1"}', values: 1+0x9}
      - {series: 'up{job="other",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-a",instance="n1"}', values: 1 1 0+0x9}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-b",instance="n1"}', values: 1 1 0 1+0x9}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-down",instance="n1"}', values: 1 1 stale}
    alert_rule_test:
      - {alertname: RaftallocNoLeader, eval_time: 2m, exp_alerts: []}
      - alertname: RaftallocNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a}
            exp_annotations:
              summary: raftalloc-a has no leader and cannot allocate.
              runbook: docs/guides/runbook.md#raftallocnoleader
          - exp_labels: {severity: critical, job: raftalloc-down}
            exp_annotations:
              summary: raftalloc-down has no leader and cannot allocate.
              runbook: docs/guides/runbook.md#raftallocnoleader

  - name: RaftallocRedundancyLost
    interval: 1m
    input_series:
      - {series: 'raftalloc_raft_voters{job="raftalloc-a",instance="n1"}', values: 3+0x60}
      - {series: 'raftalloc_raft_voters{job="raftalloc-b",instance="n1"}', values: 5+0x60}
      - {series: 'raftalloc_raft_voters_active{job="raftalloc-a",instance="n1"}', values: 2+0x60}
      - {series: 'raftalloc_raft_voters_active{job="raftalloc-b",instance="n1"}', values: 4+0x60}
      - {series: 'raftalloc_raft_voters{job="raftalloc-single",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_raft_voters_active{job="raftalloc-single",instance="n1"}', values: 1+0x60}
    alert_rule_test:
      - {alertname: RaftallocRedundancyLost, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocRedundancyLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a}
            exp_annotations:
              summary: raftalloc-a has 2 active voters and will stop if one more fails.
              runbook: docs/guides/runbook.md#raftallocredundancylost

  - name: RaftallocReplicaDown
    interval: 1m
    input_series:
      - {series: 'up{job="raftalloc-a",instance="n1"}', values: 0+0x60}
      - {series: 'up{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 0 0 0 1+0x9}
      - {series: 'up{job="raftalloc-b",instance="n2"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocReplicaDown, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocReplicaDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: Replica n1 is unreachable or not ready.
              runbook: docs/guides/runbook.md#raftallocreplicadown
          - exp_labels: {severity: warning, job: raftalloc-b, instance: n2}
            exp_annotations:
              summary: Replica n2 is unreachable or not ready.
              runbook: docs/guides/runbook.md#raftallocreplicadown

  - name: RaftallocReplicaDiverged
    interval: 1m
    input_series:
      - {series: 'raftalloc_divergence_index{job="raftalloc-a",instance="n1"}', values: 0 812 812}
      - {series: 'raftalloc_divergence_index{job="raftalloc-b",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_divergence_replicas{job="raftalloc-a",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_divergence_replicas{job="raftalloc-b",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_divergence_index{job="raftalloc-peer",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_divergence_replicas{job="raftalloc-peer",instance="n1"}', values: 0 1 1}
    alert_rule_test:
      - {alertname: RaftallocReplicaDiverged, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocReplicaDiverged
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a}
            exp_annotations:
              summary: A replica of raftalloc-a has diverged from the others.
              runbook: docs/guides/runbook.md#raftallocreplicadiverged
          - exp_labels: {severity: critical, job: raftalloc-peer}
            exp_annotations:
              summary: A replica of raftalloc-peer has diverged from the others.
              runbook: docs/guides/runbook.md#raftallocreplicadiverged

  - name: RaftallocSchedulingPaused
    interval: 1m
    input_series:
      - {series: 'raftalloc_scheduling_paused_index{job="raftalloc-a",instance="n1"}', values: 0 19 0}
      - {series: 'raftalloc_scheduling_paused_index{job="raftalloc-b",instance="n1"}', values: 0 0 0}
    alert_rule_test:
      - alertname: RaftallocSchedulingPaused
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a}
            exp_annotations:
              summary: raftalloc-a is in recovery mode and grants nothing.
              runbook: docs/guides/runbook.md#raftallocschedulingpaused
      - {alertname: RaftallocSchedulingPaused, eval_time: 2m, exp_alerts: []}

  - name: RaftallocFrequentElections
    interval: 1m
    input_series:
      - {series: 'raftalloc_raft_term{job="raftalloc-a",instance="n1"}', values: 1+1x9}
      - {series: 'raftalloc_raft_term{job="raftalloc-b",instance="n1"}', values: 1 2 3 4 4 4 4}
    alert_rule_test:
      - {alertname: RaftallocFrequentElections, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocFrequentElections
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: raftalloc-a held at least 5 elections in 15 minutes.
              runbook: docs/guides/runbook.md#raftallocfrequentelections

  - name: RaftallocLeaderNearCapacity
    interval: 1m
    input_series:
      - {series: 'process_cpu_seconds_total{job="raftalloc-a",instance="n1"}', values: 0+54x30}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-a",instance="n1"}', values: 1+0x30}
      - {series: 'process_cpu_seconds_total{job="raftalloc-b",instance="n1"}', values: 0+45x30}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-b",instance="n1"}', values: 1+0x30}
      - {series: 'process_cpu_seconds_total{job="raftalloc-b",instance="n2"}', values: 0+60x30}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-b",instance="n2"}', values: 0+0x30}
      - {series: 'raftalloc_rpc_seconds_bucket{job="raftalloc-a",instance="n1",method="Allocator/Allocate",le="0.05"}', values: 0+8000x30}
      - {series: 'raftalloc_rpc_seconds_count{job="raftalloc-a",instance="n1",method="Allocator/Allocate"}', values: 0+10000x30}
      # As busy as the first, but its calls are quick.
      - {series: 'process_cpu_seconds_total{job="raftalloc-c",instance="n1"}', values: 0+54x30}
      - {series: 'raftalloc_raft_is_leader{job="raftalloc-c",instance="n1"}', values: 1+0x30}
      - {series: 'raftalloc_rpc_seconds_bucket{job="raftalloc-c",instance="n1",method="Allocator/Allocate",le="0.05"}', values: 0+9800x30}
      - {series: 'raftalloc_rpc_seconds_count{job="raftalloc-c",instance="n1",method="Allocator/Allocate"}', values: 0+10000x30}
    alert_rule_test:
      - {alertname: RaftallocLeaderNearCapacity, eval_time: 15m, exp_alerts: []}
      - alertname: RaftallocLeaderNearCapacity
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: The leader of raftalloc-a uses 90% of the one core that it can use.
              runbook: docs/guides/runbook.md#raftallocleadernearcapacity

  - name: RaftallocLoadShedding
    interval: 1m
    input_series:
      - {series: 'raftalloc_calls_shed_total{job="raftalloc-a",instance="n1",priority="low"}', values: 0+9x20}
      - {series: 'raftalloc_calls_shed_total{job="raftalloc-b",instance="n1",priority="low"}', values: 0 9+0x20}
    alert_rule_test:
      - {alertname: RaftallocLoadShedding, eval_time: 5m, exp_alerts: []}
      - alertname: RaftallocLoadShedding
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, priority: low}
            exp_annotations:
              summary: raftalloc-a is overloaded and sheds low calls.
              runbook: docs/guides/runbook.md#raftallocloadshedding

  - name: RaftallocSizeLimitReached
    interval: 1m
    input_series:
      - {series: 'raftalloc_rejections_total{job="raftalloc-a",instance="n1",code="LIMIT_REACHED"}', values: 0 0 1 1}
      - {series: 'raftalloc_rejections_total{job="raftalloc-b",instance="n1",code="NO_CAPACITY"}', values: 0+5x9}
    alert_rule_test:
      - {alertname: RaftallocSizeLimitReached, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocSizeLimitReached
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, code: LIMIT_REACHED}
            exp_annotations:
              summary: raftalloc-a rejected a request with LIMIT_REACHED.
              runbook: docs/guides/runbook.md#raftallocsizelimitreached

  - name: RaftallocDiskLow
    interval: 1m
    input_series:
      - {series: 'raftalloc_disk_low{job="raftalloc-a",instance="n1"}', values: 0 1+0x9}
      - {series: 'raftalloc_disk_low{job="raftalloc-b",instance="n1"}', values: 0+0x10}
    alert_rule_test:
      - {alertname: RaftallocDiskLow, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocDiskLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: Replica n1 has too little disk space for new work.
              runbook: docs/guides/runbook.md#raftallocdisklow

  - name: RaftallocDiskAlmostFull
    interval: 1m
    input_series:
      - {series: 'raftalloc_disk_size_bytes{job="raftalloc-a",instance="n1"}', values: 1000+0x60}
      - {series: 'raftalloc_disk_size_bytes{job="raftalloc-b",instance="n1"}', values: 1000+0x60}
      - {series: 'raftalloc_disk_available_bytes{job="raftalloc-a",instance="n1"}', values: 40+0x60}
      - {series: 'raftalloc_disk_available_bytes{job="raftalloc-b",instance="n1"}', values: 60+0x60}
    alert_rule_test:
      - {alertname: RaftallocDiskAlmostFull, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocDiskAlmostFull
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: The disk of replica n1 has 4% free.
              runbook: docs/guides/runbook.md#raftallocdiskalmostfull

  - name: RaftallocDiskFillingUp
    interval: 1m
    input_series:
      - {series: 'raftalloc_disk_size_bytes{job="raftalloc-a",instance="n1"}', values: 10000+0x90}
      - {series: 'raftalloc_disk_size_bytes{job="raftalloc-b",instance="n1"}', values: 10000+0x90}
      - {series: 'raftalloc_disk_available_bytes{job="raftalloc-a",instance="n1"}', values: 3000-3x90}
      - {series: 'raftalloc_disk_available_bytes{job="raftalloc-b",instance="n1"}', values: 3000-1x90}
    alert_rule_test:
      - {alertname: RaftallocDiskFillingUp, eval_time: 59m, exp_alerts: []}
      - alertname: RaftallocDiskFillingUp
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: The disk of replica n1 will be full within a day at this rate.
              runbook: docs/guides/runbook.md#raftallocdiskfillingup

  - name: RaftallocDiskSlow
    interval: 1m
    input_series:
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-a",instance="n1",le="0.2"}', values: 0+90x20}
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-b",instance="n1",le="0.2"}', values: 0+100x20}
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-a",instance="n1",le="0.5"}', values: 0+100x20}
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-b",instance="n1",le="0.5"}', values: 0+100x20}
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-a",instance="n1",le="+Inf"}', values: 0+100x20}
      - {series: 'raftalloc_journal_sync_seconds_bucket{job="raftalloc-b",instance="n1",le="+Inf"}', values: 0+100x20}
      - {series: 'raftalloc_store_backlog_blocks{job="raftalloc-b",instance="n1"}', values: 10+0x60}
      - {series: 'raftalloc_store_backlog_blocks{job="raftalloc-b",instance="n2"}', values: 3000+0x60}
    alert_rule_test:
      - {alertname: RaftallocDiskSlow, eval_time: 9m, exp_alerts: []}
      - alertname: RaftallocDiskSlow
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: The disk of replica n1 is too slow for its writes.
              runbook: docs/guides/runbook.md#raftallocdiskslow
          - exp_labels: {severity: warning, job: raftalloc-b, instance: n2}
            exp_annotations:
              summary: The disk of replica n2 is too slow for its writes.
              runbook: docs/guides/runbook.md#raftallocdiskslow

  - name: RaftallocCertificateExpiresSoon
    interval: 1m
    input_series:
      - {series: 'raftalloc_certificate_expiry_timestamp_seconds{job="raftalloc-a",instance="n1",certificate="ca"}', values: 1728600+0x60}
      - {series: 'raftalloc_certificate_expiry_timestamp_seconds{job="raftalloc-b",instance="n1",certificate="ca"}', values: 2505600+0x60}
      - {series: 'raftalloc_certificate_expiry_timestamp_seconds{job="raftalloc-b",instance="n1",certificate="replica"}', values: 86400+0x60}
    alert_rule_test:
      - {alertname: RaftallocCertificateExpiresSoon, eval_time: 9m, exp_alerts: []}
      - alertname: RaftallocCertificateExpiresSoon
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1, certificate: ca}
            exp_annotations:
              summary: The ca certificate of n1 expires in 20d 0h 0m 0s.
              runbook: docs/guides/runbook.md#raftalloccertificateexpiressoon

  - name: RaftallocCertificateExpiryImminent
    interval: 1m
    input_series:
      - {series: 'raftalloc_certificate_expiry_timestamp_seconds{job="raftalloc-a",instance="n1",certificate="replica"}', values: 604890+0x60}
      - {series: 'raftalloc_certificate_expiry_timestamp_seconds{job="raftalloc-b",instance="n1",certificate="replica"}', values: 691200+0x60}
    alert_rule_test:
      - {alertname: RaftallocCertificateExpiryImminent, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocCertificateExpiryImminent
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, instance: n1, certificate: replica}
            exp_annotations:
              summary: The replica certificate of n1 has less than a week left.
              runbook: docs/guides/runbook.md#raftalloccertificateexpiryimminent

  - name: RaftallocFileDescriptorsLow
    interval: 1m
    input_series:
      - {series: 'raftalloc_replica_info{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_replica_info{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'process_max_fds{job="raftalloc-a",instance="n1"}', values: 1000+0x60}
      - {series: 'process_max_fds{job="raftalloc-b",instance="n1"}', values: 1000+0x60}
      - {series: 'process_open_fds{job="raftalloc-a",instance="n1"}', values: 900+0x60}
      - {series: 'process_open_fds{job="raftalloc-b",instance="n1"}', values: 700+0x60}
      - {series: 'process_max_fds{job="other",instance="n1"}', values: 10+0x60}
      - {series: 'process_open_fds{job="other",instance="n1"}', values: 10+0x60}
    alert_rule_test:
      - {alertname: RaftallocFileDescriptorsLow, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocFileDescriptorsLow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: Replica n1 uses 90% of its file descriptors.
              runbook: docs/guides/runbook.md#raftallocfiledescriptorslow

  - name: RaftallocObserverErrors
    interval: 1m
    input_series:
      - {series: 'raftalloc_observer_errors_total{job="raftalloc-a",instance="n1",observer="watch"}', values: 0 0 1 1}
      - {series: 'raftalloc_observer_errors_total{job="raftalloc-b",instance="n1",observer="watch"}', values: 3+0x60}
    alert_rule_test:
      - {alertname: RaftallocObserverErrors, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocObserverErrors
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1, observer: watch}
            exp_annotations:
              summary: The watch observer of replica n1 failed.
              runbook: docs/guides/runbook.md#raftallocobservererrors

  - name: RaftallocMetricsTruncated
    interval: 1m
    input_series:
      - {series: 'raftalloc_metrics_truncated{job="raftalloc-a",instance="n1",group="quotas"}', values: 1+0x60}
      - {series: 'raftalloc_metrics_truncated{job="raftalloc-b",instance="n1",group="quotas"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocMetricsTruncated, eval_time: 14m, exp_alerts: []}
      - alertname: RaftallocMetricsTruncated
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, group: quotas}
            exp_annotations:
              summary: raftalloc-a omits some quotas metrics, so alerts do not cover them.
              runbook: docs/guides/runbook.md#raftallocmetricstruncated

  - name: RaftallocCapacityExhausted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-a",instance="n1",kind="gpu"}', values: 1000+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-b",instance="n1",kind="gpu"}', values: 1000+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-b",instance="n2",kind="gpu"}', values: 1000+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-a",instance="n1",kind="gpu"}', values: 20+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-b",instance="n1",kind="gpu"}', values: 60+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-b",instance="n2",kind="gpu"}', values: 20+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-b",instance="n1",kind="cpu"}', values: 0+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-b",instance="n1",kind="cpu"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocCapacityExhausted, eval_time: 9m, exp_alerts: []}
      - alertname: RaftallocCapacityExhausted
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu}
            exp_annotations:
              summary: Only 2% of gpu is available.
              runbook: docs/guides/runbook.md#raftalloccapacityexhausted

  - name: RaftallocCapacityExhaustionPredicted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-a",instance="n1",kind="gpu"}', values: 10000+0x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-b",instance="n1",kind="gpu"}', values: 10000+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-a",instance="n1",kind="gpu"}', values: 2900-20x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-b",instance="n1",kind="gpu"}', values: 2900-5x60}
      - {series: 'raftalloc_kind_capacity_units{job="raftalloc-b",instance="n1",kind="cpu"}', values: 10000+0x60}
      - {series: 'raftalloc_kind_available_units{job="raftalloc-b",instance="n1",kind="cpu"}', values: 9000-50x60}
    alert_rule_test:
      - {alertname: RaftallocCapacityExhaustionPredicted, eval_time: 15m, exp_alerts: []}
      - alertname: RaftallocCapacityExhaustionPredicted
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu}
            exp_annotations:
              summary: gpu will run out within 4 hours at this rate.
              runbook: docs/guides/runbook.md#raftalloccapacityexhaustionpredicted

  - name: RaftallocPoolExhausted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_pool_capacity_units{job="raftalloc-a",instance="n1",kind="gpu",pool="web"}', values: 1000+0x60}
      - {series: 'raftalloc_pool_capacity_units{job="raftalloc-b",instance="n1",kind="gpu",pool="web"}', values: 1000+0x60}
      - {series: 'raftalloc_pool_capacity_units{job="raftalloc-b",instance="n2",kind="gpu",pool="web"}', values: 1000+0x60}
      - {series: 'raftalloc_pool_available_units{job="raftalloc-a",instance="n1",kind="gpu",pool="web"}', values: 0+0x60}
      - {series: 'raftalloc_pool_available_units{job="raftalloc-b",instance="n1",kind="gpu",pool="web"}', values: 60+0x60}
      - {series: 'raftalloc_pool_available_units{job="raftalloc-b",instance="n2",kind="gpu",pool="web"}', values: 0+0x60}
      - {series: 'raftalloc_pool_capacity_units{job="raftalloc-b",instance="n1",kind="gpu",pool="burst"}', values: 1000+0x60}
      - {series: 'raftalloc_pool_available_units{job="raftalloc-b",instance="n1",kind="gpu",pool="burst"}', values: 0+0x60}
      - {series: 'raftalloc_pool_nodes_desired{job="raftalloc-b",instance="n1",pool="burst"}', values: 2+0x60}
    alert_rule_test:
      - {alertname: RaftallocPoolExhausted, eval_time: 9m, exp_alerts: []}
      - alertname: RaftallocPoolExhausted
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu, pool: web}
            exp_annotations:
              summary: Only 0% of gpu is available in pool web.
              runbook: docs/guides/runbook.md#raftallocpoolexhausted

  - name: RaftallocPoolNotScaling
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_pool_nodes_desired{job="raftalloc-a",instance="n1",pool="burst"}', values: 3+0x60}
      - {series: 'raftalloc_pool_nodes_desired{job="raftalloc-b",instance="n1",pool="burst"}', values: 3+0x60}
      - {series: 'raftalloc_pool_nodes_desired{job="raftalloc-b",instance="n2",pool="burst"}', values: 3+0x60}
      - {series: 'raftalloc_pool_nodes_ready{job="raftalloc-a",instance="n1",pool="burst"}', values: 1+0x60}
      - {series: 'raftalloc_pool_nodes_ready{job="raftalloc-b",instance="n1",pool="burst"}', values: 3+0x60}
      - {series: 'raftalloc_pool_nodes_ready{job="raftalloc-b",instance="n2",pool="burst"}', values: 1+0x60}
    alert_rule_test:
      - {alertname: RaftallocPoolNotScaling, eval_time: 19m, exp_alerts: []}
      - alertname: RaftallocPoolNotScaling
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, pool: burst}
            exp_annotations:
              summary: Pool burst is 2 nodes short of its desired size.
              runbook: docs/guides/runbook.md#raftallocpoolnotscaling

  - name: RaftallocNodesLost
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_nodes{job="raftalloc-a",instance="n1",state="LOST"}', values: 2+0x60}
      - {series: 'raftalloc_nodes{job="raftalloc-b",instance="n1",state="LOST"}', values: 0+0x60}
      - {series: 'raftalloc_nodes{job="raftalloc-b",instance="n2",state="LOST"}', values: 2+0x60}
      - {series: 'raftalloc_nodes{job="raftalloc-b",instance="n1",state="CORDONED"}', values: 4+0x60}
    alert_rule_test:
      - {alertname: RaftallocNodesLost, eval_time: 9m, exp_alerts: []}
      - alertname: RaftallocNodesLost
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: raftalloc-a has lost contact with 2 nodes.
              runbook: docs/guides/runbook.md#raftallocnodeslost

  - name: RaftallocRequestsStarving
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-a",instance="n1",priority="critical"}', values: 600+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n1",priority="critical"}', values: 240+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n2",priority="critical"}', values: 600+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-a",instance="n1",priority="high"}', values: 7200+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n1",priority="high"}', values: 600+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n2",priority="high"}', values: 7200+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-a",instance="n1",priority="low"}', values: 18000+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n1",priority="low"}', values: 7200+0x60}
      - {series: 'raftalloc_queue_oldest_wait_seconds{job="raftalloc-b",instance="n2",priority="low"}', values: 18000+0x60}
    alert_rule_test:
      - {alertname: RaftallocRequestsStarving, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocRequestsStarving
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, priority: critical}
            exp_annotations:
              summary: A critical request has been waiting for 10m 0s.
              runbook: docs/guides/runbook.md#raftallocrequestsstarving
          - exp_labels: {severity: warning, job: raftalloc-a, priority: high}
            exp_annotations:
              summary: A high request has been waiting for 2h 0m 0s.
              runbook: docs/guides/runbook.md#raftallocrequestsstarving
          - exp_labels: {severity: warning, job: raftalloc-a, priority: low}
            exp_annotations:
              summary: A low request has been waiting for 5h 0m 0s.
              runbook: docs/guides/runbook.md#raftallocrequestsstarving

  - name: RaftallocGpusIdle
    interval: 1m
    input_series:
      - {series: 'raftalloc_gpu_idle_seconds{job="raftalloc-a",instance="n1",quota="lab"}', values: 7200+0x60}
      - {series: 'raftalloc_gpu_idle_seconds{job="raftalloc-a",instance="n1",quota="vision"}', values: 600+0x60}
    alert_rule_test:
      - {alertname: RaftallocGpusIdle, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocGpusIdle
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, quota: lab}
            exp_annotations:
              summary: Work of lab has left its GPUs idle for 2h 0m 0s.
              runbook: docs/guides/runbook.md#raftallocgpusidle

  - name: RaftallocProviderWaitsLong
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_provider_oldest_wait_seconds{job="raftalloc-a",instance="n1",provider="postgresql",kind="db_connections"}', values: 1080+0x60}
      - {series: 'raftalloc_provider_oldest_wait_seconds{job="raftalloc-b",instance="n1",provider="postgresql",kind="db_connections"}', values: 540+0x60}
      - {series: 'raftalloc_provider_oldest_wait_seconds{job="raftalloc-b",instance="n2",provider="postgresql",kind="db_connections"}', values: 1080+0x60}
    alert_rule_test:
      - {alertname: RaftallocProviderWaitsLong, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocProviderWaitsLong
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, provider: postgresql, kind: db_connections}
            exp_annotations:
              summary: A request for db_connections on postgresql has been waiting for 18m 0s.
              runbook: docs/guides/runbook.md#raftallocproviderwaitslong

  - name: RaftallocReservationAtRisk
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_reservations_at_risk{job="raftalloc-a",instance="n1"}', values: 2+0x60}
      - {series: 'raftalloc_reservations_at_risk{job="raftalloc-b",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_reservations_at_risk{job="raftalloc-b",instance="n2"}', values: 2+0x60}
    alert_rule_test:
      - {alertname: RaftallocReservationAtRisk, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocReservationAtRisk
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: 2 reservations lack a node or provider.
              runbook: docs/guides/runbook.md#raftallocreservationatrisk

  - name: RaftallocReservationFailing
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_reservation_at_risk_start_seconds{job="raftalloc-a",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_reservation_at_risk_start_seconds{job="raftalloc-b",instance="n1"}', values: 3600+0x60}
      - {series: 'raftalloc_reservation_at_risk_start_seconds{job="raftalloc-b",instance="n2"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocReservationFailing, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocReservationFailing
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a}
            exp_annotations:
              summary: A reservation that lacks a node or provider is open or starts within 15 minutes.
              runbook: docs/guides/runbook.md#raftallocreservationfailing

  - name: RaftallocReservationUnbooked
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_reservations_unbooked{job="raftalloc-a",instance="n1"}', values: 3+0x60}
      - {series: 'raftalloc_reservations_unbooked{job="raftalloc-b",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_reservations_unbooked{job="raftalloc-b",instance="n2"}', values: 3+0x60}
    alert_rule_test:
      - {alertname: RaftallocReservationUnbooked, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocReservationUnbooked
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: 3 recurring or triggered reservations could not be booked.
              runbook: docs/guides/runbook.md#raftallocreservationunbooked

  - name: RaftallocQuotaExhausted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_quota_limit_units{job="raftalloc-a",instance="n1",kind="gpu",quota="risk"}', values: 1000+0x60}
      - {series: 'raftalloc_quota_limit_units{job="raftalloc-b",instance="n1",kind="gpu",quota="risk"}', values: 1000+0x60}
      - {series: 'raftalloc_quota_limit_units{job="raftalloc-b",instance="n2",kind="gpu",quota="risk"}', values: 1000+0x60}
      - {series: 'raftalloc_quota_used_units{job="raftalloc-a",instance="n1",kind="gpu",quota="risk"}', values: 1000+0x60}
      - {series: 'raftalloc_quota_used_units{job="raftalloc-b",instance="n1",kind="gpu",quota="risk"}', values: 900+0x60}
      - {series: 'raftalloc_quota_used_units{job="raftalloc-b",instance="n2",kind="gpu",quota="risk"}', values: 1000+0x60}
      - {series: 'raftalloc_quota_limit_units{job="raftalloc-b",instance="n1",kind="gpu",quota="barred"}', values: 0+0x60}
      - {series: 'raftalloc_quota_used_units{job="raftalloc-b",instance="n1",kind="gpu",quota="barred"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocQuotaExhausted, eval_time: 14m, exp_alerts: []}
      - alertname: RaftallocQuotaExhausted
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu, quota: risk}
            exp_annotations:
              summary: Quota risk uses 100% of its gpu limit.
              runbook: docs/guides/runbook.md#raftallocquotaexhausted

  - name: RaftallocQuotaOverrun
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_quotas_over_rules{job="raftalloc-a",instance="n1"}', values: 2+0x60}
      - {series: 'raftalloc_quotas_over_rules{job="raftalloc-b",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_quotas_over_rules{job="raftalloc-b",instance="n2"}', values: 2+0x60}
    alert_rule_test:
      - {alertname: RaftallocQuotaOverrun, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocQuotaOverrun
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: 2 quotas exceed their rules and will lose allocations.
              runbook: docs/guides/runbook.md#raftallocquotaoverrun

  - name: RaftallocBudgetWarning
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_budget_threshold_ratio{job="raftalloc-a",instance="n1",kind="cost",quota="risk",period="month"}', values: 0 0.8 0.95}
      - {series: 'raftalloc_budget_threshold_ratio{job="raftalloc-b",instance="n1",kind="cost",quota="risk",period="month"}', values: 0 0 1}
      - {series: 'raftalloc_budget_threshold_ratio{job="raftalloc-b",instance="n2",kind="cost",quota="risk",period="month"}', values: 0.8+0x9}
    alert_rule_test:
      - {alertname: RaftallocBudgetWarning, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocBudgetWarning
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: cost, quota: risk, period: month, percent: "95"}
            exp_annotations:
              summary: Quota risk has spent 95% of its cost budget (month).
              runbook: docs/guides/runbook.md#raftallocbudgetwarning

  - name: RaftallocBudgetRefusing
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_budget_refusal_age_seconds{job="raftalloc-a",instance="n1",kind="cost",quota="risk",period="month"}', values: _ 5+60x30}
      - {series: 'raftalloc_budget_refusal_age_seconds{job="raftalloc-b",instance="n1",kind="cost",quota="risk",period="month"}', values: 900+60x30}
      - {series: 'raftalloc_budget_refusal_age_seconds{job="raftalloc-b",instance="n2",kind="cost",quota="risk",period="month"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: RaftallocBudgetRefusing, eval_time: 16m, exp_alerts: []}
      - alertname: RaftallocBudgetRefusing
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, kind: cost, quota: risk, period: month}
            exp_annotations:
              summary: The cost budget (month) of quota risk is refusing work.
              runbook: docs/guides/runbook.md#raftallocbudgetrefusing

  - name: RaftallocProviderKeyRejected
    interval: 1m
    input_series:
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="openai",status="502",code="UPSTREAM_UNAUTHENTICATED"}', values: 0+0x9 1+0x20}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p2",upstream="new",status="502",code="UPSTREAM_UNAUTHENTICATED"}', values: _x10 3+0x20}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="good",status="502",code="UPSTREAM_UNAUTHENTICATED"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: RaftallocProviderKeyRejected, eval_time: 17m, exp_alerts: []}
      - alertname: RaftallocProviderKeyRejected
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, upstream: openai}
            exp_annotations:
              summary: Upstream openai rejects the proxy's key.
              runbook: docs/guides/runbook.md#raftallocproviderkeyrejected
          - exp_labels: {severity: critical, job: pods, upstream: new}
            exp_annotations:
              summary: Upstream new rejects the proxy's key.
              runbook: docs/guides/runbook.md#raftallocproviderkeyrejected

  - name: RaftallocProxyErrors
    interval: 1m
    input_series:
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="openai",status="200",code=""}', values: 0+3x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="openai",status="500",code=""}', values: 0+1x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="good",status="200",code=""}', values: 0+10x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="good",status="400",code=""}', values: 0+10x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="good",status="502",code=""}', values: 0+2x30}
    alert_rule_test:
      - {alertname: RaftallocProxyErrors, eval_time: 5m, exp_alerts: []}
      - alertname: RaftallocProxyErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, upstream: openai}
            exp_annotations:
              summary: 25% of the calls to openai fail.
              runbook: docs/guides/runbook.md#raftallocproxyerrors

  - name: RaftallocProviderRefusing
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x30}
      - {series: 'raftalloc_rate_limit_refused_total{job="raftalloc-a",instance="n1",provider="google"}', values: 0+6x30}
      - {series: 'raftalloc_rate_limit_charged_total{job="raftalloc-a",instance="n1",provider="google",dimension="requests"}', values: 0+6x30}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x30}
      - {series: 'raftalloc_rate_limit_refused_total{job="raftalloc-b",instance="n1",provider="google"}', values: 0+5x30}
      - {series: 'raftalloc_rate_limit_charged_total{job="raftalloc-b",instance="n1",provider="google",dimension="requests"}', values: 0+6x30}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x30}
      - {series: 'raftalloc_rate_limit_refused_total{job="raftalloc-b",instance="n2",provider="google"}', values: 0+6x30}
      - {series: 'raftalloc_rate_limit_charged_total{job="raftalloc-b",instance="n2",provider="google",dimension="requests"}', values: 0+6x30}
    alert_rule_test:
      - {alertname: RaftallocProviderRefusing, eval_time: 5m, exp_alerts: []}
      - alertname: RaftallocProviderRefusing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, provider: google}
            exp_annotations:
              summary: Provider google answers nearly every call with 429.
              runbook: docs/guides/runbook.md#raftallocproviderrefusing

  - name: RaftallocUpstreamRefusing
    interval: 1m
    input_series:
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="capped",status="429",code=""}', values: 0+1x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="capped",status="429",code="RATE_LIMITED"}', values: 0+50x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="denied",status="403",code=""}', values: 0+5x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="busy",status="429",code=""}', values: 0+5x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="busy",status="200",code=""}', values: 0+1x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="spent",status="400",code="BUDGET_EXCEEDED"}', values: 0+5x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="left",status="499",code=""}', values: 0+5x30}
      - {series: 'raftalloc_proxy_responses_total{job="pods",instance="p1",upstream="typo",status="404",code=""}', values: 0+0x4 1+0x25}
    alert_rule_test:
      - {alertname: RaftallocUpstreamRefusing, eval_time: 5m, exp_alerts: []}
      - alertname: RaftallocUpstreamRefusing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, upstream: capped}
            exp_annotations:
              summary: Upstream capped answers nearly every call with an error.
              runbook: docs/guides/runbook.md#raftallocupstreamrefusing
          - exp_labels: {severity: critical, job: pods, upstream: denied}
            exp_annotations:
              summary: Upstream denied answers nearly every call with an error.
              runbook: docs/guides/runbook.md#raftallocupstreamrefusing

  - name: RaftallocProxyDown
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods",instance="n1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_replica_info{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'raftalloc_raft_is_leader{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'up{job="kubernetes-pods",instance="other"}', values: 0+0x200}
      - {series: 'up{job="raftalloc-proxy",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'up{job="raftalloc-llm",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_proxy_buffered_bytes{job="raftalloc-llm",instance="p1"}', values: 0 0 stale}
    alert_rule_test:
      - {alertname: RaftallocProxyDown, eval_time: 3m, exp_alerts: []}
      - alertname: RaftallocProxyDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-llm, instance: p1}
            exp_annotations:
              summary: Proxy p1 is unreachable.
              runbook: docs/guides/runbook.md#raftallocproxydown

  - name: A cluster is found under any job name, and a proxy is not one
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods",instance="n1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_replica_info{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'raftalloc_raft_is_leader{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'up{job="kubernetes-pods",instance="other"}', values: 0+0x200}
      - {series: 'up{job="raftalloc-proxy",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'up{job="raftalloc-llm",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_proxy_buffered_bytes{job="raftalloc-llm",instance="p1"}', values: 0 0 stale}
    alert_rule_test:
      - {alertname: RaftallocNoLeader, eval_time: 2m, exp_alerts: []}
      - alertname: RaftallocNoLeader
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: critical, job: kubernetes-pods}
            exp_annotations:
              summary: kubernetes-pods has no leader and cannot allocate.
              runbook: docs/guides/runbook.md#raftallocnoleader

  - name: Every pod is deleted
    interval: 1m
    input_series:
      - {series: 'raftalloc_replica_info{job="pods",instance="n1"}', values: 1 1 stale}
      - {series: 'raftalloc_raft_is_leader{job="pods",instance="n1"}', values: 1 1 stale}
    alert_rule_test:
      - {alertname: RaftallocNoLeader, eval_time: 2m, exp_alerts: []}
      - alertname: RaftallocNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods}
            exp_annotations:
              summary: pods has no leader and cannot allocate.
              runbook: docs/guides/runbook.md#raftallocnoleader

  - name: Only replicas count as replicas
    interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods",instance="n1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_replica_info{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'raftalloc_raft_is_leader{job="kubernetes-pods",instance="n1"}', values: 1 1 stale}
      - {series: 'up{job="kubernetes-pods",instance="other"}', values: 0+0x200}
      - {series: 'up{job="raftalloc-proxy",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'up{job="raftalloc-llm",instance="p1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_proxy_buffered_bytes{job="raftalloc-llm",instance="p1"}', values: 0 0 stale}
    alert_rule_test:
      - {alertname: RaftallocReplicaDown, eval_time: 6m, exp_alerts: []}
      - alertname: RaftallocReplicaDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, job: kubernetes-pods, instance: n1}
            exp_annotations:
              summary: Replica n1 is unreachable or not ready.
              runbook: docs/guides/runbook.md#raftallocreplicadown

  - name: A controller in the replicas' job is no replica, but a target that never answered is
    interval: 1m
    input_series:
      - {series: 'up{job="raftalloc/monitoring",instance="c1"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_kubernetes_ready{job="raftalloc/monitoring",instance="c1"}', values: 1 1 stale}
      - {series: 'up{job="raftalloc/monitoring",instance="standby"}', values: 1 1 0+0x200}
      - {series: 'raftalloc_kubernetes_ready{job="raftalloc/monitoring",instance="standby"}', values: 0 0 stale}
      - {series: 'up{job="raftalloc/monitoring",instance="n1"}', values: 0+0x200}
    alert_rule_test:
      - alertname: RaftallocReplicaDown
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc/monitoring, instance: n1}
            exp_annotations:
              summary: Replica n1 is unreachable or not ready.
              runbook: docs/guides/runbook.md#raftallocreplicadown

  - name: RaftallocBudgetExhausted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_budget_spent_ratio{job="raftalloc-a",instance="n1",kind="gpu",quota="risk",period="month"}', values: 1+0x60}
      - {series: 'raftalloc_budget_spent_ratio{job="raftalloc-b",instance="n1",kind="gpu",quota="risk",period="month"}', values: 0.99+0x60}
      # A budget that is sized for one service is always wholly committed.
      - {series: 'raftalloc_budget_available_ratio{job="raftalloc-a",instance="n1",kind="cost",quota="committed",period="month"}', values: 0+0x60}
      - {series: 'raftalloc_budget_spent_ratio{job="raftalloc-b",instance="n2",kind="gpu",quota="risk",period="month"}', values: 1+0x60}
    alert_rule_test:
      - {alertname: RaftallocBudgetExhausted, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocBudgetExhausted
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu, quota: risk, period: month}
            exp_annotations:
              summary: Quota risk has spent its gpu budget (month).
              runbook: docs/guides/runbook.md#raftallocbudgetexhausted

  - name: RaftallocBudgetExhaustionPredicted
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_budget_exhaustion_seconds{job="raftalloc-a",instance="n1",kind="gpu",quota="risk",period="month"}', values: 7200+0x60}
      - {series: 'raftalloc_budget_exhaustion_seconds{job="raftalloc-b",instance="n1",kind="gpu",quota="risk",period="month"}', values: 172800+0x60}
      - {series: 'raftalloc_budget_exhaustion_seconds{job="raftalloc-b",instance="n2",kind="gpu",quota="risk",period="month"}', values: 7200+0x60}
      - {series: 'raftalloc_budget_exhaustion_seconds{job="raftalloc-b",instance="n1",kind="gpu",quota="spent",period="month"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocBudgetExhaustionPredicted, eval_time: 14m, exp_alerts: []}
      - alertname: RaftallocBudgetExhaustionPredicted
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, kind: gpu, quota: risk, period: month}
            exp_annotations:
              summary: The gpu budget of quota risk runs out in 2h 0m 0s.
              runbook: docs/guides/runbook.md#raftallocbudgetexhaustionpredicted

  - name: RaftallocRateLimitSaturated
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_rate_limit_waiters{job="raftalloc-a",instance="n1",provider="openai"}', values: 4+0x60}
      - {series: 'raftalloc_rate_limit_waiters{job="raftalloc-b",instance="n1",provider="openai"}', values: 4+0x8 0 4+0x20}
    alert_rule_test:
      - {alertname: RaftallocRateLimitSaturated, eval_time: 14m, exp_alerts: []}
      - alertname: RaftallocRateLimitSaturated
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, provider: openai}
            exp_annotations:
              summary: Callers have been waiting for openai for 15 minutes.
              runbook: docs/guides/runbook.md#raftallocratelimitsaturated

  - name: RaftallocBreakerOpen
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_rate_limit_breaker_open{job="raftalloc-a",instance="n1",provider="openai"}', values: 1+0x60}
      - {series: 'raftalloc_rate_limit_breaker_open{job="raftalloc-b",instance="n1",provider="openai"}', values: 0+0x60}
      - {series: 'raftalloc_rate_limit_breaker_open{job="raftalloc-b",instance="n2",provider="openai"}', values: 1+0x60}
    alert_rule_test:
      - {alertname: RaftallocBreakerOpen, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocBreakerOpen
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, provider: openai}
            exp_annotations:
              summary: A circuit breaker of openai is open.
              runbook: docs/guides/runbook.md#raftallocbreakeropen

  - name: RaftallocProviderBlocked
    interval: 1m
    input_series:
      - {series: 'raftalloc_ready{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_ready{job="raftalloc-b",instance="n2"}', values: 0+0x60}
      - {series: 'raftalloc_rate_limit_blocked{job="raftalloc-a",instance="n1",provider="openai"}', values: 0 1 1}
      - {series: 'raftalloc_rate_limit_blocked{job="raftalloc-b",instance="n1",provider="openai"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocProviderBlocked, eval_time: 0m, exp_alerts: []}
      - alertname: RaftallocProviderBlocked
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, provider: openai}
            exp_annotations:
              summary: A billing error blocks calls to openai.
              runbook: docs/guides/runbook.md#raftallocproviderblocked

  - name: RaftallocAccessDenials
    interval: 1m
    input_series:
      - {series: 'raftalloc_denials_total{job="raftalloc-a",instance="n1",reason="forbidden"}', values: 0+60x20}
      - {series: 'raftalloc_denials_total{job="raftalloc-b",instance="n1",reason="forbidden"}', values: 0+1x20}
    alert_rule_test:
      - {alertname: RaftallocAccessDenials, eval_time: 10m, exp_alerts: []}
      - alertname: RaftallocAccessDenials
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, reason: forbidden}
            exp_annotations:
              summary: raftalloc-a keeps denying calls (forbidden).
              runbook: docs/guides/runbook.md#raftallocaccessdenials

  - name: RaftallocArchiveFailing
    interval: 1m
    input_series:
      - {series: 'raftalloc_audit_archive_failing{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_audit_archive_failing{job="raftalloc-b",instance="n1"}', values: 1 1 0+0x9}
    alert_rule_test:
      - {alertname: RaftallocArchiveFailing, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocArchiveFailing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: Replica n1 cannot write its archive, so it deletes no events.
              runbook: docs/guides/runbook.md#raftallocarchivefailing

  - name: RaftallocRollupsLagging
    interval: 1m
    input_series:
      - {series: 'raftalloc_rollup_lag_entries{job="raftalloc-a",instance="n1"}', values: 20000+100x60}
      - {series: 'raftalloc_rollup_lag_entries{job="raftalloc-b",instance="n1"}', values: 900000-9000x60}
      - {series: 'raftalloc_rollup_lag_entries{job="raftalloc-b",instance="n2"}', values: 500+0x60}
    alert_rule_test:
      - {alertname: RaftallocRollupsLagging, eval_time: 29m, exp_alerts: []}
      - alertname: RaftallocRollupsLagging
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: The rollups of replica n1 are not catching up.
              runbook: docs/guides/runbook.md#raftallocrollupslagging

  - name: RaftallocClusterTimeOffset
    interval: 1m
    input_series:
      - {series: 'raftalloc_cluster_time_offset_seconds{job="raftalloc-a",instance="n1"}', values: 7200+0x60}
      - {series: 'raftalloc_cluster_time_offset_seconds{job="raftalloc-b",instance="n1"}', values: 2+0x60}
    alert_rule_test:
      - {alertname: RaftallocClusterTimeOffset, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocClusterTimeOffset
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: The time of raftalloc-a differs from the wall clocks of its replicas.
              runbook: docs/guides/runbook.md#raftallocclustertimeoffset

  - name: RaftallocWallClockWrong
    interval: 1m
    input_series:
      - {series: 'raftalloc_wall_clock_offset_seconds{job="raftalloc-a",instance="n1"}', values: -600+0x60}
      - {series: 'raftalloc_wall_clock_offset_seconds{job="raftalloc-b",instance="n1"}', values: -600+0x60}
      - {series: 'raftalloc_cluster_time_offset_seconds{job="raftalloc-a",instance="n1"}', values: 0+0x60}
      - {series: 'raftalloc_cluster_time_offset_seconds{job="raftalloc-b",instance="n1"}', values: 600+0x60}
    alert_rule_test:
      - {alertname: RaftallocWallClockWrong, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocWallClockWrong
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a, instance: n1}
            exp_annotations:
              summary: The wall clock of replica n1 differs from the majority.
              runbook: docs/guides/runbook.md#raftallocwallclockwrong

  - name: RaftallocRetentionSuspended
    interval: 1m
    input_series:
      - {series: 'raftalloc_retention_suspended{job="raftalloc-a",instance="n1"}', values: 1+0x60}
      - {series: 'raftalloc_retention_suspended{job="raftalloc-b",instance="n1"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocRetentionSuspended, eval_time: 4m, exp_alerts: []}
      - alertname: RaftallocRetentionSuspended
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: The time of raftalloc-a moved by over 30 days, so nothing is deleted by age.
              runbook: docs/guides/runbook.md#raftallocretentionsuspended

  - name: RaftallocStoreDamaged
    interval: 1m
    input_series:
      - {series: 'raftalloc_store_damaged{job="raftalloc-a",instance="n1",store="events"}', values: 1+0x60}
      - {series: 'raftalloc_store_damaged{job="raftalloc-b",instance="n1",store="events"}', values: 0+0x60}
    alert_rule_test:
      - {alertname: RaftallocStoreDamaged, eval_time: 1m, exp_alerts: []}
      - alertname: RaftallocStoreDamaged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: raftalloc-a, instance: n1, store: events}
            exp_annotations:
              summary: The events of replica n1 are damaged.
              runbook: docs/guides/runbook.md#raftallocstoredamaged

  - name: RaftallocBackupOverdue
    interval: 1m
    input_series:
      - {series: 'raftalloc_backup_age_seconds{job="raftalloc-a",instance="n1"}', values: 100000+0x60}
      - {series: 'raftalloc_backup_age_seconds{job="raftalloc-b",instance="n1"}', values: 86400+0x60}
    alert_rule_test:
      - {alertname: RaftallocBackupOverdue, eval_time: 59m, exp_alerts: []}
      - alertname: RaftallocBackupOverdue
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftalloc-a}
            exp_annotations:
              summary: There is no backup of raftalloc-a from the last day.
              runbook: docs/guides/runbook.md#raftallocbackupoverdue
