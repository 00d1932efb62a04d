# Tests for `promtool test rules`. Each lists all alerts that fire, so a rule that fires needlessly fails too.
rule_files: [alerts.yml]
tests:
  - name: a healthy cluster survives a short restart
    interval: 1m
    input_series:
      - {series: 'up{job="skink",instance="a"}', values: 1x10 0 1x60}
      - {series: 'up{job="other",instance="x"}', values: 0x70}
      - {series: 'process_start_time_seconds{job="other",instance="x"}', values: 0+60x70}
      - {series: 'process_start_time_seconds{job="skink",instance="a"}', values: 0x10 _ 700x60}
      - {series: 'skink_ready{job="skink",instance="a"}', values: 1x10 0 1x60}
      - {series: 'skink_up_to_date{job="skink",instance="a"}', values: 1x10 0x3 1x60}
      - {series: 'skink_leader{job="skink",instance="a"}', values: 1x10 0x60}
      - {series: 'skink_leader{job="skink",instance="b"}', values: 0x11 1x60}
      - {series: 'skink_reaches{job="skink",instance="b",replica="1"}', values: 1x10 0 1x60}
      - {series: 'skink_alarm{job="skink",instance="b",name="no_quorum"}', values: 0x10 1 0x60}
      - {series: 'skink_lag_batches{job="skink",instance="a"}', values: 3x70}
      - {series: 'skink_disk_free_bytes{job="skink",instance="a"}', values: 100000000000-1000000x70}
      - {series: 'skink_clients{job="skink",instance="a"}', values: 80x70}
      - {series: 'skink_max_clients{job="skink",instance="a"}', values: 100x70}
      - {series: 'skink_commands_refused_total{job="skink",instance="b"}', values: 0x10 50x60}
      - {series: 'skink_command_seconds_bucket{job="skink",instance="a",le="0.01"}', values: 0+999x70}
      - {series: 'skink_command_seconds_bucket{job="skink",instance="a",le="1"}', values: 0+1000x70}
      - {series: 'skink_command_seconds_bucket{job="skink",instance="a",le="+Inf"}', values: 0+1000x70}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="0.01"}', values: 0+999x70}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="0.25"}', values: 0+1000x70}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="+Inf"}', values: 0+1000x70}
    promql_expr_test:
      - {expr: 'max_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: []}

  - name: one of two clusters loses its majority
    interval: 1m
    input_series:
      - {series: 'up{job="skink",instance="b"}', values: 0x20}
      - {series: 'skink_leader{job="skink",instance="a"}', values: 0x20}
      - {series: 'skink_leader{job="skink-2",instance="x"}', values: 1x20}
      - {series: 'skink_serving{job="skink",instance="a"}', values: 0x20}
      - {series: 'skink_reaches{job="skink",instance="a",replica="2"}', values: 0x20}
      - {series: 'skink_alarm{job="skink",instance="a",name="no_quorum"}', values: 1x20}
      - {series: 'skink_commands_refused_total{job="skink",instance="a"}', values: 0+10x20}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SkinkReplicaDown"}', value: 1}
          - {labels: '{alertname="SkinkNoLeader"}', value: 1}
          - {labels: '{alertname="SkinkNoQuorum"}', value: 1}
          - {labels: '{alertname="SkinkNotServing"}', value: 1}
          - {labels: '{alertname="SkinkPeerUnreachable"}', value: 1}
          - {labels: '{alertname="SkinkCommandsRefused"}', value: 1}
    alert_rule_test:
      - alertname: SkinkPeerUnreachable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: skink, instance: a, replica: "2", severity: warning}
            exp_annotations:
              summary: a cannot reach replica 2.
              description: Start that replica or repair the network.

  - name: every other alarm fires an alert
    interval: 1m
    input_series:
      - {series: 'skink_alarm{name="corruption"}', values: 1x5}
      - {series: 'skink_alarm{name="divergence"}', values: 1x5}
      - {series: 'skink_alarm{name="clock_ahead"}', values: 1x5}
      - {series: 'skink_alarm{name="clock_skew"}', values: 1x5}
      - {series: 'skink_alarm{name="slow_disk"}', values: 1x5}
      - {series: 'skink_alarm{name="member_unreached"}', values: 1x5}
      - {series: 'skink_alarm{name="low_disk"}', values: 1x5}
      - {series: 'skink_alarm{name="disk_full"}', values: 1x5}
      - {series: 'skink_alarm{name="majority_lost"}', values: 1x5}
      - {series: 'skink_alarm{name="state_lost"}', values: 1x5}
      - {series: 'skink_alarm{name="connection_limit"}', values: 1x5}
      - {series: 'skink_alarm{name="users_differ"}', values: 1x5}
      - {series: 'skink_alarm{name="users_invalid"}', values: 1x5}
      - {series: 'skink_alarm{name="certificate_expiring"}', values: 1x5}
      - {series: 'skink_alarm{name="certificate_expired"}', values: 1x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SkinkDataAtRisk"}', value: 3}
          - {labels: '{alertname="SkinkCorruption"}', value: 1}
          - {labels: '{alertname="SkinkDiskLow"}', value: 1}
          - {labels: '{alertname="SkinkClockAhead"}', value: 1}
          - {labels: '{alertname="SkinkClockSkew"}', value: 1}
          - {labels: '{alertname="SkinkDiskSlow"}', value: 1}
          - {labels: '{alertname="SkinkMemberUnreached"}', value: 1}
          - {labels: '{alertname="SkinkDiskFull"}', value: 1}
          - {labels: '{alertname="SkinkConnectionsExhausted"}', value: 1}
          - {labels: '{alertname="SkinkUsersOutOfDate"}', value: 2}
          - {labels: '{alertname="SkinkCertificateExpiring"}', value: 1}
          - {labels: '{alertname="SkinkCertificateExpired"}', value: 1}

  - name: problems between shards fire alerts
    interval: 1m
    input_series:
      - {series: 'skink_alarm{name="shard_overlap"}', values: 1x5}
      - {series: 'skink_shard_unreachable{shard="a"}', values: 1x5}
      - {series: 'skink_shard_unreachable{shard="b"}', values: 0x5}
      - {series: 'skink_shard_map_stale', values: 1x5}
      - {series: 'skink_slots_unassigned', values: 100x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SkinkShardOverlap"}', value: 1}
          - {labels: '{alertname="SkinkSlotsUnassigned"}', value: 1}
          - {labels: '{alertname="SkinkShardUnreachable"}', value: 1}
          - {labels: '{alertname="SkinkShardMapStale"}', value: 1}

  - name: overload gives early warnings
    interval: 1m
    input_series:
      - {series: 'skink_lag_batches{instance="a"}', values: 5000x60}
      - {series: 'skink_up_to_date{instance="b"}', values: 0x60}
      - {series: 'skink_disk_free_bytes{instance="a"}', values: 1000000000x60}
      - {series: 'skink_disk_free_bytes{instance="b"}', values: 100000000000-100000000x60}
      - {series: 'skink_clients{instance="a"}', values: 95x60}
      - {series: 'skink_max_clients{instance="a"}', values: 100x60}
      - {series: 'skink_ready{instance="c"}', values: 1x60}
      - {series: 'process_start_time_seconds{instance="c"}', values: 0+60x60}
      - {series: 'skink_command_seconds_bucket{instance="a",le="0.5"}', values: 0+950x60}
      - {series: 'skink_command_seconds_bucket{instance="a",le="1"}', values: 0+1000x60}
      - {series: 'skink_command_seconds_bucket{instance="a",le="+Inf"}', values: 0+1000x60}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="0.1"}', values: 0+950x70}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="0.25"}', values: 0+1000x70}
      - {series: 'skink_wal_sync_seconds_bucket{instance="a",le="+Inf"}', values: 0+1000x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="SkinkReplicaLagging"}', value: 2}
          - {labels: '{alertname="SkinkDiskFilling"}', value: 2}
          - {labels: '{alertname="SkinkConnectionsExhausted"}', value: 1}
          - {labels: '{alertname="SkinkRestarting"}', value: 1}
          - {labels: '{alertname="SkinkSlowWrites"}', value: 1}
          - {labels: '{alertname="SkinkSlowWalSyncs"}', value: 1}

  - name: one aborted call is reported for a while
    interval: 1m
    input_series:
      - {series: 'skink_calls_aborted_total{instance="a"}', values: 0x10 1x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 12m, exp_samples: [{labels: '{alertname="SkinkCallsAborted"}', value: 1}]}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: a repair that succeeds is a warning for an hour
    interval: 1m
    input_series:
      - {series: 'skink_alarm{instance="a",name="corruption"}', values: 0x9 1 0x70}
      - {series: 'skink_last_repair_timestamp_seconds{instance="a",file=""}', values: 0x9 stale}
      - {series: 'skink_last_repair_timestamp_seconds{instance="a",file="0007.3.seg"}', values: _x10 600x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="SkinkRepair"}', value: 1}]}
      - {expr: *firing, eval_time: 71m, exp_samples: []}
    alert_rule_test:
      - alertname: SkinkRepair
        eval_time: 1h
        exp_alerts:
          - exp_labels: {instance: a, file: 0007.3.seg, severity: warning}
            exp_annotations:
              summary: a has begun a repair in the last hour, because 0007.3.seg was corrupt.
              description: The repair needs no help, but check the disk. SHOW HISTORY there has the details.

  - name: a backup from any replica counts
    interval: 1h
    input_series:
      - {series: 'skink_last_backup_timestamp_seconds{job="skink",instance="a"}', values: 0x30}
      - {series: 'skink_last_backup_timestamp_seconds{job="skink",instance="b"}', values: 0x10 36000x5 0x15}
      - {series: 'skink_last_backup_timestamp_seconds{job="skink-2",instance="x"}', values: 0 3600x30}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30h
        exp_samples:
          - {labels: '{alertname="SkinkBackupOld",job="skink-2"}', value: 1}
