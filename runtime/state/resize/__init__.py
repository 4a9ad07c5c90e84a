"""Continues a run's limits on another number of ranks.

This applies to any restore at another size, whether or not the job is elastic.
``runtime/state/data/resize.py`` does the same for the data position, and
``runtime/state/schedules/stretching.py`` for learning-rate schedules.

- ``ratios.py``: decides whether a number follows the world size, or the user has edited it.
- ``history.py``: remembers the run's sizes, and moves its limits.
"""
