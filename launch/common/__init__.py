"""Code that several of the launcher's processes share. It imports no other part of ``launch/``.

A folder imports only folders that are listed after it.

- ``object_store/``: uploads and downloads checkpoints.
- ``records/``: carries the run's small files to the object store and to other hosts.
- ``checkpoints/``: finds and describes a run's checkpoints.
- ``run_files/``: the run directory, its event log and its status files.
- ``coordination/``: the stores and settings of elected coordinators and of fleets.
- ``validation/``: checks the script, arguments and settings of a launch.
- ``processes/``: starts and watches child processes.
- ``cluster/``: the host's devices, its Slurm allocation and its cloud's preemption notices.
- ``output/``: what the user reads on the terminal and in notifications.
"""
