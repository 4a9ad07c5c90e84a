"""Code that several of the launcher's processes share. It imports no other part of ``launch/``.

Checking a launch:

- ``script.py``: validates the user's script before any process starts.
- ``arguments.py``: shows a script's arguments without secrets, and compares two launches'.
- ``launchers.py``: recognizes the command lines of other launchers.
- ``health_command.py``: parses the configuration keys that hold a command.
- ``size_limits.py``: refuses a job that is too large to coordinate.
- ``joining.py``: checks a joining host's settings, and that it shares the checkpoint directory.
- ``parity_groups.py``: assigns nodes to parity groups.

The run directory:

- ``run_directory.py``: creates, validates and locks it.
- ``earlier_run.py``: tells the user that the launch has found an earlier run.
- ``copied_runs.py``: keeps a copy of a run from changing the original's checkpoints.
- ``events.py``: the typed records of ``events.jsonl``.
- ``telemetry_log.py``: ``telemetry.jsonl``, the recorded inputs of the diagnosis rules.
- ``rank_logs.py``: finds a rank's logs, and compares the tracebacks in them.
- ``status_file.py``: a file that shows a process's state to ``ftrain status`` on any host.
- ``user_requests.py``: the requests of ``ftrain save`` and ``ftrain stop``, and their answers.
- ``waits.py``: reports what a process waits for, in events, on the terminal and in a file.

Checkpoints:

- ``checkpoint_location.py``: resolves a run directory, checkpoint directory or object store URI.
- ``save_messages.py``: the messages of a checkpoint that is requested from outside the script.
- ``direct_uploads.py``: the file that says that a run's checkpoints are only in its bucket.
- ``restorable.py``: describes the checkpoints on disk to the restore planner.
- ``own_checkpoints.py``: finds a script's own checkpoints, and the arguments that load one.
- ``prefix_lease.py``: takes, renews and releases the ownership of ``checkpoint.remote``.
- ``remote_copies.py``: downloads checkpoints from an object store, and uploads them.
- ``records/``: carries the run's small files to the object store and to other hosts.
- ``shared_transfer.py``: shares such a transfer among hosts while there is no coordinator.
- ``upload_orders.py``: the upload messages between the coordinator and the agents.

Processes and hosts:

- ``children.py``: starts, reaps and kills the supervisor's children.
- ``heartbeat.py``: detects a stopped or hung child of the supervisor.
- ``cannot_start.py``: gives up, after a few starts, on a process that has never worked.
- ``exits.py``: observes slow exits and core dumps in ``/proc``.
- ``shared_segments.py``: removes the named shared memory that killed ranks leave behind.
- ``command_channel.py``: the socket on which a command under ``--attach`` reports its job.
- ``devices.py``: a rank's GPU and NUMA binding, as torchrun's options set them.
- ``hardware.py``: reads GPUs from NVML, and InfiniBand ports from sysfs.
- ``preemption.py``: how a cloud's notice reaches the agent and the coordinator.
- ``slurm.py``: describes the launch's Slurm allocation.

Elected coordinators and fleets:

- ``job_store.py``: what a job's coordinators keep in etcd.
- ``leader_address.py``: tells a host's processes where the elected coordinator is.
- ``fleet_job.py``: the settings that a fleet's processes share.
- ``fleet_store.py``: opens the store of a fleet's coordinators.

Output:

- ``console.py``: a job's messages, progress line and summary.
- ``terminal.py``: shares the terminal among the ranks' progress bars and the debugger.
- ``formatting.py``: formats sizes, ages, tables and progress bars.
- ``host_names.py``: adds host names to messages, because protocols know nodes only by number.
- ``step_numbers.py``: turns stored steps into those of their run or trainer, in messages.
- ``notifications.py``: posts notifications to the sender in ``launch/notify/``.
"""
