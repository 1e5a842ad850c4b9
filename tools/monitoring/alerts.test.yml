# Run with: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: every alert fires for a node that has every problem
    interval: 1m
    input_series:
      - { series: 'up{job="logdrive"}', values: '0x40' }
      - { series: 'logdrive_ready', values: '0x40' }
      - { series: 'logdrive_groups_without_leader', values: '3x40' }
      - { series: 'logdrive_groups_stopped', values: '1x40' }
      - { series: 'logdrive_groups_differing', values: '1x40' }
      - { series: 'logdrive_peer_timing_margin_seconds{peer="2"}', values: '-0.1+0x40' }
      - { series: 'logdrive_peer_timing_margin_seconds{peer="3"}', values: '0.1x40' }
      - { series: 'logdrive_peer_round_trip_seconds{peer="3"}', values: '0.2x40' }
      - { series: 'logdrive_peer_in_contact{peer="2"}', values: '0x40' }
      - { series: 'logdrive_peer_refused{peer="2"}', values: '1x40' }
      - { series: 'logdrive_peer_retransmission_ratio{peer="2"}', values: '0.1x40' }
      - { series: 'logdrive_peer_clock_offset_seconds{peer="2"}', values: '-3+0x40' }
      - { series: 'logdrive_clock_offset_seconds', values: '-3+0x40' }
      - { series: 'logdrive_elections_total{cause="leader_lost"}', values: '0+5x40' }
      - { series: 'logdrive_peer_lag_entries{peer="2"}', values: '500000x40' }
      - { series: 'logdrive_feed_hold_ratio{feed="index"}', values: '0.6x40' }
      - { series: 'logdrive_region_lag_seconds{region="asia"}', values: '90x40' }
      - { series: 'logdrive_requests_refused_total{reason="busy"}', values: '0+9x40' }
      - { series: 'logdrive_log_out_of_space', values: '1x40' }
      - { series: 'logdrive_disk_free_bytes', values: '5x40' }
      - { series: 'logdrive_disk_size_bytes', values: '100x40' }
      - { series: 'logdrive_durable_write_p99_seconds', values: '0.3x40' }
      - { series: 'logdrive_disk_failing', values: '1x40' }
      - { series: 'logdrive_damage_found_total', values: '1x40' }
      - { series: 'logdrive_snapshots_failed_total', values: '0+1x40' }
      - { series: 'logdrive_memory_used_bytes', values: '95x40' }
      - { series: 'logdrive_memory_limit_bytes', values: '100x40' }
      - { series: 'logdrive_open_files', values: '95x40' }
      - { series: 'logdrive_open_files_limit', values: '100x40' }
      - { series: 'logdrive_certificate_expiry_timestamp_seconds', values: '90000x40' }
      - { series: 'logdrive_last_backup_timestamp_seconds', values: '-100000x40' }
      - { series: 'logdrive_security_reload_failing', values: '1x40' }
      - { series: 'logdrive_logins_failed_total', values: '0+60x40' }
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[40m]))
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="LogdriveNodeDown"}', value: 1 }
          - { labels: '{alertname="LogdriveNodeNotReady"}', value: 1 }
          - { labels: '{alertname="LogdriveGroupsWithoutLeader"}', value: 1 }
          - { labels: '{alertname="LogdriveGroupsStopped"}', value: 1 }
          - { labels: '{alertname="LogdriveTimingCannotWork"}', value: 1 }
          - { labels: '{alertname="LogdriveTimingTight"}', value: 1 }
          - { labels: '{alertname="LogdrivePeerOutOfContact"}', value: 1 }
          - { labels: '{alertname="LogdrivePeerRefused"}', value: 1 }
          - { labels: '{alertname="LogdriveLossyLink"}', value: 1 }
          - { labels: '{alertname="LogdriveClockOffset"}', value: 1 }
          - { labels: '{alertname="LogdriveClusterTime"}', value: 1 }
          - { labels: '{alertname="LogdriveFrequentElections"}', value: 1 }
          - { labels: '{alertname="LogdriveLag"}', value: 1 }
          - { labels: '{alertname="LogdriveFeedLag"}', value: 1 }
          - { labels: '{alertname="LogdriveRegions"}', value: 1 }
          - { labels: '{alertname="LogdriveRequestsRefused"}', value: 1 }
          - { labels: '{alertname="LogdriveOutOfSpace"}', value: 1 }
          - { labels: '{alertname="LogdriveDiskFilling"}', value: 1 }
          - { labels: '{alertname="LogdriveDiskSlow"}', value: 1 }
          - { labels: '{alertname="LogdriveDiskDamaged"}', value: 1 }
          - { labels: '{alertname="LogdriveDamageFound"}', value: 1 }
          - { labels: '{alertname="LogdriveReplicasDiffer"}', value: 1 }
          - { labels: '{alertname="LogdriveSnapshotsFailing"}', value: 1 }
          - { labels: '{alertname="LogdriveMemoryHigh"}', value: 1 }
          - { labels: '{alertname="LogdriveOpenFilesHigh"}', value: 1 }
          - { labels: '{alertname="LogdriveCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="LogdriveBackupOld"}', value: 1 }
          - { labels: '{alertname="LogdriveReloadFailing"}', value: 1 }
          - { labels: '{alertname="LogdriveFailedLogins"}', value: 1 }

  - name: none fires for a healthy node that went through one failover
    interval: 1m
    input_series:
      - { series: 'up{job="logdrive"}', values: '1x40' }
      - { series: 'logdrive_ready', values: '1x40' }
      - { series: 'logdrive_groups_without_leader', values: '0x40' }
      - { series: 'logdrive_groups_stopped', values: '0x40' }
      - { series: 'logdrive_groups_differing', values: '0x40' }
      - { series: 'logdrive_peer_timing_margin_seconds{peer="2"}', values: '0.6x40' }
      - { series: 'logdrive_peer_timing_margin_seconds{peer="3"}', values: '0.6x40' }
      - { series: 'logdrive_peer_round_trip_seconds{peer="3"}', values: '0.2x40' }
      - { series: 'logdrive_peer_in_contact{peer="2"}', values: '1x40' }
      - { series: 'logdrive_peer_refused{peer="2"}', values: '0x40' }
      - { series: 'logdrive_peer_retransmission_ratio{peer="2"}', values: '0.001x40' }
      - { series: 'logdrive_peer_clock_offset_seconds{peer="2"}', values: '0.002x40' }
      - { series: 'logdrive_clock_offset_seconds', values: '0.001x40' }
      - { series: 'logdrive_elections_total{cause="leader_lost"}', values: '0x25 300x15' }
      - { series: 'logdrive_peer_lag_entries{peer="2"}', values: '900x40' }
      - { series: 'logdrive_feed_hold_ratio{feed="index"}', values: '0.1x40' }
      - { series: 'logdrive_requests_refused_total{reason="busy"}', values: '9x40' }
      - { series: 'logdrive_log_out_of_space', values: '0x40' }
      - { series: 'logdrive_disk_free_bytes', values: '50x40' }
      - { series: 'logdrive_disk_size_bytes', values: '100x40' }
      - { series: 'logdrive_durable_write_p99_seconds', values: '0.004x40' }
      - { series: 'logdrive_disk_failing', values: '0x40' }
      - { series: 'logdrive_damage_found_total', values: '0x40' }
      - { series: 'logdrive_store_damaged_files_total', values: '0x40' }
      - { series: 'logdrive_snapshots_failed_total', values: '1x40' }
      - { series: 'logdrive_memory_used_bytes', values: '50x40' }
      - { series: 'logdrive_memory_limit_bytes', values: '100x40' }
      - { series: 'logdrive_open_files', values: '50x40' }
      - { series: 'logdrive_open_files_limit', values: '100x40' }
      - { series: 'logdrive_certificate_expiry_timestamp_seconds', values: '9000000x40' }
      - { series: 'logdrive_last_backup_timestamp_seconds{node="1"}', values: '0x40' }
      - { series: 'logdrive_security_reload_failing', values: '0x40' }
      - { series: 'logdrive_logins_failed_total', values: '3x40' }
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[40m]))
        eval_time: 40m
        exp_samples: []

  - name: repaired damage in a log or a store warns until a restart
    interval: 1m
    input_series:
      - { series: 'logdrive_damage_found_total{instance="a"}', values: '1x30 0x9' }
      - { series: 'logdrive_store_damaged_files_total{instance="a"}', values: '0x40' }
      - { series: 'logdrive_damage_found_total{instance="b"}', values: '0x40' }
      - { series: 'logdrive_store_damaged_files_total{instance="b"}', values: '0x4 1x25 0x9' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="LogdriveDamageFound", alertstate="firing", severity="warning"})
        eval_time: 30m
        exp_samples: [{ labels: '{}', value: 2 }]
      - expr: ALERTS
        eval_time: 40m
        exp_samples: []

  - name: a store's full drive is out of space although the log has room
    interval: 1m
    input_series:
      - { series: 'logdrive_log_out_of_space', values: '0x5' }
      - { series: 'logdrive_drive_free_bytes{directory="store"}', values: '0x5' }
      - { series: 'logdrive_drive_size_bytes{directory="store"}', values: '100x5' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="LogdriveOutOfSpace", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{}', value: 1 }]
