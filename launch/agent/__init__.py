"""The agent process, which runs one node's ranks, fork server and snapshot manager.

Read ``node_agent.py`` first. The node's state machine in ``recovery/protocol/membership/`` decides,
and ``rank_runner.py`` and ``snapshots.py`` carry the decisions out. The agent sends the coordinator
its whole state (``NodeReport``) and gets back the whole desired state (``Directive``). It holds the
snapshots' memfds open, as the snapshot manager does, so only the agent's death loses them, and that
counts as the loss of the node.

The agent learns of a rank's exit by SIGCHLD, and after an abort it finds the error in the rank's
stderr. It then kills its ranks, or only the failed ones with ``recovery.in_place``, and reports
which snapshots the node holds. The node counts as stopped once NVML shows its ranks' GPU memory as
free.

The process:

- ``node_agent.py``: the main loop, which connects all other parts.
- ``coordinator_client.py``: the connection to the current coordinator.
- ``oversized.py``: shortens a message that exceeds the frame limit.
- ``reaper.py``: starts, reaps and kills child processes.

Running ranks:

- ``rank_runner.py``: forks, parks and kills the ranks, one generation at a time.
- ``watched_ranks.py``, ``rank_spawner.py``: do that as torchrun does, under ``preset=watch``.
- ``ranks.py``: one generation's processes, telemetry pages and exit statuses.
- ``rank_environment.py``: a rank's environment variables.
- ``rank_links.py``: the connections through which ranks roll back in place.
- ``group_stores.py``: opens each generation's TCPStore.
- ``output.py``, ``lines.py``: copy the ranks' output to log files and the terminal.
- ``peer_errors.py``: hides the tracebacks that another rank's failure causes.
- ``repeated_errors.py``: hides the tracebacks that the terminal has shown already.
- ``error_secrets.py``: withholds secrets from a rank's error.
- ``standby.py``: a spare's standby ranks, which run the script's set-up in advance.
- ``idle_spare.py``: fetches start-up files, such as compiled code, while the node has no ranks.

Watching ranks and hardware:

- ``rank_monitor.py``: runs the watchdog, reads stacks, and sends telemetry for job-wide diagnosis.
- ``link_probe.py``: measures the links to other agents.
- ``hardware.py``: reads GPUs and InfiniBand ports in threads, and reports the findings.
- ``health.py``: runs the user's health command.

Stopping ranks:

- ``gpu_memory.py``, ``nvml.py``: wait until dead ranks' GPU memory is free.
- ``slow_exits.py``: reports the progress of slow exits, and when the snapshots are final.
- ``finalizers.py``: limits the time of a rank's native finalizers, and forgives their crash.
- ``rank_helpers.py``: decides which of a dead rank's processes get time to flush.

The fork server and the snapshot manager:

- ``helper_process.py``: restarts either process when it dies.
- ``liveness.py``, ``timeouts.py``: tell a slow helper process from one that hangs.
- ``fork_server_client.py``, ``snapshot_manager_client.py``: the connection to each.

Snapshots and checkpoints:

- ``snapshots.py``: asks the manager to finish or list snapshots, and to write checkpoints.
- ``rank_writes.py``: the last repair of a lapse; the ranks write, and publishing is unchanged.
- ``source_probe.py``: checks that the node reaches the snapshot managers that its restore needs.
- ``transfers.py``: reports the progress of a rebuild, a restore or a checkpoint write.
- ``copy_times.py``: puts the newest committed and protected snapshots into the telemetry pages.
- ``rescue.py``: has the survivors write a checkpoint when no coordinator comes back.
- ``node_records.py``: exchanges the run's records with the coordinator.
- ``uploader.py``: uploads this node's part of a checkpoint, in a child process.
"""
