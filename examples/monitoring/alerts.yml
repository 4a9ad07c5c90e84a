# The thresholds suit the default checkpoint intervals and steps of up to about a minute.
#
# A run is all hosts with the same job, namespace and run_id. If a label of yours tells runs apart
# or routes their alerts, add it wherever this file has "namespace".
groups:
  - name: ftrain
    rules:
      # Each host's last exit code in each run, and when it was last scraped. The subqueries find a
      # launch's last scrape, which an evaluation would usually miss.
      - record: ftrain:host_exit_code
        expr: >-
          last_over_time((
            max by (job, namespace, instance, run_id) (ftrain_run_info)
            * on (job, instance) group_left ftrain_exit_code
          )[2m:1s])
      - record: ftrain:host_scraped_seconds
        expr: max by (job, namespace, instance, run_id) (max_over_time(timestamp(ftrain_run_info)[2m:1s]))
      # When each run ended, for a day. A run has not ended while any of its hosts answers.
      - record: ftrain:run_ended_seconds
        expr: >-
          max by (job, namespace, run_id) (last_over_time(ftrain:host_scraped_seconds[1d]))
          unless on (job, namespace, run_id) ftrain_run_info
      # Its exit code is the last one that a host gave. It has none if others went on after that.
      - record: ftrain:run_exit_code
        expr: >-
          max by (job, namespace, run_id) (
            last_over_time(ftrain:host_exit_code[1d])
            and topk by (job, namespace, run_id) (1,
              last_over_time(ftrain:host_scraped_seconds[1d])
              > on (job, namespace, run_id) group_left () (ftrain:run_ended_seconds - 90)
              and last_over_time(ftrain:host_exit_code[1d]) >= 0
            )
          )

      - alert: FtrainTargetDown
        # The second part is for a target that has not belonged to any run.
        expr: >-
          (ftrain:run_ended_seconds unless ftrain:run_exit_code)
          or (
            up{job="ftrain"} == 0
            unless on (job, instance) last_over_time(ftrain_run_info[7d])
            unless last_over_time(ftrain_exit_code[7d]) >= 0
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The launch has gone without an exit code, or none of its hosts is reachable
      - alert: FtrainRunFailed
        # The second part is for a launch that has failed before it could name its run.
        expr: >-
          ftrain:run_exit_code > 0 != 75 != 79
          or (
            last_over_time(ftrain_exit_code[1d]) > 0 != 75 != 79
            unless on (job, instance) last_over_time(ftrain_run_info[1d])
          )
        labels: {severity: critical}
        annotations:
          summary: The launch has failed with exit code {{ $value }}
      - alert: FtrainRunStopped
        expr: ftrain:run_exit_code == 75
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The run was stopped and saved 15 minutes ago, and has not been resumed
      - alert: FtrainRunFinished
        expr: ftrain:run_exit_code == 0 and time() - ftrain:run_ended_seconds < 900
        labels: {severity: info}
        annotations:
          summary: The run has finished
      - alert: FtrainCoordinatorNotScraped
        expr: >-
          max by (job, namespace, run_id) (ftrain_run_info)
          unless on (job, namespace, run_id) (ftrain_run_info and on (job, instance) ftrain_coordinator_up)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The coordinator's host is gone or gives no metrics, so most alerts can't fire
      - alert: FtrainTrainingStalled
        expr: >-
          max by (job, namespace, run_id, group) (
            changes(ftrain_step[10m]) * on (job, instance, group) group_left (run_id) ftrain_run_info
          ) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No rank has completed a step for 10 minutes
      - alert: FtrainNotRunning
        expr: ftrain_job_phase{phase="running"} == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The job has been starting, recovering or stopping for 10 minutes
      - alert: FtrainCoordinatorDown
        expr: ftrain_coordinator_up == 0 or ftrain_fleet_coordinator_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A coordinator is down, so recovery from a failure would have to wait
      - alert: FtrainFrequentIncidents
        expr: sum without (cause) (increase(ftrain_incidents_total[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: More than five incidents occurred in 30 minutes
      - alert: FtrainLowGoodput
        expr: delta(ftrain_goodput_seconds[1h]) / delta(ftrain_elapsed_seconds[1h]) < 0.9 and ftrain_elapsed_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Goodput was below 90 % in the last hour
      - alert: FtrainProtectionLapsed
        expr: ftrain_lapse_at_risk_steps > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Training goes on, but its last {{ $value }} steps have no {{ $labels.tier }}
      - alert: FtrainSnapshotStale
        expr: ftrain_copy_age_seconds{level=~"memory|parity"} > 600 unless ftrain_copy_age_seconds < 3 * ftrain_copy_interval_seconds
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The newest {{ $labels.level }} copy is more than 10 minutes and three intervals old
      - alert: FtrainCheckpointStale
        expr: (ftrain_copy_age_seconds{level="disk"} > 1800 or ftrain_copy_age_seconds{level="remote"} > 7200) unless ftrain_copy_age_seconds < 3 * ftrain_copy_interval_seconds
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The newest {{ $labels.level }} checkpoint is overdue
      - alert: FtrainSnapshotsSkipped
        expr: rate(ftrain_snapshots_skipped_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Rank {{ $labels.rank }} keeps skipping snapshots
      - alert: FtrainLossNotFinite
        expr: ftrain_logged_value{name="loss"} != ftrain_logged_value{name="loss"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The loss is NaN or infinite
      - alert: FtrainLearningStopped
        expr: ftrain_learning_stopped == 1
        labels: {severity: critical}
        annotations:
          summary: The loss scaler skips every update
      - alert: FtrainApproximateRestore
        expr: increase(ftrain_restores_total{source="checkfree"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A pipeline stage was approximated instead of restored
      - alert: FtrainHang
        expr: increase(ftrain_notified_verdicts_total{syndrome=~".*_hang|mismatched_collectives"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Diagnosis found {{ $labels.syndrome }}; ftrain report names the culprit
      - alert: FtrainSilentCorruption
        expr: ftrain_verdicts_total{syndrome="silent_corruption"} > 0
        labels: {severity: critical}
        annotations:
          summary: The replicas' parameters have differed in this launch
      - alert: FtrainUnequalRandomNumbers
        expr: ftrain_verdicts_total{syndrome="unequal_random_numbers"} > 0
        labels: {severity: critical}
        annotations:
          summary: Ranks that share a batch draw different random numbers, and their replicas differ
      - alert: FtrainStraggler
        expr: ftrain_stragglers > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A slow {{ $labels.kind }} has held the job back for 10 minutes
      - alert: FtrainNodeQuarantined
        expr: >-
          (ftrain_node_quarantined == 1) * ignoring(host) group_left(host) ftrain_node_info
          or ignoring(host) ftrain_node_quarantined == 1
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }}{{ with $labels.host }} ({{ . }}){{ end }} was taken out of the job
      - alert: FtrainNoSpare
        expr: ftrain_spares == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No spare is left to replace a lost node
      - alert: FtrainFleetShrunk
        expr: ftrain_fleet_groups < max_over_time(ftrain_fleet_groups[1h])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A replica group has not come back
      - alert: FtrainExporterErrors
        expr: rate(ftrain_exporter_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The exporter cannot read the run directory
