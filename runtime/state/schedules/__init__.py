"""Hyperparameters and learning-rate schedules, which may differ from those of the saved run.

- ``hyperparameters.py``: finds the hyperparameters that the user has edited between launches.
- ``copies.py``: keeps those edits when another object loads its own copy of the saved state.
- ``curves.py``: what identifies a schedule, and its value at a step.
- ``stretching.py``: after a resize, moves a scheduler to the same share of its new length.
"""
