# Prometheus alert rules for Skink. They expect one job per cluster, with a name that starts with "skink", that scrapes
# all of its replicas. The guide's pages are in /usr/share/doc/skink/guide.
groups:
  - name: skink-availability
    rules:
      - alert: SkinkReplicaDown
        expr: up{job=~"skink.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer, or is waiting for its cluster to form."
          description: Check systemctl status skink and the log.
      - alert: SkinkNoLeader
        expr: max by (job) (skink_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.job }} is the leader, so writes fail."
          description: Run skink status. Start the missing replicas or repair the network.
      - alert: SkinkNoQuorum
        expr: skink_alarm{name="no_quorum"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum or the leader."
          description: Run skink status. Start the missing replicas or repair the network.
      - alert: SkinkNotServing
        expr: skink_serving == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is running, but does not serve requests."
          description: Run skink status to see its state.
      - alert: SkinkPeerUnreachable
        expr: skink_reaches == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach replica {{ $labels.replica }}."
          description: Start that replica or repair the network.
      - alert: SkinkReplicaLagging
        expr: skink_lag_batches > 1000 or skink_up_to_date == 0 or skink_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been behind for 15 minutes."
          description: Run skink status to see its progress, and check its disk and load.
      - alert: SkinkRestarting
        expr: changes(process_start_time_seconds[15m]) > 2 and on (job, instance) skink_ready
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes."
          description: Look for errors in its log.

  - name: skink-data
    rules:
      - alert: SkinkDataAtRisk
        expr: >-
          skink_alarm{name="divergence"} == 1
          or skink_alarm{name="majority_lost"} == 1 or skink_alarm{name="state_lost"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.name }}."
          description: Run skink status, and see disaster-recovery.md.
      # A repair that succeeds usually ends the alarm within seconds.
      - alert: SkinkCorruption
        expr: skink_alarm{name="corruption"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has corruption that it has not repaired."
          description: >-
            Keep the other replicas running, and erase nothing. Run skink status there, and see "Corruption" in
            disaster-recovery.md.
      - alert: SkinkRepair
        expr: time() - (skink_last_repair_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has begun a repair in the last hour, because {{ $labels.file }} was corrupt."
          description: The repair needs no help, but check the disk. SHOW HISTORY there has the details.
      - alert: SkinkClockAhead
        expr: skink_alarm{name="clock_ahead"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The ordered time on {{ $labels.instance }} is ahead of the clocks, so keys expire at wrong times."
          description: See "Wrong clock" in disaster-recovery.md.
      - alert: SkinkClockSkew
        expr: skink_alarm{name="clock_skew"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than 0.25 s from the cluster time."
          description: Synchronize all machines with the same time server.
      - alert: SkinkDiskSlow
        expr: skink_alarm{name="slow_disk"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is much slower than those of the other replicas."
          description: Check the disk and its IO limits, or replace it.
      - alert: SkinkMemberUnreached
        expr: skink_alarm{name="member_unreached"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Since its start, {{ $labels.instance }} has not reached a member that other replicas reach."
          description: Check the addresses, DNS and firewalls of both replicas before you stop another.
      - alert: SkinkScriptStuck
        expr: skink_alarm{name="script_stuck"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A script on {{ $labels.instance }} cannot be interrupted. With two, all scripts are refused."
          description: See "Stuck scripts" in scripts.md.
      - alert: SkinkDiskFull
        expr: skink_alarm{name="disk_full"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Writes on {{ $labels.instance }} are refused or waiting for lack of disk space."
          description: See "Full disk" in disaster-recovery.md.
      - alert: SkinkDiskLow
        expr: skink_alarm{name="low_disk"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon refuse writes for lack of disk space."
          description: Enlarge the disk or delete data.
      - alert: SkinkDiskFilling
        expr: skink_disk_free_bytes < 2 * 1024^3 or predict_linear(skink_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less than 2 GiB free, or will fill its disk within a day."
          description: Enlarge the disk or delete data.
      # The range covers a replica that has been stopped or rebuilt since it made the backup.
      - alert: SkinkBackupOld
        expr: time() - max by (job) (max_over_time(skink_last_backup_timestamp_seconds[26h])) > 26 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No backup of {{ $labels.job }} has finished in the last 26 hours."
          description: Check the backup job, and see backup.md.

  - name: skink-clients
    rules:
      - alert: SkinkSlowWrites
        expr: histogram_quantile(0.99, rate(skink_command_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the writes on {{ $labels.instance }} take over 500 ms."
          description: Check the disks and the network, and see "Overload" in monitoring.md.
      - alert: SkinkSlowWalSyncs
        expr: histogram_quantile(0.99, rate(skink_wal_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the WAL syncs on {{ $labels.instance }} take over 100 ms."
          description: Check its disk, and what else uses it.
      - alert: SkinkCommandsRefused
        expr: rate(skink_commands_refused_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing commands."
          description: Run skink status, and look at the errors that clients get.
      - alert: SkinkCallsAborted
        expr: increase(skink_calls_aborted_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A script or large request sent to {{ $labels.instance }} exceeded a limit or was killed."
          description: Its client may hide the error. Run SHOW HISTORY there, and see "Aborted calls" in scripts.md.
      - alert: SkinkConnectionsExhausted
        expr: skink_clients > 0.9 * skink_max_clients or skink_alarm{name="connection_limit"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is at or near its connection limit."
          description: Close idle connections.
      - alert: SkinkUsersOutOfDate
        expr: skink_alarm{name="users_differ"} == 1 or skink_alarm{name="users_invalid"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The users of {{ $labels.instance }} differ from those in its file or on another replica."
          description: Give every replica the same valid ACL file or password file.
      - alert: SkinkShardOverlap
        expr: skink_alarm{name="shard_overlap"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} owns slots that another shard owns too."
          description: Stop the shard whose data is out of date, and create it again with skink restore.
      - alert: SkinkSlotsUnassigned
        expr: skink_slots_unassigned > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no owner for {{ $value }} slots, so requests for them fail."
          description: Restore the shard that had them, or run skink slots assign.
      - alert: SkinkShardUnreachable
        expr: skink_shard_unreachable == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot poll shard {{ $labels.shard }}, so clients may miss its failovers."
          description: See shard_poll_error in INFO cluster.
      - alert: SkinkShardMapStale
        expr: skink_shard_map_stale == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The shard map of {{ $labels.instance }} cannot be reloaded."
          description: See shard_map_error in INFO cluster.
      - alert: SkinkCertificateExpiring
        expr: skink_alarm{name="certificate_expiring"} == 1
        labels: {severity: warning}
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} expires within 14 days."
          description: Renew it.
      - alert: SkinkCertificateExpired
        expr: skink_alarm{name="certificate_expired"} == 1
        labels: {severity: critical}
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} has expired."
          description: Renew it.
