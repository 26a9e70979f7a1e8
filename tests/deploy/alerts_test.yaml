# Read by `promtool test rules`: what each alert needs, and what it does not take for trouble.
rule_files: [RULES]
evaluation_interval: 10s
tests:
  - interval: 10s
    name: nothing is wrong
    input_series:
      - {series: 'quorate_has_leader{job="q", instance="n1", group="default"}', values: "1x400"}
      - {series: 'quorate_spare_voters{job="q", instance="n1", group="default"}', values: "1x400"}
      - {series: 'quorate_leader_changes_total{job="q", instance="n1", group="default"}', values: "1x200 2x200"}
      - {series: 'quorate_commit_index{job="q", instance="n1", group="default"}', values: "0+500x400"}
      - {series: 'quorate_applied_index{job="q", instance="n1", group="default"}', values: "0+500x400"}
      - {series: 'quorate_disk_free_bytes{job="q", instance="n1"}', values: "50x400"}
      - {series: 'quorate_disk_size_bytes{job="q", instance="n1"}', values: "100x400"}
      - {series: 'quorate_applied_index{job="q", instance="scraped earlier", group="default"}', values: "-1500+500x400"}
      - {series: 'up{job="quorate", instance="n1"}', values: "1x400"}
      - {series: 'quorate_disk_low{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_disk_refusing_writes{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_last_backup_timestamp_seconds{job="q", instance="n1"}', values: "-86400x400"}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{job="q", instance="n1"}', values: "1296000x400"}
      - {series: 'quorate_tls_files_unusable{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_tls_handshakes_failed_total{job="q", instance="n1"}', values: "0+0.1x400"}
      - {series: 'quorate_access_refusals_total{job="q", instance="n1"}', values: "0+0.1x400"}
      - {series: 'quorate_transactions_oldest_unfinished_seconds{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_transactions_awaited_branches{job="q", instance="n1"}', values: "5x400"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 1h, exp_samples: []}

  - interval: 10s
    name: everything is wrong
    input_series:
      - {series: 'quorate_has_leader{job="q", instance="n1", group="default"}', values: "0x400"}
      - {series: 'quorate_spare_voters{job="q", instance="n1", group="default"}', values: "0x400"}
      - {series: 'quorate_leader_changes_total{job="q", instance="n1", group="default"}', values: "0+0.1x400"}
      - {series: 'quorate_commit_index{job="q", instance="n1", group="default"}', values: "5000x400"}
      - {series: 'quorate_applied_index{job="q", instance="n2", group="default"}', values: "10x400"}
      - {series: 'quorate_disk_free_bytes{job="q", instance="n1"}', values: "10x400"}
      - {series: 'quorate_disk_size_bytes{job="q", instance="n1"}', values: "100x400"}
      - {series: 'quorate_peer_frames_corrupt_total{job="q", instance="n1"}', values: "0+1x400"}
      - {series: 'up{job="quorate", instance="n3"}', values: "0x400"}
      - {series: 'quorate_log_sync_duration_seconds_bucket{job="q", instance="n1", le="0.1"}', values: "0x400"}
      - {series: 'quorate_log_sync_duration_seconds_bucket{job="q", instance="n1", le="1"}', values: "0+10x400"}
      - {series: 'quorate_log_sync_duration_seconds_bucket{job="q", instance="n1", le="+Inf"}', values: "0+10x400"}
      - {series: 'quorate_disk_low{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_disk_refusing_writes{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_last_backup_timestamp_seconds{job="q", instance="n1"}', values: "-93600x400"}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{job="q", instance="n1"}', values: "1123200x400"}
      - {series: 'quorate_tls_files_unusable{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_tls_handshakes_failed_total{job="q", instance="n1"}', values: "0+5x400"}
      - {series: 'quorate_access_refusals_total{job="q", instance="n1"}', values: "0+5x400"}
      - {series: 'quorate_transactions_oldest_unfinished_seconds{job="q", instance="n1"}', values: "0+10x400"}
      - {series: 'quorate_transactions_awaited_branches{job="q", instance="n1"}', values: "1x400"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="QuorateAllNodesDown"}', value: 1}
          - {labels: '{alertname="QuorateBehind"}', value: 1}
          - {labels: '{alertname="QuorateCertificateEnds"}', value: 1}
          - {labels: '{alertname="QuorateCorruptFrames"}', value: 1}
          - {labels: '{alertname="QuorateDiskFull"}', value: 1}
          - {labels: '{alertname="QuorateHandshakesFail"}', value: 1}
          - {labels: '{alertname="QuorateLowOnDisk"}', value: 1}
          - {labels: '{alertname="QuorateManyLeaders"}', value: 1}
          - {labels: '{alertname="QuorateNoBackup"}', value: 1}
          - {labels: '{alertname="QuorateNoLeader"}', value: 1}
          - {labels: '{alertname="QuorateNodeDown"}', value: 1}
          - {labels: '{alertname="QuorateNoneMayFail"}', value: 1}
          - {labels: '{alertname="QuorateRequestsRefused"}', value: 1}
          - {labels: '{alertname="QuorateSlowDisk"}', value: 1}
          - {labels: '{alertname="QuorateTlsFilesUnusable"}', value: 1}
          - {labels: '{alertname="QuorateTransactionsStuck"}', value: 1}
          - {labels: '{alertname="QuorateWritesRefused"}', value: 1}
