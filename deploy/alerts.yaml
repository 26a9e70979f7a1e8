# Rules for Prometheus: what needs a person, and what to do about it. Name the file under `rule_files` in prometheus.yml.
# One job scrapes all nodes of one cluster, and has "quorate" in its name.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: max by (job, group) (quorate_has_leader) == 0
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: nobody leads group {{ $labels.group }}, so it takes no writes"
          action: "`quorate status` names the nodes that are missing. Start them."
          runbook: docs/operations/runbooks.md#no-leader

      - alert: QuorateNodeDown
        expr: up{job=~".*quorate.*"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: "Its log says why in its last line. If its disk is lost: `quorate member replace NAME`."
          runbook: docs/operations/runbooks.md#a-node-is-down

      - alert: QuorateNoneMayFail
        expr: max by (job, group) (quorate_spare_voters) < 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: 0 more may fail: the next failure stops group {{ $labels.group }}"
          action: "`quorate status` names who is down or behind, and the command that brings it back."
          runbook: docs/operations/runbooks.md#a-node-is-down

      - alert: QuorateManyLeaders
        expr: max by (job, group) (increase(quorate_leader_changes_total[1h])) >= 3
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }}: group {{ $labels.group }} changes its leader again and again"
          action: "Look for pauses of the machines and for slow disks; else set longer timings."
          runbook: docs/operations/runbooks.md#leaders-change-often

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_log_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: one write to its log in a hundred takes over 100 ms"
          action: "Move its data to a disk with fast syncs, or what else uses the disk elsewhere."
          runbook: docs/operations/runbooks.md#a-slow-disk

      # Nodes are scraped at different moments: without the offset, a busy cluster would always have one behind.
      - alert: QuorateBehind
        expr: max by (job, group) (quorate_commit_index offset 1m) - on (job, group) group_right () quorate_applied_index > 1000
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind in group {{ $labels.group }}, and does not count"
          action: "If it does not catch up: is it slower than the others, or its network?"
          runbook: docs/operations/runbooks.md#a-node-is-behind

      - alert: QuorateDiskFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.2
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: less than a fifth of its disk is free"
          action: "Make room, or a larger disk: below disk.reserve_mib a majority refuses new data."
          runbook: docs/operations/runbooks.md#low-on-disk

      - alert: QuorateCorruptFrames
        expr: increase(quorate_peer_frames_corrupt_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} gets damaged messages from other nodes"
          action: "Nothing is lost by it. Look for a faulty network card, or bad memory."
          runbook: docs/operations/runbooks.md#corrupt-frames

      - alert: QuorateAllNodesDown
        expr: max by (job) (up{job=~".*quorate.*"}) == 0
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: no node answers"
          action: "Start the nodes, or mend the network between them and Prometheus."
          runbook: docs/operations/runbooks.md#no-leader

      - alert: QuorateStoreNearQuota
        expr: quorate_store_bytes / (quorate_store_quota_bytes > 0) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: the store takes more than 80 % of the storage quota"
          action: "Delete data or give the nodes more memory, before writes are refused."
          runbook: docs/operations/runbooks.md#the-storage-quota-is-exceeded

      - alert: QuorateQuotaExceeded
        expr: max by (job) (quorate_store_quota_exceeded) == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: the storage quota is exceeded, so writes that add data are refused"
          action: "Delete data or give the nodes more memory. Writes resume without further action."
          runbook: docs/operations/runbooks.md#the-storage-quota-is-exceeded

      - alert: QuorateLowOnDisk
        expr: quorate_disk_low == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has less free space than its reserve"
          action: "`quorate status` names the directory. Make room: it ends by itself."
          runbook: docs/operations/runbooks.md#low-on-disk

      - alert: QuorateWritesRefused
        expr: max by (job, group) (quorate_disk_refusing_writes) == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: a majority is low on disk, so group {{ $labels.group }} takes no new data"
          action: "Make room, or delete keys: it ends by itself."
          runbook: docs/operations/runbooks.md#low-on-disk

      - alert: QuorateNoBackup
        expr: time() - max by (job) (quorate_last_backup_timestamp_seconds) > 26 * 3600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }}: no backup for 26 hours"
          action: "Run `quorate backup FILE`, and see why the daily one fails."
          runbook: docs/operations/runbooks.md#no-recent-backup

      - alert: QuorateCertificateEnds
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: a certificate ends within 14 days"
          action: "Replace the files; the node needs no restart."
          runbook: docs/operations/runbooks.md#a-certificate-ends

      - alert: QuorateTlsFilesUnusable
        expr: quorate_tls_files_unusable == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files, and would not start with them"
          action: "Its log says which file is wrong. Do not restart it before that is mended."
          runbook: docs/operations/runbooks.md#tls-files-are-unusable

      - alert: QuorateHandshakesFail
        expr: sum by (job, instance) (rate(quorate_tls_handshakes_failed_total[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: TLS handshakes keep failing"
          action: "Its log has address and reason."
          runbook: docs/operations/runbooks.md#handshakes-fail

      - alert: QuorateRequestsRefused
        expr: sum by (job) (rate(quorate_access_refusals_total[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }}: requests keep being refused for want of rights"
          action: "`quorate access refused` says whose."
          runbook: docs/operations/runbooks.md#requests-are-refused

      - alert: QuorateTransactionsStuck
        expr: max by (job) (quorate_transactions_heuristic_branches) > 0 or max by (job) (quorate_transactions_oldest_unfinished_seconds > 600 and on (job, instance) quorate_transactions_awaited_branches > 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }}: transactions are decided and do not finish"
          action: "`quorate transactions` says who is awaited."
          runbook: docs/operations/runbooks.md#transactions-do-not-finish
