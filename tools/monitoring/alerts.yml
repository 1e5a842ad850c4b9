# Prometheus alert rules for logdrive. LogdriveNodeDown expects the scrape job to be named "logdrive".
groups:
  - name: logdrive
    rules:
      - alert: LogdriveNodeDown
        expr: up{job="logdrive"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "Run `logdrive doctor`."

      - alert: LogdriveNodeNotReady
        expr: logdrive_ready == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "Its /ready says why."

      - alert: LogdriveGroupsWithoutLeader
        expr: logdrive_groups_without_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader for {{ $value }} groups"
          description: "Run `logdrive doctor`."

      - alert: LogdriveGroupsStopped
        expr: logdrive_groups_stopped > 0 or logdrive_groups_stuck > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has groups that cannot apply an entry"
          description: "`logdrive status` names the entry, or the call that blocks them."

      - alert: LogdriveTimingCannotWork
        expr: logdrive_peer_timing_margin_seconds <= 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a round trip to node {{ $labels.peer }} that is too long for its timing"
          description: "`logdrive doctor` names a preset that fits."

      - alert: LogdriveTimingTight
        expr: (logdrive_peer_timing_margin_seconds > 0) < logdrive_peer_round_trip_seconds
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has little timing margin to node {{ $labels.peer }}"
          description: "`logdrive doctor` names a preset that fits."

      - alert: LogdrivePeerOutOfContact
        expr: logdrive_peer_in_contact == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no contact with node {{ $labels.peer }}"
          description: "Run `logdrive doctor`."

      - alert: LogdrivePeerRefused
        expr: logdrive_peer_refused == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} and node {{ $labels.peer }} refuse to connect"
          description: "`logdrive doctor` shows the reason."

      - alert: LogdriveLossyLink
        expr: logdrive_peer_retransmission_ratio > 0.02
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses packets to node {{ $labels.peer }}"
          description: "Find the loss with `mtr`."

      - alert: LogdriveClockOffset
        expr: abs(logdrive_peer_clock_offset_seconds) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and node {{ $labels.peer }} disagree about the time"
          description: "Check `timedatectl` on both machines."

      - alert: LogdriveClusterTime
        expr: abs(logdrive_clock_offset_seconds) > 0.5 or logdrive_groups_ahead_in_time > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The system clock or some groups of {{ $labels.instance }} differ from the cluster's time"
          description: "Check `timedatectl`. If the clocks are right, run `logdrive cluster correct-time`."

      - alert: LogdriveFrequentElections
        expr: sum without (cause) (rate(logdrive_elections_total{cause=~"leader_lost|quorum_lost|retry"}[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps starting elections"
          description: "Run `logdrive doctor`."

      - alert: LogdriveLag
        expr: logdrive_apply_lag_entries > 100000 or logdrive_peer_lag_entries > 100000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} or one of its followers is {{ $value | humanize }} entries behind"
          description: "Run `logdrive doctor`."

      - alert: LogdriveFeedLag
        expr: max by (job, feed) (logdrive_feed_hold_ratio) >= 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Feed {{ $labels.feed }} has used {{ $value | humanizePercentage }} of the log that it may hold"
          description: "Run `logdrive feed list`. Start its consumer, or release the feed."

      - alert: LogdriveRegions
        expr: logdrive_region_lag_seconds > 60 or logdrive_rules_unmet > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has copies that lag, or knows of rules that are not met"
          description: "Run `logdrive rule list`."

      - alert: LogdriveRequestsRefused
        expr: rate(logdrive_requests_refused_total{reason!~"protocol|denied"}[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses requests: {{ $labels.reason }}"
          description: "Run `logdrive doctor`."

      - alert: LogdriveOutOfSpace
        expr: >-
          logdrive_log_out_of_space == 1
          or ignoring (directory) (logdrive_drive_free_bytes < 2^28 and logdrive_drive_free_bytes / logdrive_drive_size_bytes < 0.01)
          or ignoring (directory) (logdrive_disk_free_bytes < 2^28 and logdrive_disk_free_bytes / logdrive_disk_size_bytes < 0.01)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is out of space and refuses writes"
          description: "`logdrive doctor` shows which file system is full, or which group fills the log."

      - alert: LogdriveDiskFilling
        expr: >-
          logdrive_drive_free_bytes / logdrive_drive_size_bytes < 0.1
          or ignoring (directory) logdrive_disk_free_bytes / logdrive_disk_size_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of a disk free"
          description: "Free some space."

      - alert: LogdriveDiskSlow
        expr: logdrive_durable_write_p99_seconds > 0.1 or logdrive_durable_write_oldest_seconds > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} for durable writes"
          description: "Check the disk with `iostat -x 1`."

      - alert: LogdriveDiskDamaged
        expr: logdrive_groups_damaged > 0 or logdrive_disk_failing == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a disk that lost data"
          description: "Run `logdrive doctor`. Wait while the node repairs itself; otherwise replace it with `logdrive node replace`."

      # It lasts until the node restarts. `increase` would miss damage that is found before the first scrape.
      - alert: LogdriveDamageFound
        expr: logdrive_damage_found_total > 0 or logdrive_store_damaged_files_total > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damaged data, so its disk may be failing"
          description: "Run `logdrive doctor`, and check `dmesg` and `smartctl`. Replace the node unless you trust the disk."

      - alert: LogdriveReplicasDiffer
        expr: logdrive_groups_differing > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has groups whose replicas hold different data"
          description: "`logdrive doctor` names them. Nothing is discarded until you run `logdrive group refill`."

      - alert: LogdriveSnapshotsFailing
        expr: increase(logdrive_snapshots_failed_total[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails to take snapshots"
          description: "`logdrive doctor` shows the reason."

      - alert: LogdriveMemoryHigh
        expr: logdrive_memory_used_bytes / (logdrive_memory_limit_bytes > 0) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          description: "Delete keys, or raise memory_bytes_max."

      - alert: LogdriveOpenFilesHigh
        expr: logdrive_open_files / logdrive_open_files_limit > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          description: "Raise LimitNOFILE and restart the node."

      - alert: LogdriveCertificateExpiring
        expr: logdrive_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a certificate that expires in {{ $value | humanizeDuration }}"
          description: "Renew it; the node reloads it without a restart."

      # It is silent until the first backup. Add your cluster's label to `max` if you monitor several.
      - alert: LogdriveBackupOld
        expr: time() - max by (job) (logdrive_last_backup_timestamp_seconds != 0) > 26 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last complete backup is {{ $value | humanizeDuration }} old"
          description: "Run `logdrive backup` by hand, and read its error."

      - alert: LogdriveReloadFailing
        expr: logdrive_security_reload_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reload its configuration, certificates or accounts"
          description: "`logdrive doctor` shows the reason."

      - alert: LogdriveFailedLogins
        expr: rate(logdrive_logins_failed_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing logins"
          description: "Look for a client with an old password in the node's log."
