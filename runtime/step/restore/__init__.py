"""Restores snapshots and checkpoints into live tensors, and verifies the result.

Read ``restorer.py`` first.  Under the launcher, the coordinator's plan
(``recovery/protocol/plan.py``) says what to restore and from where.  ``runtime/state/loading/``
copies the bytes into the tensors and reads them back.

- ``restorer.py``: the steps of one rank's restore.
- ``restoration.py``: fills the tensors from any source that has their bytes undamaged.
- ``peers.py``: reads other nodes' snapshots, through this node's snapshot manager.
- ``from_files.py``: reads a checkpoint, and opens only the files that it needs.
- ``remote_copies.py``: reads from the object store what is damaged on disk.
- ``planned.py``: restores the checkpoint that the coordinator chose, without a snapshot manager.
- ``saved_ranks.py``: what a version's ranks have saved, without the bytes.
- ``other_layout.py``: restores a script's own pipeline with other stages or replicas.
- ``merged_gradients.py``: restores pending gradients on other ranks than have saved them.
- ``released_names.py``: translates the tensor names in checkpoints of release 0.1.0.
- ``released_layouts.py``: reads tensor subclasses and packed shards as releases up to 0.6.0 saved
  them.
"""
