# Alerts for clusters of lastgood. Each cluster is a scrape job of its own, whose name begins with `lastgood`.
#
# A node restarts within seconds, and within minutes if its image is built anew or its machine boots. What that causes
# ends before `for` does. `critical` is for what stops writes or data at risk; the rest can wait until morning.
groups:
  - name: lastgood
    rules:
      # ---------------------------------------------------------------- the golden triangle
      # A snapshot is one entry of the log. Over 0.5 s it waits longer than an election takes.
      - alert: LastgoodSnapshotsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(sync_snapshot_latency_seconds_bucket{status="ok"}[10m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots of {{ $labels.job }} take {{ $value | humanizeDuration }}"
          description: >-
            One in a hundred takes so long on {{ $labels.instance }}. Look for a slow disk, or too many writes. See
            docs/troubleshooting.md#writes-and-snapshots-are-slow
      # The metric covers five minutes, so a single failure, as during an election, is forgotten when `for` ends.
      - alert: LastgoodRollbacksFail
        expr: sync_rollback_success_rate < 0.9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Rollbacks of {{ $labels.job }} fail"
          description: >-
            Only {{ $value | humanizePercentage }} of those that {{ $labels.instance }} tried in five minutes succeeded.
            The answers to clients say why. See docs/troubleshooting.md#requests-fail
      # Pages of files don't count: the kernel takes them back. The rest is left for copies of a state, which come and go.
      - alert: LastgoodMemoryHigh
        expr: lastgood_memory_private_bytes / lastgood_memory_limit_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory"
          description: >-
            The kernel kills a node that needs more than there is. Give it more memory, or delete snapshots. What requests
            may take is listed in docs/limits.md#limits-of-a-node-under-load

      # ---------------------------------------------------------------- the cluster
      - alert: LastgoodNodeNotReady
        expr: up{job=~"lastgood.*"} == 0 or lastgood_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or can't serve"
          description: >-
            Ask its /readyz for the check that fails, or read the last line of its log if it does not answer. See
            docs/troubleshooting.md#a-node-is-not-ready
      # An election takes half a second. Nodes that don't answer count as those without a leader.
      - alert: LastgoodNoLeader
        expr: max by (job) (lastgood_has_leader or up{job=~"lastgood.*"} == 0) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader: nothing is written"
          description: >-
            Start the nodes that are down, and check the network between them. See
            docs/recovery.md#a-majority-is-lost
      # Old nodes without a change since their start halt by themselves within seconds.
      - alert: LastgoodTwoClusters
        expr: lastgood_other_clusters > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} and a cluster that `lastgood recover` made of the same data both run"
          description: >-
            Changes go to both, and only one can stay: `lastgood status` names the other. See
            docs/recovery.md#two-clusters-run
      # As the leader sees it. Clusters of one or two nodes are always like that, so some voter must be missing.
      - alert: LastgoodQuorumAtRisk
        expr: >-
          lastgood_raft_voters_reachable < lastgood_raft_voters
          and 2 * (lastgood_raft_voters_reachable - 1) <= lastgood_raft_voters
          and lastgood_raft_is_leader == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "If {{ $labels.job }} loses one more node, nothing is written any more"
          description: >-
            Only {{ $value }} of its voters can be reached. Start the others, or replace those that are lost. See
            docs/troubleshooting.md#a-node-is-lost
      - alert: LastgoodStatesDiffer
        expr: increase(lastgood_audits_diverged_total[1d]) > 0 or increase(lastgood_audits_undecided_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} had another state than other nodes"
          description: >-
            It copies theirs if they are a majority. Test its memory. If its log says audit.no_majority, compare the
            nodes yourself. See docs/troubleshooting.md#files-are-damaged
      # Two weeks: time for a renewal in working hours.
      - alert: LastgoodCertificateExpires
        expr: lastgood_tls_certificate_expires_seconds > 0 and lastgood_tls_certificate_expires_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within two weeks"
          description: >-
            Then neither clients nor other nodes talk to it. Renew it; no restart is needed. See
            docs/operations.md#certificates-and-tokens

      # Compared with Prometheus' own. Nodes agree on time by their log, but certificates and what people read do not.
      - alert: LastgoodClockWrong
        expr: abs(lastgood_clock_seconds - timestamp(lastgood_clock_seconds)) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off"
          description: >-
            Look at its time service (chronyc tracking, timedatectl). If all nodes are off, look at Prometheus' own machine.
            See docs/troubleshooting.md#a-clock-is-wrong

      # A wrong token in a script makes some. Who tries tokens, or still has one that was taken out, makes many.
      - alert: LastgoodStrangersRefused
        expr: sum by (job) (increase(lastgood_unauthorized_total[5m]) + increase(lastgood_forbidden_by_role_total[5m])) > 100
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has refused {{ $value | humanize }} requests for their tokens within five minutes"
          description: >-
            The lines request.refused in the logs of its nodes name token, program and address. See
            docs/monitoring.md#who-did-it

      # ---------------------------------------------------------------- disks and writes
      # Disks need milliseconds. Every write waits for this, and at 0.1 s heartbeats (50 ms) suffer too.
      - alert: LastgoodSyncsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(lastgood_journal_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync"
          description: >-
            Every write waits for the disks of a majority. Look for other programs that write to this one. See
            docs/troubleshooting.md#writes-and-snapshots-are-slow
      # From 0.5 s in the queue on (queue_age_ms_max), writes are refused.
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
      # At once: a leader whose disk is full hands over, so this means that too few nodes have room.
      - alert: LastgoodWritesRefused
        expr: increase(lastgood_refused_full_total[2m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes: disks are full"
          description: >-
            Run lastgood status to see which. Free space there, or delete snapshots and spaces. See
            docs/troubleshooting.md#a-disk-is-full
      # Writes go on while most nodes have room, but such a node can't stand in for another one.
      - alert: LastgoodDiskFull
        expr: lastgood_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            It stores no writes. Free space there before another node is restarted or lost. See
            docs/troubleshooting.md#a-disk-is-full
      - alert: LastgoodDiskLow
        expr: lastgood_disk_free_ratio < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          description: >-
            Writes are refused when the leader's disk is full. Enlarge it, or delete what others keep there: deleted
            spaces and snapshots only make room for new ones. See docs/limits.md#disk-space
      # Set the three `hours * 3600` to how far back you want each change, each second and each minute of all spaces.
      # An hour is what it takes to notice most damage. The best node counts, because the others ask it. `offset` gives
      # a cluster that was upgraded from 0.5.0 an hour to collect single changes.
      - alert: LastgoodArchiveShort
        expr: >-
          (max by (job) (lastgood_archive_changes_seconds and lastgood_archive_changes_seconds offset 1h) < 1 * 3600
          or max by (job) (lastgood_archive_seconds) < 1 * 3600
          or max by (job) (lastgood_archive_minutes_seconds) < 1 * 3600)
          and max by (job) (lastgood_archive_bytes) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps the past as finely as you want for {{ $value | humanizeDuration }} only"
          description: >-
            Run lastgood status to see how far back all spaces can go, and whether one space is the cause. Raise
            archive_bytes, or let that space write less. See docs/history.md#retention
      - alert: LastgoodHistoryLost
        expr: increase(lastgood_archive_losses_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost older states before their time"
          description: >-
            Other nodes may still have them. The log event archive.history_lost names the space, the time and the
            reason. See docs/history.md#retention
      # Nodes repair pages by themselves, so this can wait, but not be overlooked: it stays for a day.
      - alert: LastgoodDataRots
        expr: >-
          increase(lastgood_pages_found_rotten_total[1d]) > 0 or lastgood_pages_rotten > 0 or lastgood_scrub_damages > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} damages data"
          description: >-
            Pages are repaired from other nodes. Run lastgood verify to see what is left, and replace the disk. See
            docs/troubleshooting.md#files-are-damaged
      # A day and two hours for the run itself. Any node may have heard of it, and forgets it when it restarts. A cluster
      # that is younger than that has time to get its first backup. Runs over a prefix that were repeated are a schedule:
      # another one that goes on must not hide that it fails. One that runs less often than daily needs a longer time here.
      - alert: LastgoodBackupTooOld
        expr: >-
          (time() - max by (job) (max_over_time(lastgood_backup_finished_seconds[26h])) > 26 * 3600
          and max by (job) (lastgood_ready offset 26h))
          or
          (time() - max by (job, prefix) (max_over_time(lastgood_backup_finished_seconds[14d:30m])) > 26 * 3600
          and max by (job, prefix) (max_over_time(lastgood_backup_finished_seconds[14d:30m]))
          > min by (job, prefix) (min_over_time((lastgood_backup_finished_seconds > 0)[14d:30m])))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No run of backups of {{ $labels.job }} has saved all spaces{{ with $labels.prefix }} {{ . }}*{{ end }} for 26 hours"
          description: >-
            Run lastgood backup run by hand to see why it fails, and check its timer. See docs/backup.md#run
