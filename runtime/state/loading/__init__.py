"""Copies saved bytes into live tensors, verifies them, and keeps restoring ranks in step.

``runtime/step/restore/`` finds the bytes in snapshots and checkpoints, and calls these modules.

- ``placement.py``: copies bytes to their place in live tensors, however those are sharded.
- ``readback.py``: reads the restored tensors back, and compares them with what was written.
- ``source.py``: lets tensors be read a second time from where a restore took them.
- ``barrier.py``: keeps ranks out of collectives while another rank is still restoring.
- ``progress.py``: shows the agent and the other ranks how far a restore has come.
- ``owner.py``: ``Owner``, which a restore asks whose state it is before it writes anything.
- ``loss_watch.py``: decides whether a non-finite loss after a restore counts against that state.
- ``resume_notes.py``: differences from the saved run that a restore passes to the restart check.
"""
