# promtool test rules deploy/monitoring/alerts-test.yaml
rule_files: [alerts.yaml, backup-alerts.yaml]
evaluation_interval: 10s

tests:
  - name: a group without a leader is reported after 10 seconds, and not during elections
    interval: 5s
    input_series:
      - series: quorate_groups_without_leader{job="quorate", instance="n1"}
        values: 0 0 1 1 1 1 2x10
      - series: quorate_without_leader_seconds{job="quorate", instance="n1"}
        values: 0 0 2 2 3 2 2+5x10
    alert_rule_test:
      - eval_time: 30s
        alertname: QuorateWithoutLeader
      - eval_time: 1m
        alertname: QuorateWithoutLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: quorate, instance: n1 }
            exp_annotations:
              manual: docs/troubleshooting.md#requests-fail
              summary: 2 groups with a replica on n1 have no leader
              description: >-
                Their keys cannot be written. `quorate status` names the groups. If a majority of their nodes is down,
                start these nodes. Otherwise check the network between the nodes.

  - name: a disk that fills steadily is reported days before it is full, and one that is in use is not
    interval: 1m
    input_series:
      - series: quorate_free_space_bytes{instance="fills"}
        values: 100000000000-50000000x300
      - series: quorate_free_space_bytes{instance="stays"}
        values: 100000000000-100000x300
    alert_rule_test:
      - eval_time: 5h
        alertname: QuorateDiskFullSoon
        exp_alerts:
          - exp_labels: { severity: warning, instance: fills }
            exp_annotations:
              manual: docs/troubleshooting.md#the-disk-fills
              summary: The disk of fills will be full within 4 days
              description: An import can cause this too. Otherwise add disk space or nodes.

  - name: invalid requests, requests of nodes and rare failures raise no alert
    interval: 30s
    input_series:
      - series: quorate_requests_total{instance="n1", kind="write", outcome="done"}
        values: 0+3000x40
      - series: quorate_requests_total{instance="n1", kind="write", outcome="invalid"}
        values: 0+3000x40
      - series: quorate_requests_total{instance="n1", kind="raft", outcome="unavailable"}
        values: 0+3000x40
      - series: quorate_requests_total{instance="idle", kind="write", outcome="timeout"}
        values: 0+1x40
      - series: quorate_requests_total{namespace="other", instance="n2", kind="write", outcome="done"}
        values: 0+300000x40
      - series: quorate_requests_total{namespace="shop", instance="n2", kind="write", outcome="done"}
        values: 0+3000x40
      - series: quorate_requests_total{namespace="shop", instance="n2", kind="write", outcome="unavailable"}
        values: 0+300x40
    alert_rule_test:
      - eval_time: 15m
        alertname: QuorateRequestsFail
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, instance: n2 }
            exp_annotations:
              manual: docs/troubleshooting.md#requests-fail
              summary: More than 1 % of the requests to n2 fail
              description: The errors of the clients say why. Check `quorate status` and the log.

  - name: a cluster is down when its nodes do not answer or have no addresses, also beside a healthy one
    interval: 30s
    input_series:
      - series: up{job="quorate", namespace="healthy", instance="n1"}
        values: 1x20
      - series: up{job="quorate", namespace="healthy", instance="n2"}
        values: 0x20
      - series: up{job="quorate", namespace="down", instance="n1"}
        values: 1 1 0x20
      - series: up{job="quorate", namespace="gone", instance="n1"}
        values: 1 1 stale
    alert_rule_test:
      - eval_time: 1m
        alertname: QuorateClusterDown
      - eval_time: 3m
        alertname: QuorateClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: quorate, namespace: down }
            exp_annotations: &down
              manual: docs/troubleshooting.md#requests-fail
              summary: No node of the cluster answers, or none that answers leads a group
              description: Start the nodes. If they are running, check the network and the targets of Prometheus.
          - exp_labels: { severity: critical, job: quorate, namespace: gone }
            exp_annotations: *down

  - name: a cluster is down when only nodes without voters answer, and not when it has lost one shard or has its leaders elsewhere
    interval: 30s
    input_series:
      - series: up{job="quorate", namespace="down", instance="reader"}
        values: 1x10
      - series: quorate_groups{job="quorate", namespace="down", instance="reader"}
        values: 3x10
      - series: quorate_leaders{job="quorate", namespace="down", instance="reader"}
        values: 0x10
      - series: quorate_groups_without_leader{job="quorate", namespace="down", instance="reader"}
        values: 3x10
      - series: up{job="quorate", namespace="down", instance="empty"}
        values: 1x10
      - series: quorate_groups{job="quorate", namespace="down", instance="empty"}
        values: 0x10
      - series: quorate_leaders{job="quorate", namespace="down", instance="empty"}
        values: 0x10
      - series: quorate_groups_without_leader{job="quorate", namespace="down", instance="empty"}
        values: 0x10
      - series: up{job="quorate", namespace="one-shard", instance="n1"}
        values: 1x10
      - series: quorate_groups{job="quorate", namespace="one-shard", instance="n1"}
        values: 3x10
      - series: quorate_leaders{job="quorate", namespace="one-shard", instance="n1"}
        values: 2x10
      - series: quorate_groups_without_leader{job="quorate", namespace="one-shard", instance="n1"}
        values: 1x10
      - series: up{job="quorate", namespace="elsewhere", instance="reader"}
        values: 1x10
      - series: quorate_groups{job="quorate", namespace="elsewhere", instance="reader"}
        values: 3x10
      - series: quorate_leaders{job="quorate", namespace="elsewhere", instance="reader"}
        values: 0x10
      - series: quorate_groups_without_leader{job="quorate", namespace="elsewhere", instance="reader"}
        values: 0x10
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: quorate, namespace: down }
            exp_annotations: *down

  - name: a certificate is reported after its renewal is overdue
    interval: 1m
    input_series:
      - series: quorate_certificate_expires_seconds{instance="due"}
        values: 2505600x70
      - series: quorate_certificate_expires_seconds{instance="overdue"}
        values: 1728000x70
      - series: quorate_certificate_expires_seconds{instance="daily"}
        values: 80000x70
      - series: quorate_certificate_renewal_due{instance="daily"}
        values: 0x70
    alert_rule_test:
      - eval_time: 50m
        alertname: QuorateCertificateExpires
      - eval_time: 65m
        alertname: QuorateCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, instance: overdue }
            exp_annotations:
              manual: docs/security.md#renew-certificates
              summary: The certificate of overdue or its CA expires in 20d 0h 0m 0s
              description: Renew it.

  - name: a token is reported once for its cluster, when all nodes find it due
    interval: 1m
    input_series:
      - series: quorate_token_renewals_due{job="quorate", instance="restarted"}
        values: 1x20 0x10
      - series: quorate_token_renewals_due{job="quorate", instance="n2"}
        values: 0x10 1x9 0x10
    alert_rule_test:
      - eval_time: 9m
        alertname: QuorateTokenExpires
      - eval_time: 15m
        alertname: QuorateTokenExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate }
            exp_annotations:
              manual: docs/security.md#replace-a-token
              summary: The last token of a user expires soon or has expired
              description: "`quorate doctor` names the user. Replace the token, or revoke it if it is not needed."
      - eval_time: 25m
        alertname: QuorateTokenExpires

  - name: a cluster is down when Prometheus has no target at all
    interval: 30s
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: quorate }
            exp_annotations: *down

  - name: a silent member and missing replicas are reported, also when the leader of placement changes
    interval: 30s
    input_series:
      - series: quorate_nodes_silent{job="quorate", instance="n1"}
        values: 1 1 0x40
      - series: quorate_nodes_silent{job="quorate", instance="n2"}
        values: 0 0 1x40
      - series: quorate_groups_lacking_replicas{job="quorate", instance="n1"}
        values: 5 5 0x40
      - series: quorate_groups_lacking_replicas{job="quorate", instance="n2"}
        values: 0 0 5x40
    alert_rule_test:
      - eval_time: 70s
        alertname: QuorateNodeSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate }
            exp_annotations:
              manual: docs/troubleshooting.md#requests-fail
              summary: 1 members of the cluster do not report
              description: "`quorate node list` names them. Start them again, or replace them."
      - eval_time: 10m
        alertname: QuorateReplicasMissing
      - eval_time: 15m10s
        alertname: QuorateReplicasMissing
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate }
            exp_annotations:
              manual: docs/troubleshooting.md#requests-fail
              summary: 5 groups have fewer working replicas than their rules require
              description: >-
                Stop no further node. `quorate placement status` shows repairs in progress, and `quorate shard explain` why a
                shard is not repaired. It may need another node.

  - name: missing read replicas are reported after 30 minutes, also when the leader of placement changes
    interval: 1m
    input_series:
      - series: quorate_groups_lacking_read_replicas{job="quorate", cluster="lacks", instance="n1"}
        values: 2x9 0x30
      - series: quorate_groups_lacking_read_replicas{job="quorate", cluster="lacks", instance="n2"}
        values: 0x9 2x30
      - series: quorate_groups_lacking_read_replicas{job="quorate", cluster="filled", instance="n3"}
        values: 5x24 0x15
    alert_rule_test:
      - eval_time: 29m
        alertname: QuorateReadReplicasMissing
      - eval_time: 31m
        alertname: QuorateReadReplicasMissing
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate, cluster: lacks }
            exp_annotations:
              manual: docs/read-replicas.md
              summary: 2 groups have fewer working read replicas than their rules ask for
              description: >-
                Reads may go to a distant node. `quorate placement status` shows copies in progress, and `quorate shard explain`
                why a shard gets no read replica. It may need another node with the label that the rule names.

  - name: a read replica is reported after 10 minutes above 10,000 entries of lag, also when the leader of placement changes
    interval: 1m
    input_series:
      - series: quorate_read_replica_lag_entries{job="quorate", cluster="lags", instance="n1"}
        values: 10001x4 0x10
      - series: quorate_read_replica_lag_entries{job="quorate", cluster="lags", instance="n2"}
        values: 0x4 10001x10
      - series: quorate_read_replica_lag_entries{job="quorate", cluster="at-limit", instance="n3"}
        values: 10000x15
      - series: quorate_read_replica_lag_entries{job="quorate", cluster="catches-up", instance="n4"}
        values: 50000-5000x10 0x4
    alert_rule_test:
      - eval_time: 9m
        alertname: QuorateReadReplicaLags
      - eval_time: 11m
        alertname: QuorateReadReplicaLags
        exp_alerts:
          - exp_labels: { severity: warning, job: quorate, cluster: lags }
            exp_annotations:
              manual: docs/read-replicas.md
              summary: A read replica lacks 10001 log entries
              description: >-
                Its follower reads return old values. `quorate shard list` names its node. Check the disk and the processors of
                that node, and the network between it and the leader.

  - name: backups are missing after two intervals, but not earlier than after 10 minutes
    interval: 1m
    input_series:
      - series: quorate_backup_interval_seconds{cluster="works"}
        values: 300x180
      - series: quorate_backup_timestamp_seconds{cluster="works"}
        values: 0+60x180
      - series: quorate_backup_interval_seconds{cluster="frequent"}
        values: 10x180
      - series: quorate_backup_timestamp_seconds{cluster="frequent"}
        values: -120+60x180
      - series: quorate_backup_interval_seconds{cluster="fails"}
        values: 3600x180
      - series: quorate_backup_timestamp_seconds{cluster="fails"}
        values: 0x180
    alert_rule_test:
      - eval_time: 2h9m
        alertname: QuorateBackupMissing
      - eval_time: 2h11m
        alertname: QuorateBackupMissing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: fails }
            exp_annotations: &missing
              manual: docs/backup.md#schedule
              summary: There is no recent backup
              description: The log of `quorate backup run` says why. If it has no error, check the targets of Prometheus.

  - name: backups are missing when their metrics end, but not when another pod continues them
    interval: 1m
    input_series:
      - series: quorate_backup_interval_seconds{cluster="restarts", instance="old"}
        values: 300 stale
      - series: quorate_backup_timestamp_seconds{cluster="restarts", instance="old"}
        values: 0 stale
      - series: quorate_backup_interval_seconds{cluster="restarts", instance="new"}
        values: _x5 300x20
      - series: quorate_backup_timestamp_seconds{cluster="restarts", instance="new"}
        values: _x5 300+60x20
      - series: quorate_backup_interval_seconds{cluster="gone"}
        values: 86400 stale
      - series: quorate_backup_timestamp_seconds{cluster="gone"}
        values: 0 stale
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateBackupMissing
      - eval_time: 15m
        alertname: QuorateBackupMissing
        exp_alerts:
          - exp_labels: { severity: warning, cluster: gone }
            exp_annotations: *missing

  - name: a proof is missing after two of its intervals, while backups continue
    interval: 1m
    input_series:
      - series: quorate_backup_interval_seconds{cluster="fails"}
        values: 300x200
      - series: quorate_backup_timestamp_seconds{cluster="fails"}
        values: 0+60x200
      - series: quorate_backup_proof_interval_seconds{cluster="fails"}
        values: 3600x200
      - series: quorate_backup_proof_timestamp_seconds{cluster="fails"}
        values: 0x200
      - series: quorate_backup_proof_interval_seconds{cluster="frequent"}
        values: 10x200
      - series: quorate_backup_proof_timestamp_seconds{cluster="frequent"}
        values: -120+60x200
    alert_rule_test:
      - eval_time: 2h59m
        alertname: QuorateBackupUnproved
      - eval_time: 3h1m
        alertname: QuorateBackupMissing
      - eval_time: 3h1m
        alertname: QuorateBackupUnproved
        exp_alerts:
          - exp_labels: { severity: warning, cluster: fails }
            exp_annotations: &unproved
              manual: docs/backup.md#proofs
              summary: No recent backup was proved to be restorable
              description: The log of `quorate backup run` says why. Check the free space in its `--prove-dir`.

  - name: backups and proofs are missing when Prometheus has never seen their metrics
    interval: 1m
    alert_rule_test:
      - eval_time: 11m
        alertname: QuorateBackupMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: *missing
      - eval_time: 61m
        alertname: QuorateBackupUnproved
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: *unproved
