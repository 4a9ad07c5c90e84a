"""The observer interface, and the observers that report a rank's progress and check its state.

An observer follows the steps without being part of their state machine.  It registers with
``@observer``, sees the lifecycle as a read-only ``StepView`` or as a ``StepControl``, and can
object to a rollback.  It lives for one generation.  Each Python call in a step costs microseconds,
because the caches are cold, so observers mute the events that they don't need.
``tests/end_to_end/snapshots/test_quiet_steps.py`` counts the calls.

- ``base.py``: ``StepObserver``, the events of a step, and how observers register for them.
- ``views.py``: ``StepView`` and ``StepControl``.
- ``announcer.py``: passes events to the observers, phases to the watchdog and warnings to the user.
- ``progress.py``: tells the agent how far the rank is.
- ``updates.py``: reports each completed update, for the rule in ``recovery/protocol/lapses.py``.
- ``budget.py``: measures updates for the overhead budget.
- ``long_work.py``: requests a snapshot before a step in which long work is foreseen.
- ``replica_comparison.py``: checks after a run's first updates that DDP's replicas are equal.
- ``uneven.py``: detects ranks that take different numbers of steps under DDP's ``join()``.
- ``faults.py``: fires injected faults at their points of a step.
"""
