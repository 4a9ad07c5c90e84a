"""Finds bad numbers in a rank: non-finite updates, loss spikes and silent corruption.

A finding becomes a rank failure of its own kind.  Recovery keeps the processes where that is exact,
and the restore plan names the steps to replay or skip.  The capture thread finds non-finite state
(``checkpoint/capture/finite.py``), and ``recovery/protocol/numerics.py`` decides whether to replay,
try a spare, skip or stop.  ``recovery/protocol/rewind.py`` has the rules for going back after a
spike, or after a loss scaler has skipped every update (``checkpoint/protocol/overflows.py``).  In
an audit the ranks decide and restore within their generation; the coordinator only reports the
result, and counts it against the node.

Observers:

- ``non_finite.py``: turns a non-finite update into an error that says where it came from.
- ``spikes.py``: gives each loss and gradient norm to the rule in ``recovery/protocol/spikes.py``.
- ``overflows.py``: reports a loss scaler that skips every update.
- ``audit.py``: runs an update twice, and lets ``recovery/protocol/audit.py`` judge the results.
- ``verified.py``: takes snapshots of the steps that a replay has verified.
- ``faults.py``: fires the injected faults that make a step's numbers wrong.

What they read:

- ``backward.py``, ``clipping.py``: hook backward passes, and read the norm used for clipping.
- ``origin.py``: remembers on the device whether the rank's own loss and gradients were finite.
- ``suspects.py``: notices the updates in which they were not, without waiting for a GPU.
- ``buffers.py``: warns of buffers that turn NaN, which would show only in evaluation.
"""
