# Alert rules for `quorate backup run`. They fire when its metrics are missing, so load this file only if you run it.
# With `--prove never`, remove QuorateBackupUnproved.
#
# Each rule fires for a job that had the metrics within 6 hours, unless its time is at most two intervals old. The limit
# is at least 10 minutes, because the last scrape can be older than a short interval. A time in the future comes from a
# wrong clock, and must not silence the rule.
groups:
  - name: quorate-backup
    rules:
      - alert: QuorateBackupMissing
        expr: >-
          (
          group by (job, namespace, cluster) (last_over_time(quorate_backup_interval_seconds[6h]))
          unless abs(time() - max by (job, namespace, cluster) (quorate_backup_timestamp_seconds))
          <= clamp_min(2 * max by (job, namespace, cluster) (quorate_backup_interval_seconds), 600)
          )
          or absent_over_time(quorate_backup_interval_seconds[6h])
        for: 10m
        labels: { severity: warning }
        annotations:
          manual: docs/backup.md#schedule
          summary: There is no recent backup
          description: The log of `quorate backup run` says why. If it has no error, check the targets of Prometheus.

      # The time is that of the proved backup, so it is already old when a long proof ends.
      - alert: QuorateBackupUnproved
        expr: >-
          (
          group by (job, namespace, cluster) (last_over_time(quorate_backup_proof_interval_seconds[6h]))
          unless abs(time() - max by (job, namespace, cluster) (quorate_backup_proof_timestamp_seconds))
          <= clamp_min(2 * max by (job, namespace, cluster) (quorate_backup_proof_interval_seconds), 600)
          )
          or absent_over_time(quorate_backup_proof_interval_seconds[6h])
        for: 1h
        labels: { severity: warning }
        annotations:
          manual: docs/backup.md#proofs
          summary: No recent backup was proved to be restorable
          description: The log of `quorate backup run` says why. Check the free space in its `--prove-dir`.
