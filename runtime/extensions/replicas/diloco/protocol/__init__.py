"""The rules of DiLoCo that every group evaluates alike, without I/O.

- ``schedule.py``: which parameters form a fragment, and when each fragment is exchanged.
- ``rounds.py``: what the groups tell each other in an exchange, and what they conclude from it.
- ``pacing.py``: how many steps each group trains under ``diloco.own_pace``, and when it is late.
"""
