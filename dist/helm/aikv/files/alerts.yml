# Alerting rules for a Prometheus that scrapes each server's http-port. Servers are identified by their metrics, so one
# that has been down for over a day is only reported if its `job` or `app` label is `aikv`.
groups:
  - name: aikv
    rules:
      - alert: AikvDown
        expr: (up{job="aikv"} or up{app="aikv"} or (up and on (job, instance) last_over_time(aidb_ready[1d]))) == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The server is not responding." }
      - alert: AikvAbsent
        expr: group by (job, namespace) (last_over_time(aidb_ready[1d])) unless on (job, namespace) aidb_ready or on () absent(aidb_ready)
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "Prometheus is not receiving metrics from any server in this job." }
      - alert: AikvNotReady
        expr: aidb_ready == 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "Clients are getting errors. See /readyz for the reason." }
      - alert: AikvDataDamaged
        expr: aidb_health{state="damaged"} == 1
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "Data is corrupt and has not been repaired. See the log for the file and the remedy." }
      - alert: AikvDiskFailing
        expr: aidb_disk_failing == 1
        labels: { severity: critical }
        annotations: { summary: "The disk corrupted data again soon after a repair. Replace it." }
      - alert: AikvDiskUnhealthy
        expr: aidb_health{state=~"slow|stalled|full"} == 1
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The disk is {{ $labels.state }}." }
      - alert: AikvDataRepaired
        expr: increase(aidb_disk_repairs_total[1h]) > 0
        labels: { severity: warning }
        annotations: { summary: "The server repaired corrupt data from another copy. Check its disk." }
      - alert: AikvDiskNearlyFull
        expr: aidb_disk_free_bytes < 2^30 or aidb_disk_free_bytes < aidb_disk_table_bytes / 5
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The disk is nearly full." }
      - alert: AikvSlowSyncs
        expr: rate(aidb_disk_sync_seconds_total[5m]) / rate(aidb_disk_syncs_total[5m]) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "A sync takes more than 200 ms on average." }
      - alert: AikvWriteStalls
        expr: rate(aidb_disk_write_stall_seconds_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Writes are stalled by compaction." }
      - alert: AikvBackupFailed
        expr: aidb_backup_last_status == 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The last backup failed. See the log for the reason." }
      - alert: AikvBackupDamaged
        expr: max_over_time(aidb_backup_last_damaged_pieces[1h]) > 0
        labels: { severity: warning }
        annotations: { summary: "The backup target contains corrupt backups. `aidb backup list` shows which are intact." }
      - alert: AikvBackupLate
        expr: aidb_backup_late == 1
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "No backup has completed for 1.5 backup intervals." }
      - alert: AikvReplicaLinkDown
        expr: redis_master_link_up == 0 and on (job, instance) aidb_ready
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The replica has no link to its master." }
      - alert: AikvReplicaLags
        expr: redis_connected_slave_lag_seconds > 30 and on (job, instance) aidb_ready
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A replica has stopped acknowledging writes." }
      - alert: AikvCopiesMissing
        expr: aidb_cluster_copies_missing > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The cluster is under-replicated." }
      - alert: AikvFrequentElections
        expr: increase(aidb_cluster_elections_total[15m]) / aidb_cluster_groups > 10
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Leaders keep changing." }
      - alert: AikvCertificateExpires
        expr: aidb_certificate_expiry_seconds < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A certificate expires within two weeks." }
