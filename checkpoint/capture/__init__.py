"""Copies live tensors into a snapshot while training goes on.

Read ``engine.py`` first. At a step boundary, the training thread copies non-sharded state, buffers
and tensors in host memory, and enqueues checksums of the tensors on a GPU. During forward and
backward, the capture thread copies parameters and optimizer state from the GPU, and it and its
helper threads hash everything without the GIL. The optimizer's pre-hook waits for that copy if
necessary, and the slot is sealed once it is hashed. A copy that does not match its checksums is
discarded, so the script may write to its tensors meanwhile.

Copying:

- ``engine.py``: the capture of one snapshot, from the step boundary to the seal.
- ``slots.py``: the interface to the owner of the snapshot memory.
- ``copying.py``: works out once which bytes are copied where.
- ``chunk_copier.py``: copies tensors into a slot's chunks, and hashes them.
- ``gpu_streams.py``: copies from GPUs in separate streams.
- ``workers.py``: threads that share the copying and hashing.
- ``late_tree.py``: non-sharded state that is not packed yet, or still comes from the GPU.
- ``live_parts.py``: reads live tensors, to write a checkpoint without a snapshot.

Checking:

- ``checksums.py``: proves that a copy from a GPU has the bytes of its step boundary.
- ``finite.py``: finds new NaNs and infinities; a snapshot that has any is not sealed.
- ``spot_checks.py``: compares samples of live memory with a snapshot; kept for compatibility.

Frozen tensors:

- ``frozen_tensors.py``: holds them once, in a block that all snapshots share.
- ``change_detector.py``: finds out whether tensors have changed, without a copy of them.
- ``write_tracker.py``: asks the kernel which pages have been written.
"""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
