"""Captures the training state, and stores it as checkpoints on disk and in object stores.

Read ``capture/engine.py`` first. The memory that a snapshot is captured into belongs to
``snapshot/``, and ``runtime/state/`` decides what is saved. Only ``device.py`` calls CUDA, and a
wait in capture or restore needs a scenario in ``tests/gpu/support/ordering_scenarios.py``.

From live tensors to storage:

- ``capture/``: copies live tensors into a snapshot.
- ``formats/``: the layout of snapshots, checkpoint files and manifests.
- ``storage/``: the checkpoint directory.
- ``file_io/``: reads and writes files, with direct I/O, retries and a rate limit.
- ``remote/``: copies of checkpoints in an object store.
- ``protocol/``: rules without I/O, for committing snapshots and for which checkpoints count.
- ``destination.py``: opens the store that a job writes to, the directory or the bucket.
- ``page_size.py``: the alignment that the formats and direct I/O share.
- ``interval.py``: chooses the checkpoint interval, and stretches the default by the write time.

Tensors:

- ``tensors.py``: describes the state's tensors, and the part of each that a rank captures.
- ``weak_tensor.py``: weak references to GPU state, so a script can offload it between snapshots.
- ``boxes.py``: intersects shards, to restore with another sharding or number of ranks.
- ``scatter.py``: puts the bytes of a chunk into the memory that they are restored to.
- ``catalogue.py``: lists a checkpoint's tensors from its files' footers, without torch.
- ``non_finite_scan.py``: finds NaN and infinity in tensors and checkpoints, without torch.

GPUs:

- ``device.py``: all of ftrain's CUDA calls.
- ``pinning.py``: pins a snapshot buffer in pieces.
"""
