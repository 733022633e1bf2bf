# Alerts for lastgood clusters. Give each cluster its own scrape job, with a name that begins with `lastgood`.
#
# The `for` durations are long enough to ignore a node restart, including an image rebuild or a reboot. `critical` means
# that writes have stopped or data is at risk. Other alerts can wait until morning.
groups:
  - name: lastgood
    rules:
      # ---------------------------------------------------------------- snapshots, rollbacks and memory
      # A snapshot is a single log entry. Above 0.5 s, it takes longer than a leader election.
      - alert: LastgoodSnapshotsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(sync_snapshot_latency_seconds_bucket{status="ok"}[10m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots of {{ $labels.job }} take {{ $value | humanizeDuration }}"
          description: >-
            This is the 99th percentile latency on {{ $labels.instance }}. Check for a slow disk or excessive write
            load. See docs/troubleshooting.md#writes-and-snapshots-are-slow
      # The metric covers five minutes, so a single failure, for example during an election, expires before `for` does.
      - alert: LastgoodRollbacksFail
        expr: sync_rollback_success_rate < 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Rollbacks are failing on {{ $labels.job }}"
          description: >-
            Only {{ $value | humanizePercentage }} of the rollbacks on {{ $labels.instance }} succeeded in the last five
            minutes. The error responses give the reasons. See docs/troubleshooting.md#requests-fail
      # File-backed pages are excluded because the kernel can reclaim them. The headroom is for temporary state copies.
      - alert: LastgoodMemoryHigh
        expr: lastgood_memory_private_bytes / lastgood_memory_limit_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: >-
            The kernel kills a node that runs out of memory. The figure includes its sandboxes, whose requests fail
            first. Add memory or delete snapshots. See docs/limits.md#memory

      # ---------------------------------------------------------------- the cluster
      # Without targets, as when service discovery finds no pods, none of the other alerts can fire.
      - alert: LastgoodNoTargets
        expr: absent(up{job=~"lastgood.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no lastgood nodes to scrape"
          description: >-
            Check that the nodes exist, that service discovery finds them, and that the name of their job begins with
            `lastgood`. See docs/monitoring.md#prometheus-and-grafana
      - alert: LastgoodNodeNotReady
        expr: up{job=~"lastgood.*"} == 0 or lastgood_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or not ready"
          description: >-
            Request /readyz to see which check fails. If the node does not respond, read the last line of its log. See
            docs/troubleshooting.md#a-node-is-not-ready
      # An election takes half a second. A node that does not respond counts as having no leader.
      - alert: LastgoodNoLeader
        expr: max by (job) (lastgood_has_leader or up{job=~"lastgood.*"} == 0) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept writes"
          description: >-
            Start the nodes that are down, and check the network between them. See
            docs/recovery.md#a-majority-is-lost
      # Nodes of the old cluster halt automatically within seconds unless they have accepted a write since startup.
      - alert: LastgoodTwoClusters
        expr: lastgood_other_clusters > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} and a cluster related to it by `lastgood recover` are both running"
          description: >-
            Both clusters accept writes, but you can keep only one. `lastgood status` identifies the other cluster. See
            docs/recovery.md#two-clusters-run
      # Evaluated on the leader. Clusters of one or two nodes are always at risk, so the rule requires a missing voter.
      - alert: LastgoodQuorumAtRisk
        expr: >-
          lastgood_raft_voters_reachable < lastgood_raft_voters
          and 2 * (lastgood_raft_voters_reachable - 1) <= lastgood_raft_voters
          and lastgood_raft_is_leader == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} will lose quorum if one more node fails"
          description: >-
            Only {{ $value }} voters are reachable. Start the others, or replace those that are lost. See
            docs/troubleshooting.md#a-node-is-lost
      - alert: LastgoodStatesDiffer
        expr: increase(lastgood_audits_diverged_total[1d]) > 0 or increase(lastgood_audits_undecided_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $labels.instance }} diverged from other nodes"
          description: >-
            If a majority agrees, the node replaces its state with theirs. Test its memory. If its log contains
            audit.no_majority, compare the nodes manually. See docs/troubleshooting.md#files-are-damaged
      # Two weeks leave enough time to renew the certificate during working hours.
      - alert: LastgoodCertificateExpires
        expr: lastgood_tls_certificate_expires_seconds > 0 and lastgood_tls_certificate_expires_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within two weeks"
          description: >-
            Clients and other nodes will reject the expired certificate. Renew it; no restart is needed. See
            docs/operations.md#certificates-and-tokens

      # Compared with the Prometheus clock. Nodes agree on time through the log, but certificate checks and displayed
      # times use the local clock.
      - alert: LastgoodClockWrong
        expr: abs(lastgood_clock_seconds - timestamp(lastgood_clock_seconds)) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off"
          description: >-
            Check its time service (chronyc tracking, timedatectl). If all nodes are affected, check the clock of the
            Prometheus server. See docs/troubleshooting.md#a-clock-is-wrong

      # A script with a wrong token causes a few refusals. Token guessing or a revoked token still in use causes many.
      - alert: LastgoodStrangersRefused
        expr: sum by (job) (increase(lastgood_unauthorized_total[5m]) + increase(lastgood_forbidden_by_role_total[5m])) > 100
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refused {{ $value | humanize }} unauthorized requests in five minutes"
          description: >-
            The request.refused events in the node logs identify the token, program and address. See
            docs/monitoring.md#auditing

      # ---------------------------------------------------------------- disks and writes
      # A sync normally takes milliseconds. Every write waits for one, and at 0.1 s heartbeats (50 ms) are delayed too.
      - alert: LastgoodSyncsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(lastgood_journal_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync"
          description: >-
            Every write waits for a quorum to sync to disk. Check for other programs that write to this disk. See
            docs/troubleshooting.md#writes-and-snapshots-are-slow
      # The histogram above counts only syncs that have returned.
      - alert: LastgoodSyncHung
        expr: lastgood_disk_sync_running_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A disk sync on {{ $labels.instance }} has been running for {{ $value | humanizeDuration }}"
          description: >-
            The node cannot store data until the sync returns. /readyz names the file. Check the volume and the kernel
            log. See docs/troubleshooting.md#a-disk-hangs
      # Writes are refused once the queueing delay reaches 0.5 s (queue_age_ms_max).
      - alert: LastgoodCommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(lastgood_commit_latency_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes of {{ $labels.job }} take {{ $value | humanizeDuration }}"
          description: >-
            Disks or the network are slow, or clients write more than the cluster can store. See
            docs/troubleshooting.md#writes-and-snapshots-are-slow
      # Fires immediately. A leader with a full disk transfers leadership, so too few nodes have free disk space.
      - alert: LastgoodWritesRefused
        expr: increase(lastgood_refused_full_total[2m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes: disks or the key-value store are full"
          description: >-
            Run lastgood status to see what is full. Free disk space, or delete snapshots, spaces or keys. See
            docs/troubleshooting.md#a-disk-is-full
      # Writes continue while a quorum has disk space, but this node cannot take the place of one that fails.
      - alert: LastgoodDiskFull
        expr: lastgood_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            The node cannot store writes. Free disk space before another node restarts or fails. See
            docs/troubleshooting.md#a-disk-is-full
      - alert: LastgoodDiskLow
        expr: lastgood_disk_free_ratio < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          description: >-
            Writes are refused when the leader's disk is full. Enlarge the disk or remove unrelated files. Deleting
            spaces and snapshots frees space only for reuse by lastgood. See docs/limits.md#disk-space
      # Set the three `hours * 3600` terms to the retention you need for every change, second and minute. Most damage is
      # noticed within an hour. The node with the most history counts, because the others query it. `offset` gives a
      # cluster upgraded from 0.5.0 an hour to collect individual changes.
      - alert: LastgoodArchiveShort
        expr: >-
          (max by (job) (lastgood_archive_changes_seconds and lastgood_archive_changes_seconds offset 1h) < 1 * 3600
          or max by (job) (lastgood_archive_seconds) < 1 * 3600
          or max by (job) (lastgood_archive_minutes_seconds) < 1 * 3600)
          and max by (job) (lastgood_archive_bytes) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} retains only {{ $value | humanizeDuration }} of history at the required resolution"
          description: >-
            Run lastgood status to see the current retention and the reason for it. If the archive is full, increase
            archive_bytes or reduce the write volume. See docs/history.md#retention
      - alert: LastgoodArchiveStalled
        expr: lastgood_archive_stalled == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.instance }} has stopped advancing"
          description: >-
            The node does not record new history, so recent changes may be impossible to undo. Run lastgood status to
            see the reason. See docs/troubleshooting.md#history-is-incomplete
      # A large archive can take hours to copy, so a node that is still receiving history does not count.
      - alert: LastgoodHistoryIncomplete
        expr: lastgood_history_incomplete == 1 unless increase(lastgood_history_received_bytes_total[5m]) > 2 ^ 20
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks history and is not making progress in copying it"
          description: >-
            Run lastgood status to see the reason. Do not replace other members or their volumes until the history is
            complete. See docs/troubleshooting.md#history-is-incomplete
      - alert: LastgoodHistoryLost
        expr: increase(lastgood_archive_losses_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost history before its retention period ended"
          description: >-
            Other nodes may still have this history. The log event archive.history_lost reports the space, the period
            and the reason. See docs/history.md#retention
      # Nodes repair pages automatically, so this is not urgent. The alert stays active for a day so that it is noticed.
      - alert: LastgoodDataRots
        expr: >-
          increase(lastgood_pages_found_rotten_total[1d]) > 0 or lastgood_pages_rotten > 0 or lastgood_scrub_damages > 0
        labels: {severity: warning}
        annotations:
          summary: "Corrupt data was found on the disk of {{ $labels.instance }}"
          description: >-
            Pages are repaired automatically from other nodes. Run lastgood verify to check for remaining corruption,
            and replace the disk. See docs/troubleshooting.md#files-are-damaged
      # The threshold is one day plus two hours for the run. Raise it if runs are less frequent than daily. The four
      # conditions keep a working schedule from hiding a failing one:
      # 1. There has been neither a backup nor a cluster save. Clusters younger than the threshold are exempt.
      # 2. Backups have stopped. A run may be reported to any node, which forgets it on restart.
      # 3. Repeated backups of a prefix have stopped.
      # 4. Cluster saves have stopped. The nodes remember the last one across restarts.
      - alert: LastgoodBackupTooOld
        expr: >-
          (time() - max by (job) (max_over_time(lastgood_backup_finished_seconds[26h])) > 26 * 3600
          and max by (job) (lastgood_ready offset 26h)
          unless max by (job) (max_over_time(lastgood_cluster_save_finished_seconds[26h])) > 0)
          or
          (time() - max by (job) (max_over_time(lastgood_backup_finished_seconds[26h])) > 26 * 3600
          and max by (job) (max_over_time(lastgood_backup_finished_seconds[14d:30m])) > 0)
          or
          (time() - max by (job, prefix) (max_over_time(lastgood_backup_finished_seconds[14d:30m])) > 26 * 3600
          and max by (job, prefix) (max_over_time(lastgood_backup_finished_seconds[14d:30m]))
          > min by (job, prefix) (min_over_time((lastgood_backup_finished_seconds > 0)[14d:30m])))
          or
          label_replace(
          time() - (max by (job) (max_over_time(lastgood_cluster_save_finished_seconds[26h])) > 0) > 26 * 3600,
          "kind", "cluster save", "", "")
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.job }} has had no complete
            {{ or $labels.kind "backup of all spaces" }}{{ with $labels.prefix }} {{ . }}*{{ end }} for 26 hours
          description: >-
            Run lastgood backup run or lastgood cluster save manually to see why it fails, and check its schedule.
            See docs/cluster-saves.md#monitor and docs/backup.md#run
