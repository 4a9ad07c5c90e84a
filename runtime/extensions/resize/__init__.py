"""Checks that the learning rates continue as they should after the number of ranks has changed.

The restore has already moved the limits and schedules that follow the ranks
(``runtime/state/resize/``).  ``recovery/protocol/resize_effect.py`` judges the rates of the first
updates, and certain damage is a rank failure of the kind ``RESIZE``.

- ``check.py``: reads those rates, and reports them, warns, or fails the resize.
- ``passes.py``: counts the batches in an update of a loop that fetches its own.
- ``schedule_end.py``: keeps ``OneCycleLR`` from raising an error in the steps that a resize adds.
- ``wording.py``: what the user is told about the effect of a resize.
"""
