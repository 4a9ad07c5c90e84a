"""All that a job's coordinator does besides its loop.

To add a feature, subclass ``JobFeature`` in a new module, and name the class in ``standard.py``.

- ``base.py``: ``JobFeature`` with its hooks, and ``JobContext``, which is all that a feature sees.
- ``standard.py``: the list of features, in the order in which they get each hook.

Starting and saving:

- ``rendezvous.py``: prepares a generation: its restore plan, its fence and its TCPStore.
- ``restores.py``: feeds the restore policy.
- ``own_checkpoints.py``: puts the match of ``--resume-from`` into the ``Formation``.
- ``handovers.py``: plans the save before a stop or a resize.
- ``publishing.py``: records fences; publishes, discovers and deletes checkpoints.
- ``checkpoint_timer.py``: asks for the periodic checkpoints.
- ``checkpoint_interval.py``: keeps the interval, stretches it for slow writes, and recommends one.
- ``checkpoint_rate.py``: lengthens it while failures are rare.
- ``requested_saves.py``: serves ``ftrain save``, and other requests from outside the script.
- ``save_requests.py``: asks for the script's checkpoints.
- ``awaited_checkpoints.py``: does so for one particular snapshot, and answers the ranks.
- ``uploads.py``: copies checkpoints to the object store.
- ``direct_uploads.py``: sends checkpoints from memory straight to the object store instead.
- ``write_checks.py``: keeps such a job from training if the store denies a host's writes.
- ``bucket_outage.py``: keeps the last checkpoint when its direct upload fails, and says where.
- ``records.py``: keeps the run's records in the object store and on all hosts.
- ``upload_risk.py``: uploads early and often if the machines may vanish.
- ``lost_directories.py``: stops a job whose directory is gone.

Acting on trouble:

- ``diagnosis.py``: acts on verdicts about hangs, stragglers and corruption.
- ``bad_hosts.py``: remembers the hosts with broken hardware, and recognizes them in later launches.
- ``repair.py``: goes back when replicas differ.
- ``rewinds.py``: keeps the checkpoints that a rewind needs.
- ``audits.py``: acts on the results of audits.
- ``withdrawals.py``: rules out snapshots that were captured wrongly.
- ``lapses.py``: reports and repairs a tier that falls behind.
- ``failure_rate.py``: estimates the time between failures.
- ``rates.py``: measures transfer rates for the planner.
- ``time_limit.py``: stops before Slurm's time limit, and extends the grace period.
- ``notice_deadline.py``: tells every host how long a cloud's notice leaves a stop.
- ``leadership.py``: runs the tasks of an elected coordinator.
- ``state_disk.py``: retries storing the state on a full disk.

Telling the user:

- ``launch_start.py``: says what the launch starts from.
- ``watching.py``: says instead that the job is only watched, under ``preset=watch``.
- ``run_choice.py``: follows the ranks' choice of the run to continue.
- ``launch_end.py``: ends the launch, with its last line and summary.
- ``incidents.py``: records each incident and resume.
- ``failed_starts.py``: reports starts that failed.
- ``first_cause.py``: shows why the ranks restart.
- ``progress.py``: shows the progress line.
- ``waits.py``: says what the job waits for.
- ``node_changes.py``: reports lost nodes and spares.
- ``hardware.py``: reports findings about GPUs and ports.
- ``parity_coverage.py``: says which losses parity survives.
- ``protection_costs.py``: reports the cost of snapshots.
- ``grace.py``: warns if a checkpoint would outlast the grace period.
- ``restart_obstacles.py``: drops repeated reasons why a restore would be refused.
- ``stalled_ranks.py``: reports ranks that show no progress, with their script lines.
- ``stalls.py``: reports a stalled file system.
"""
