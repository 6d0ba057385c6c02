# Rules for Prometheus: rule_files in its configuration names this file. Each for: is longer than an election or a restart takes.
groups:
  - name: geraft
    rules:
      - alert: GeraftClusterDown
        # The first part finds the clusters that have had a leader within a day, at a target that Prometheus has still
        # scraped within an hour. The second part leaves a cluster out if one of its targets belongs to a cluster that
        # runs. That is the cluster itself, or its successor: a restore or a recovery changes the label cluster.
        # So the rule misses the outage of a cluster that has shared a target with a running cluster within a day, and
        # the alert ends an hour after the cluster's targets were removed from Prometheus.
        expr: |
          max by (cluster) (
            max_over_time(geraft_leader_known[1d]) == 1 and on (job, instance) max_over_time(up[1h])
          )
          unless on (cluster) (
            max_over_time(geraft_leader_known[1d]) and on (job, instance) (
              max_over_time(geraft_leader_known{cluster!=""}[1d]) and on (cluster) geraft_leader_known
            )
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of cluster {{ $labels.cluster }} answers"
          description: "All nodes are down, or Prometheus can't reach them. geraft status says which. The alert ends after a day, even if the outage continues."
      - alert: GeraftNoLeader
        expr: max by (cluster) (geraft_leader_known) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no leader: no write is taken"
          description: "More than half of the voters are down or can't reach each other. geraft status and geraft doctor say which."
      - alert: GeraftNotReady
        # The rule of geraft status --check: the leader is not ready, or the ready voters are no majority.
        expr: |
          max by (cluster) (
            (geraft_ready == 0 and on (cluster, node) geraft_role{role="leader"} == 1)
            or 2 * sum by (cluster, node) (
              geraft_peer_voter and on (cluster, peer) (
                geraft_peer_connected == 0 or label_replace(geraft_ready == 0, "peer", "$1", "node", "(.*)")
              )
            ) > sum by (cluster, node) (geraft_peer_voter)
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has a leader, but is not ready for writes"
          description: "The leader or a majority of the voters is not ready. geraft status --check says why."
      - alert: GeraftAppFailing
        expr: geraft_app_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The app of {{ $labels.node }} does not take an entry"
          description: "process_write raises or hangs, and is asked again. The log of the node and apply_error in its status have the exception."
      - alert: GeraftElections
        expr: sum by (cluster) (increase(geraft_elections_total{reason!="handed_over"}[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has lost its leader several times in 10 minutes"
          description: "A machine is overloaded, a process stands still (geraft_hub_stalls_total), or the network loses messages."
      - alert: GeraftPeerLags
        expr: geraft_peer_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lacks {{ $value }} entries of {{ $labels.node }}'s log"
          description: "It is down, cut off or too slow. While it lags, one failure less is borne."
      - alert: GeraftPeerGone
        expr: geraft_peer_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} does not reach {{ $labels.peer }}"
          description: "Start it again, or remove it from the cluster if it is gone for good."
      - alert: GeraftVoteMissing
        # The rule of geraft status --check: a node reports that it lacks its vote, or a listed machine is a learner
        # although three or more are listed and the leader has fewer than two other voters.
        # The lists are those with which the nodes were started, so a new list counts only after a restart.
        expr: |
          max by (cluster, member) (
            label_replace(geraft_vote_missing == 1, "member", "$1", "node", "(.*)")
            or (
              label_replace(geraft_peer_voter == 0, "member", "$1", "peer", "(.*)")
              and on (cluster, member) geraft_member_listed
              and on (cluster) count by (cluster) (max by (cluster, member) (geraft_member_listed)) >= 3
              and on (cluster, node) sum by (cluster, node) (geraft_peer_voter) < 2
            )
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} should be a voter of cluster {{ $labels.cluster }}, but has no vote"
          description: "The cluster tolerates fewer failures than planned. geraft status --check says what to do."
      - alert: GeraftFeedLags
        expr: geraft_feed_lag_entries > 1000000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The consumer of {{ $labels.feed }} is {{ $value }} entries behind, and the log is kept for it"
          description: "Start it again, or forget it with geraft feed drop {{ $labels.feed }}."
      - alert: GeraftDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, le) (rate(geraft_log_write_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} takes {{ $value | humanizeDuration }} for a write"
          description: "Each write waits for the disks of a majority."
      - alert: GeraftDiskFilling
        expr: geraft_disk_filling == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} is filling up"
          description: "Delete data, or add space. Below the reserve, the cluster refuses new data."
      - alert: GeraftNoRoomToCatchUp
        # Near the limit, the figure returns to 0 whenever the node has freed outdated data.
        expr: max_over_time(geraft_disk_missing_bytes[15m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} lacks {{ $value | humanize }}B of disk space to catch up after an absence"
          description: "Add that space before the machine is restarted. A node that has missed many writes fetches a second copy of the data. The alert ends 15 minutes after the lack."
      - alert: GeraftBackupBehind
        expr: max by (cluster) (geraft_backup_age_seconds) > 60 or max by (cluster) (geraft_backup_failing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of {{ $labels.cluster }} is behind"
          description: "geraft status says why."
      - alert: GeraftBackupAtRisk
        expr: |
          geraft_backup_trial_failing == 1
          or (geraft_backup_configured == 0 and on (cluster) geraft_backup_configured == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} could not continue the backup of {{ $labels.cluster }} as the leader"
          description: "It lacks the URL, the place, the credentials or the key. geraft status --check says which."
      - alert: GeraftHubStalls
        expr: increase(geraft_hub_stalls_total[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "The process of {{ $labels.node }} stands still again and again"
          description: "Its log has the stack of who held it. docs/toolkit/signals.md explains what can be held."
      - alert: GeraftSnapshotsFailing
        expr: geraft_snapshots_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} can't make or read a snapshot, so its log grows"
          description: "snapshot_error in its status says why."
