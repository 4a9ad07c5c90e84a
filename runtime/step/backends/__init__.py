"""Where a rank saves its state: with the snapshot manager, or directly in checkpoints.

A rank writes checkpoints itself if it has no snapshot manager (``snapshot/manager.py``), or if
snapshots don't fit in memory.  It then publishes them through ``checkpoint/storage/publisher.py``,
as the coordinator does otherwise.

- ``snapshots.py``: the ``Backend`` interface, and the backend that uses the snapshot manager.
- ``standalone.py``: the backend that writes checkpoints from the rank itself.
- ``rank_file.py``: writes one rank's file for that backend.
- ``directory_guard.py``: locks and claims the directories of a run without a launcher.
"""
