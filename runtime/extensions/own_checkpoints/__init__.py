"""Supports scripts that save and load their own checkpoints, and their move to a Session.

The launcher chooses the checkpoint for ``--resume-from``, and each rank adds it to the script's
arguments (``launch/common/checkpoints/own_checkpoints.py``).
``runtime/step/monitor/step_counter.py`` counts such a script's steps, and
``runtime/step/monitor/script_start.py`` finds the one at which it starts.

- ``saves.py``: watches ``torch.save``, and makes it atomic under ``--resume-from``.
- ``disk_space.py``: repeats a save that finds the disk full, after deleting ftrain's own files.
- ``start_over.py``: stops a script that has started over, before it overwrites its checkpoints.
- ``adoption.py``: ``Session(start_step=)``, which continues from the script's own checkpoint.
"""
