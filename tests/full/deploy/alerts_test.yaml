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
      - {series: 'quorate_store_bytes{job="q", instance="n1"}', values: "79x400"}
      - {series: 'quorate_store_quota_bytes{job="q", instance="n1"}', values: "100x400"}
      - {series: 'quorate_store_quota_exceeded{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_store_bytes{job="q", instance="no quota"}', values: "79x400"}
      - {series: 'quorate_store_quota_bytes{job="q", instance="no quota"}', values: "0x400"}
      - {series: 'quorate_disk_refusing_writes{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_last_backup_timestamp_seconds{job="q", instance="n1"}', values: "-86400x400"}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{job="q", instance="n1"}', values: "1296000x400"}
      - {series: 'quorate_tls_files_unusable{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_tls_handshakes_failed_total{job="q", instance="n1"}', values: "0+0.1x400"}
      - {series: 'quorate_access_refusals_total{job="q", instance="n1"}', values: "0+0.1x400"}
      - {series: 'quorate_transactions_oldest_unfinished_seconds{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_transactions_awaited_branches{job="q", instance="n1"}', values: "5x400"}
      - {series: 'quorate_transactions_oldest_unfinished_seconds{job="q", instance="nobody is awaited"}', values: "0+10x400"}
      - {series: 'quorate_transactions_heuristic_branches{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_transactions_ownerless_branches{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_sagas_runs{job="q", instance="n1", state="waiting"}', values: "40000x400"}
      - {series: 'quorate_sagas_runs{job="q", instance="n2", state="waiting"}', values: "40000x400"}
      - {series: 'quorate_sagas_runs{job="q", instance="n1", state="stuck"}', values: "0x400"}
      - {series: 'quorate_sagas_failing_runs{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_sagas_ownerless_runs{job="q", instance="n1"}', values: "0x400"}
      - {series: 'quorate_sagas_stalled_runs{job="q", instance="n1"}', values: "0x400"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[2h])', eval_time: 1h, exp_samples: []}

  - interval: 10s
    name: everything is wrong
    input_series:
      - {series: 'quorate_has_leader{job="q", instance="n1", group="default"}', values: "0x400"}
      - {series: 'quorate_spare_voters{job="q", instance="n1", group="default"}', values: "0x400"}
      - {series: 'quorate_leader_changes_total{job="q", instance="n1", group="default"}', values: "0x9 1x9 2x9 3x370"}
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
      - {series: 'quorate_alarm{job="q", instance="n1", kind="disk_stalled"}', values: "1x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="file_damaged"}', values: "1x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="log_incomplete"}', values: "1x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="node_cloned"}', values: "1x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="replica_diverged"}', values: "1x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="clock_skew"}', values: "1x400"}
      - {series: 'quorate_peer_reachable{job="q", instance="n1", peer="n2"}', values: "0x400"}
      - {series: 'quorate_up{job="q", instance="n2", node="n2"}', values: "1x400"}
      - {series: 'quorate_peer_reachable{job="peer is down", instance="n1", peer="n2"}', values: "0x400"}
      - {series: 'quorate_alarm{job="q", instance="n1", kind="loop_blocked"}', values: "1x400"}
      - {series: 'quorate_store_bytes{job="q", instance="n1"}', values: "100x400"}
      - {series: 'quorate_store_quota_bytes{job="q", instance="n1"}', values: "100x400"}
      - {series: 'quorate_store_quota_exceeded{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_disk_refusing_writes{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_last_backup_timestamp_seconds{job="q", instance="n1"}', values: "-93600x400"}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{job="q", instance="n1"}', values: "1123200x400"}
      - {series: 'quorate_tls_files_unusable{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_tls_handshakes_failed_total{job="q", instance="n1"}', values: "0+4x400"}
      - {series: 'quorate_access_refusals_total{job="q", instance="n1"}', values: "0+4x400"}
      - {series: 'quorate_transactions_oldest_unfinished_seconds{job="q", instance="n1"}', values: "0+10x400"}
      - {series: 'quorate_transactions_awaited_branches{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_transactions_ownerless_branches{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_sagas_runs{job="q", instance="n1", state="waiting"}', values: "40000x400"}
      - {series: 'quorate_sagas_runs{job="q", instance="n1", state="stuck"}', values: "1x400"}
      - {series: 'quorate_sagas_failing_runs{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_sagas_ownerless_runs{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_sagas_stalled_runs{job="q", instance="n1"}', values: "1x400"}
      - {series: 'quorate_transactions_heuristic_branches{job="heuristic", instance="n1"}', values: "1x400"}
    promql_expr_test:
      # Of the alerts that fire after an hour, the second at which each first fired: at no evaluation before it did.
      - expr: min by (alertname, job) (min_over_time(timestamp(ALERTS{alertstate="firing"})[1h:10s] offset 30m) and ALERTS)
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="QuorateAllNodesDown", job="quorate"}', value: 10}
          - {labels: '{alertname="QuorateDiskStalled", job="q"}', value: 60}
          - {labels: '{alertname="QuorateFileDamaged", job="q"}', value: 60}
          - {labels: '{alertname="QuorateLogIncomplete", job="q"}', value: 300}
          - {labels: '{alertname="QuorateNodeCloned", job="q"}', value: 60}
          - {labels: '{alertname="QuorateReplicaDiverged", job="q"}', value: 60}
          - {labels: '{alertname="QuorateClockSkew", job="q"}', value: 600}
          - {labels: '{alertname="QuorateLinkBroken", job="q"}', value: 300}
          - {labels: '{alertname="QuorateLoopBlocked", job="q"}', value: 0}
          - {labels: '{alertname="QuorateBehind", job="q"}', value: 120}  # the offset of 1m, then 1m
          - {labels: '{alertname="QuorateBranchesHaveNoOwner", job="q"}', value: 300}
          - {labels: '{alertname="QuorateCertificateEnds", job="q"}', value: 0}
          - {labels: '{alertname="QuorateCorruptFrames", job="q"}', value: 10}  # the first increase
          - {labels: '{alertname="QuorateDiskFull", job="q"}', value: 300}
          - {labels: '{alertname="QuorateHandshakesFail", job="q"}', value: 680}  # over 30 in 5m at 80 s, then 10m
          - {labels: '{alertname="QuorateLowOnDisk", job="q"}', value: 60}
          - {labels: '{alertname="QuorateManyLeaders", job="q"}', value: 300}  # the third change
          - {labels: '{alertname="QuorateNoBackup", job="q"}', value: 610}  # over 26 hours at 10 s, then 10m
          - {labels: '{alertname="QuorateNoLeader", job="q"}', value: 10}
          - {labels: '{alertname="QuorateNodeDown", job="quorate"}', value: 60}
          - {labels: '{alertname="QuorateNoneMayFail", job="q"}', value: 300}
          - {labels: '{alertname="QuorateQuotaExceeded", job="q"}', value: 0}
          - {labels: '{alertname="QuorateRequestsRefused", job="q"}', value: 680}  # over 30 in 5m at 80 s, then 10m
          - {labels: '{alertname="QuorateSagasStuck", job="q"}', value: 60}
          - {labels: '{alertname="QuorateSagaStepsFail", job="q"}', value: 300}
          - {labels: '{alertname="QuorateSagasHaveNoRunner", job="q"}', value: 300}
          - {labels: '{alertname="QuorateSagaStepsHang", job="q"}', value: 300}
          - {labels: '{alertname="QuorateSagasNearLimit", job="q"}', value: 300}
          - {labels: '{alertname="QuorateSlowDisk", job="q"}', value: 310}  # the first rate at 10 s, then 5m
          - {labels: '{alertname="QuorateStoreNearQuota", job="q"}', value: 300}
          - {labels: '{alertname="QuorateTlsFilesUnusable", job="q"}', value: 300}
          - {labels: '{alertname="QuorateTransactionsStuck", job="heuristic"}', value: 600}
          - {labels: '{alertname="QuorateTransactionsStuck", job="q"}', value: 1210}  # over 600 s old at 610 s, then 10m
          - {labels: '{alertname="QuorateWritesRefused", job="q"}', value: 0}
