"""Continues a run's limits and schedules on another number of ranks.

``ratios.py`` decides whether a number follows the ranks, ``history.py`` moves the run's limits, and
``stretching.py`` moves a scheduler to the same share of its new length.
"""
