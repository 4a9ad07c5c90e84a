"""Checks that learning rates, random numbers and samples continue as they should after a resize.

The restore has already moved the limits and schedules that follow the ranks
(``runtime/state/resize/``).  ``recovery/protocol/resize_effect.py`` judges the rates of the first
updates, and certain damage is a rank failure of the kind ``RESIZE``.

- ``check.py``: reads those rates, and reports them, warns, or fails the resize.
- ``draws.py``: warns if ranks that drew alike now differ, or their samples miss part of an epoch.
- ``per_rank_state.py``: warns early if an elastic job's state can't be restored at another size.
- ``passes.py``: counts the batches in an update of a loop that fetches its own.
- ``schedule_end.py``: keeps ``OneCycleLR`` from raising an error in the steps that a resize adds.
- ``wording.py``: what the user is told about the effect of a resize.
"""
