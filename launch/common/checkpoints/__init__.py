"""Finds a run's checkpoints, and describes them to the launcher's processes.

- ``checkpoint_location.py``: resolves a run directory, checkpoint directory or object store URI.
- ``saved_runs.py``: tells which run or trainer each checkpoint there belongs to.
- ``kept_runs.py``: the size of the earlier runs' checkpoints, and the command that frees them.
- ``copied_runs.py``: keeps a copy of a run from changing the original's checkpoints.
- ``save_messages.py``: the messages of a checkpoint that is requested from outside the script.
- ``direct_uploads.py``: the file that says that a run's checkpoints are only in its bucket.
- ``restorable.py``: describes the checkpoints on disk to the restore planner.
- ``own_checkpoints.py``: finds a script's own checkpoints, and the arguments that load one.
"""
