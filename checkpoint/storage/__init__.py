"""Checkpoints on a file system: writing, publishing, listing and deleting.

Read ``durable.py`` first, then ``publisher.py``. Each snapshot manager writes its node's files
(``snapshot/flush.py``). The coordinator then writes the manifest and deletes old checkpoints
through ``Publisher``, which the standalone backend, the DCP writer, the importer and an agent's
rescue use too. A job writes only through its claim on the directory, and
``launch/common/checkpoints/copied_runs.py`` keeps a copied run out of it. On a full disk, any
writer deletes what ``expendable.py`` lists, and tries again.

Checkpoints:

- ``durable.py``: ``DurableStore``, with one file for each rank and a manifest for each checkpoint.
- ``versions.py``: the interface that it shares with ``checkpoint/remote/store.py``.
- ``publisher.py``: turns the written files into a checkpoint.
- ``listing.py``: reads a directory that other processes may be changing.
- ``lazy_files.py``: opens a checkpoint's files as a reader needs them.

Deleting what ``checkpoint/protocol/retention.py`` does not keep:

- ``sweep.py``: deletes checkpoints and leftovers, in an order that survives a crash.
- ``expendable.py``: what may be deleted when the disk is full.
- ``unfinished_saves.py``: temporary folders for a script's own saves, and their removal.

Who may write:

- ``lock.py``: the lock on a directory, which ends with its holder.
- ``claim.py``: keeps a job out of a directory that was deleted or taken over.
- ``ownership.py``: watches a job's claims, and decides what the loss of one means.
"""
