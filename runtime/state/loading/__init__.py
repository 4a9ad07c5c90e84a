"""Copies saved bytes into live tensors, verifies them, and keeps restoring ranks in step.

``runtime/step/restore/`` finds the bytes in snapshots and checkpoints, and calls these modules.

- ``placement.py``: copies bytes to their place in live tensors, however those are sharded.
- ``readback.py``: reads the restored tensors back, and compares them with what was written.
- ``barrier.py``: keeps ranks out of collectives while another rank is still restoring.
- ``progress.py``: shows the agent and the other ranks how far a restore has come.
"""
