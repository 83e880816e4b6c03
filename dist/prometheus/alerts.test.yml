# promtool test rules alerts.test.yml
# A server is healthy for half an hour, and then has every problem.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="pods"}', values: 1x30 0x30 }
      - { series: 'aidb_ready{job="pods"}', values: 1x30 0x30 }
      - { series: 'aidb_health{job="pods",state="damaged"}', values: 0x30 1x30 }
      - { series: 'aidb_health{job="pods",state="slow"}', values: 0x30 1x30 }
      - { series: 'aidb_disk_failing{job="pods"}', values: 0x30 1x30 }
      - { series: 'aidb_disk_repairs_total{job="pods"}', values: 0x30 1x30 }
      - { series: 'aidb_disk_free_bytes{job="pods"}', values: 3e10x30 1e10x30 }
      - { series: 'aidb_disk_table_bytes{job="pods"}', values: 1e11x61 }
      - { series: 'aidb_disk_sync_seconds_total{job="pods"}', values: 0+1x30 60+30x30 }
      - { series: 'aidb_disk_syncs_total{job="pods"}', values: 0+60x61 }
      - { series: 'aidb_disk_write_stall_seconds_total{job="pods"}', values: 0+1x30 60+30x30 }
      - { series: 'aidb_backup_last_status{job="pods"}', values: 1x30 0x30 }
      - { series: 'aidb_backup_last_damaged_pieces{job="pods"}', values: 0x30 1x30 }
      - { series: 'aidb_backup_late{job="pods"}', values: 0x30 1x30 }
      - { series: 'redis_master_link_up{job="pods"}', values: 1x30 0x30 }
      - { series: 'redis_connected_slave_lag_seconds{job="pods"}', values: 1x30 45x30 }
      - { series: 'aidb_cluster_copies_missing{job="pods"}', values: 0x30 32x30 }
      - { series: 'aidb_cluster_elections_total{job="pods"}', values: 32+1x30 96+32x30 }
      - { series: 'aidb_cluster_groups{job="pods"}', values: 32x61 }
      - { series: 'aidb_certificate_expiry_seconds{job="pods"}', values: 2e6x30 1e6x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 30m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="AikvDown"}', value: 1 }
          - { labels: '{alertname="AikvNotReady"}', value: 1 }
          - { labels: '{alertname="AikvDataDamaged"}', value: 1 }
          - { labels: '{alertname="AikvDiskFailing"}', value: 1 }
          - { labels: '{alertname="AikvDiskUnhealthy"}', value: 1 }
          - { labels: '{alertname="AikvDataRepaired"}', value: 1 }
          - { labels: '{alertname="AikvDiskNearlyFull"}', value: 1 }
          - { labels: '{alertname="AikvSlowSyncs"}', value: 1 }
          - { labels: '{alertname="AikvWriteStalls"}', value: 1 }
          - { labels: '{alertname="AikvBackupFailed"}', value: 1 }
          - { labels: '{alertname="AikvBackupDamaged"}', value: 1 }
          - { labels: '{alertname="AikvBackupLate"}', value: 1 }
          - { labels: '{alertname="AikvReplicaLinkDown"}', value: 1 }
          - { labels: '{alertname="AikvReplicaLags"}', value: 1 }
          - { labels: '{alertname="AikvCopiesMissing"}', value: 1 }
          - { labels: '{alertname="AikvFrequentElections"}', value: 1 }
          - { labels: '{alertname="AikvCertificateExpires"}', value: 1 }
  # A server vanishes from the targets. Problems in other services are ignored.
  - interval: 1m
    input_series:
      - { series: 'aidb_ready{job="pods",instance="aikv"}', values: 1x10 }
      - { series: 'up{job="pods",instance="other"}', values: 0x30 }
      - { series: 'redis_master_link_up{job="pods",instance="other"}', values: 0x30 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="AikvAbsent"}', value: 1 }]
