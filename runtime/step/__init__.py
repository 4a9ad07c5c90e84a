"""Takes a rank through its steps, and saves, restores and rolls back the state between them.

Read ``lifecycle.py`` first.  ``StepLifecycle`` and its parts live as long as the script, and only
the lifecycle assigns its fields.  A ``Generation`` and the observers live for one start of the
ranks.  A generation is built from a ``RankEnvironment``, a plain value, so a rank can close one and
open the next over its live state.

The lifecycle and its parts:

- ``lifecycle.py``: the stages, from opening a generation to the end of the loop.
- ``status.py``: the current stage, and its diagram.
- ``snapshot_taker.py``: what to snapshot, and when.
- ``protocol/``: the pure state machine for which step boundary can still be saved.
- ``optimizer_hooks.py``: guards and counts the steps of optimizers and loss scalers.
- ``unregistered.py``: hooks the optimizers that the script creates in mid-run.
- ``step_recorder.py``: times a step, writes its record and checks its loss.
- ``bad_state.py``: rolls back or raises when the state is bad.
- ``loop_settings.py``: how the Session's loop, or a trainer's, describes itself.

One generation:

- ``generation.py``: the restore plan, backend, telemetry page, heartbeat and step records.
- ``awaited_checkpoint.py``: has one particular snapshot written as a checkpoint.
- ``backends/``: saving to the snapshot manager, or to files.
- ``restore/``: restoring.
- ``rollback/``: returning to an earlier step in the same process.
- ``observers/``: the interface for features that follow the steps, and the standard ones.
- ``monitor/``: what a rank measures and reports about its steps.
- ``budget/``: the cost of snapshots, and the intervals that follow from it.
- ``strategy.py``, ``batch.py``: the interface to replica groups, and their global batch.

The script's loop:

- ``shared_steps.py``, ``epochs.py``: what ``Session.steps()`` and ``Session.epochs()`` return.
- ``rewind.py``: undoes an epoch's first lines or a trainer's start hooks when they run again.
- ``accumulation.py``: gives each step its batches when the global batch is constant.
- ``loop_end.py``: saves a loop that the script leaves.
- ``loop_marks.py``: has a resumed run leave the loop at the same step.
- ``skipped/``: skipped steps in a loop that fetches its own batches.
"""
