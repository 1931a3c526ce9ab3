# Alert rules for Prometheus. Each description says what to do, and `manual` names the page with more.
# The scrape job is expected to be named `quorate`.
# Alerts about a whole cluster tell clusters apart by the labels `namespace` and `cluster`, if the targets have them.
# backup-alerts.yaml has the rules for `quorate backup run`.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#a-node-does-not-start
          summary: "{{ $labels.instance }} does not answer"
          description: Start the node again. After 5 minutes, its replicas are replaced by others.

      # Service discovery drops a node without an address, and then `up` has no value for it. A node does not count if it has no
      # replica, or if it leads no group and lacks leaders, as one with only read replicas does while all voters are down.
      - alert: QuorateClusterDown
        expr: >-
          (
          group by (job, namespace, cluster) (last_over_time(up{job="quorate"}[6h]))
          unless group by (job, namespace, cluster) (
          up{job="quorate"} == 1
          unless on (job, namespace, cluster, instance)
          (quorate_groups == 0 or (quorate_leaders == 0 and quorate_groups_without_leader > 0))
          )
          )
          or absent_over_time(up{job="quorate"}[6h])
        for: 1m
        labels: { severity: critical }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: No node of the cluster answers, or none that answers leads a group
          description: Start the nodes. If they are running, check the network and the targets of Prometheus.

      - alert: QuorateNodeSilent
        expr: max by (job, namespace, cluster) (quorate_nodes_silent) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: "{{ $value }} members of the cluster do not report"
          description: "`quorate node list` names them. Start them again, or replace them."

      - alert: QuorateReplicasMissing
        expr: max by (job, namespace, cluster) (quorate_groups_lacking_replicas) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: "{{ $value }} groups have fewer working replicas than their rules require"
          description: >-
            Stop no further node. `quorate placement status` shows repairs in progress, and `quorate shard explain` why a
            shard is not repaired. It may need another node.

      - alert: QuorateReadReplicasMissing
        expr: max by (job, namespace, cluster) (quorate_groups_lacking_read_replicas) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          manual: docs/read-replicas.md
          summary: "{{ $value }} groups have fewer working read replicas than their rules ask for"
          description: >-
            Reads may go to a distant node. `quorate placement status` shows copies in progress, and `quorate shard explain`
            why a shard gets no read replica. It may need another node with the label that the rule names.

      - alert: QuorateReadReplicaLags
        expr: max by (job, namespace, cluster) (quorate_read_replica_lag_entries) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          manual: docs/read-replicas.md
          summary: "A read replica lacks {{ $value }} log entries"
          description: >-
            Its follower reads return old values. `quorate shard list` names its node. Check the disk and the processors of
            that node, and the network between it and the leader.

      # The node measures the time. With `for`, two short elections that each meet a scrape would count as one long outage.
      - alert: QuorateWithoutLeader
        expr: quorate_groups_without_leader > 0 and quorate_without_leader_seconds > 10
        labels: { severity: critical }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: "{{ $value }} groups with a replica on {{ $labels.instance }} have no leader"
          description: >-
            Their keys cannot be written. `quorate status` names the groups. If a majority of their nodes is down, start
            these nodes. Otherwise check the network between the nodes.

      - alert: QuorateReplicaFailed
        expr: quorate_groups_failed > 0
        labels: { severity: critical }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: "{{ $value }} replicas on {{ $labels.instance }} have stopped"
          description: The log of the node says why. Restart the node.

      - alert: QuorateDiskSpaceLow
        expr: quorate_free_space_bytes < 1024 * 1024 * 1024
        for: 1m
        labels: { severity: critical }
        annotations:
          manual: docs/troubleshooting.md#the-disk-fills
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
          description: Below 256 MiB, the shards of this node refuse puts. Add disk space or nodes.

      - alert: QuorateDiskFullSoon
        expr: >-
          predict_linear(quorate_free_space_bytes[12h], 4 * 86400) < 0
          and quorate_free_space_bytes < 0.9 * max_over_time(quorate_free_space_bytes[12h])
        for: 1h
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#the-disk-fills
          summary: The disk of {{ $labels.instance }} will be full within 4 days
          description: An import can cause this too. Otherwise add disk space or nodes.

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.99, rate(quorate_log_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#writes-are-slow
          summary: "One of 100 syncs of the log on {{ $labels.instance }} takes more than {{ $value | humanizeDuration }}"
          description: Writes wait for these syncs. Check the disk, and what else uses it.

      # At least one failure in 10 seconds, so that a few failures on a nearly idle node raise no alert.
      - alert: QuorateRequestsFail
        expr: >-
          sum without (kind, outcome) (
          rate(quorate_requests_total{kind!~"raft|control", outcome=~"unavailable|unknown|timeout|internal"}[5m])
          )
          > 0.01 * sum without (kind, outcome) (rate(quorate_requests_total{kind!~"raft|control"}[5m]))
          > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: More than 1 % of the requests to {{ $labels.instance }} fail
          description: The errors of the clients say why. Check `quorate status` and the log.

      - alert: QuorateLeadersUnstable
        expr: rate(quorate_leader_changes_total[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: Leaders change all the time, as observed by {{ $labels.instance }}
          description: Check the round trips between the nodes, their timeouts, processors and disks.

      - alert: QuorateReplicaDiffers
        expr: increase(quorate_replica_differences_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          manual: docs/repair.md#comparison-of-replicas
          summary: A replica differed from the others of its shard
          description: It is rebuilt automatically. Check the disk of the node that the log names.

      - alert: QuorateScrubOverdue
        expr: quorate_scrub_age_seconds > 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          manual: docs/repair.md#comparison-of-replicas
          summary: "{{ $labels.instance }} has not compared all its stored data for {{ $value | humanizeDuration }}"
          description: >-
            Damaged data is found late. If the processors are busy, add processors or nodes. Otherwise raise
            `--scrub-bytes-per-second`.

      - alert: QuorateReplicaQuarantined
        expr: quorate_replicas_quarantined > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          manual: docs/repair.md#comparison-of-replicas
          summary: "{{ $value }} differing replicas on {{ $labels.instance }} are not rebuilt yet"
          description: The log of the node says why.

      - alert: QuorateRebuildStuck
        expr: quorate_rebuilds_stuck > 0
        labels: { severity: warning }
        annotations:
          manual: docs/repair.md#comparison-of-replicas
          summary: "{{ $value }} replicas on {{ $labels.instance }} fail to be rebuilt again and again"
          description: The log of the node says why.

      - alert: QuorateLimitReached
        expr: >-
          sum without (port) (rate(quorate_connections_refused_total{port!="http"}[5m])) > 0
          or rate(quorate_calls_refused_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          manual: docs/troubleshooting.md#requests-fail
          summary: "{{ $labels.instance }} refuses connections or requests"
          description: A limit of the node is reached. The errors of the clients and the log name it.

      # Some certificates last only a day. By default, cert-manager renews one when a third of its lifetime is left.
      - alert: QuorateCertificateExpires
        expr: quorate_certificate_expires_seconds < 21 * 86400 unless quorate_certificate_renewal_due == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          manual: docs/security.md#renew-certificates
          summary: "The certificate of {{ $labels.instance }} or its CA expires in {{ $value | humanizeDuration }}"
          description: Renew it.

      # The minimum, because a restarted node does not know which tokens are short-lived.
      - alert: QuorateTokenExpires
        expr: min by (job, namespace, cluster) (quorate_token_renewals_due) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          manual: docs/security.md#replace-a-token
          summary: The last token of a user expires soon or has expired
          description: "`quorate doctor` names the user. Replace the token, or revoke it if it is not needed."

      - alert: QuorateLogLinesDropped
        expr: rate(quorate_log_lines_dropped_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          manual: docs/observability.md#logs
          summary: Log lines of {{ $labels.instance }} are lost
          description: Its standard error is not read. Check the program that collects the logs.
