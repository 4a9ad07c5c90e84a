"""Lazy capture: copies a rank's live tensors into a snapshot while training continues.

The idea is from DataStates-LLM (Maurya et al., HPDC 2024).  Parameters and optimizer state don't
change during forward and backward, so they can be copied from the GPU meanwhile, and only the
update has to wait.  Read ``engine.py`` first.  The design is in `docs/design/snapshots.md`.

=================================  ===============================================================
DataStates-LLM                     Here
=================================  ===============================================================
Checkpoint request (``save``)      ``CaptureEngine.start``, at a step boundary
Lazy, non-blocking copies          Lazy copies, in the capture thread and its own CUDA streams
The wait before the update         ``CaptureEngine.barrier``, in the optimizer's pre-hook
Pinned host cache                  *Slots*.  One holds an *image*, which is one rank's snapshot
The state dict without tensors     Non-sharded state; ``small`` in identifiers
Flush from the host to files       Writing a checkpoint, in ``snapshot/flush.py``
=================================  ===============================================================

One capture of state on a GPU:

1. At a step boundary, the training thread gets a slot (``engine.py``, ``slots.py``).  It checks
   that the frozen tensors are unchanged, or begins that check (``frozen_tensors.py``).
2. It copies what the next step may change: non-sharded state (``late_tree.py``), buffers, and
   tensors in host memory.  It enqueues checksums of the other tensors (``checksums.py``), wakes the
   capture thread, and returns to the script.
3. During forward and backward, the capture thread enqueues the copies of the parameters and the
   optimizer state (``chunk_copier.py``, ``copying.py``, ``gpu_streams.py``).  Once the copies
   that were made at the boundary are in the slot, it writes the image's header.
4. Before the update, the training thread waits until those copies are enqueued, and makes its
   stream wait until they are complete (``engine.py``).
5. As each chunk arrives, a thread compares it with its checksums, hashes it, scans it for NaNs, and
   marks it complete (``chunk_copier.py``, ``workers.py``, ``finite.py``).  A failed check discards
   the snapshot.
6. The capture thread *seals* the image and tells the snapshot manager.  The snapshot is *committed*
   once all ranks have sealed theirs (``checkpoint/protocol/commit.py``).

If the rank dies in the middle, its slots survive, because the snapshot manager owns them.  The
newest committed snapshot is in another slot, which no capture may overwrite
(``snapshot/protocol/custody.py``).  What becomes of the unfinished snapshot depends on the moment:

- Before the header is written, the slot counts as empty.  The snapshot never commits, and the job
  restores the newest committed one.
- After that, the slot has all that only this rank could supply, and shows which chunks are
  complete.  The manager asks a rank of the same node that holds the same tensors, as under DDP
  (``snapshot/protocol/takeover.py``).  If its tensors are still at that boundary, this survivor
  fills in the missing chunks and seals the image (``engine.py``).  An image that was copied
  entirely at the boundary needs only hashing.  The job waits ``snapshot.finish_capture_s`` for
  this.  Without such a survivor, as under FSDP, it again restores the newest committed snapshot.

Where we depart from DataStates-LLM:

- Its host cache is a circular buffer in the training process, on the way to files.  Our slots
  belong to another process, and a restarted rank restores from them.  Few snapshots become files.
- It assumes that only the optimizer writes to the tensors.  We check that, and turn lazy capture
  off for a script that does otherwise.
- By default we copy tensors in host memory at the boundary, because checking a lazy copy of them
  would cost about as much.
- We hash every chunk, store frozen tensors only once, and let survivors finish a dead rank's image.

Copying:

- ``engine.py``: the capture of one snapshot, from the step boundary to the seal.
- ``slots.py``: the interface to the owner of the snapshot memory.
- ``copying.py``: works out once which bytes are copied where.
- ``chunk_copier.py``: copies tensors into a slot's chunks, and hashes them.
- ``gpu_streams.py``: copies from GPUs in separate streams, without holding up the script's.
- ``workers.py``: threads that share the copying and hashing.
- ``late_tree.py``: non-sharded state that is not packed yet, or still comes from the GPU.
- ``live_parts.py``: reads live tensors, to write a checkpoint without a snapshot.

Checking:

- ``checksums.py``: proves that a copy from a GPU has the bytes of its step boundary.
- ``finite.py``: finds new NaNs and infinities; a snapshot that has any is not sealed.

Frozen tensors:

- ``frozen_tensors.py``: holds them once, in a block that all snapshots share.
- ``change_detector.py``: finds out whether tensors have changed, without a copy of them.
- ``write_tracker.py``: asks the kernel which pages have been written.
"""
