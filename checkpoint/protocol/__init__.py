"""Rules without I/O for when a snapshot is committed, and for which checkpoints may be resumed.

Snapshots, whose commit ``snapshot/gossip.py`` runs:

- ``commit.py``: commits a snapshot once every node has announced it.
- ``tree_vote.py``: the unanimous vote over a tree that a large job uses for that.
- ``coverage.py``: summarizes what many nodes hold of a snapshot, in a bounded size.
- ``agreement.py``: checks that the ranks' parts of a snapshot belong together.
- ``rank_sets.py``: short names for sets of ranks.

Checkpoints:

- ``lineage.py``: decides which checkpoints belong to the run's history.
- ``marks.py``: marks checkpoints that are bad, or that ``ftrain checkpoints rollback`` set aside.
- ``retention.py``: decides which checkpoints to keep.
- ``upload_risk.py``: the time between uploads on machines that may vanish.
- ``bucket_access.py``: a host's settings for direct uploads.
- ``overflows.py``: decides when a loss scaler's skipped updates mean that learning has stopped.

Marked checkpoints are not resumed, and do not count for retention. Each rank applies the overflow
rule (``runtime/extensions/numerics/overflows.py``). Publishing puts the first skipped step into the
manifest, and retention keeps a checkpoint before it for ``recovery/protocol/rewind.py``.
"""
