"""Finds values that a restart would lose, and checks that a restart was exact.

- ``unsaved/``: warns of unsaved values in the first steps, before any failure.
- ``restorable.py``: warns at the first snapshot if a restore could not load it.
- ``restart/``: compares a restarted rank with its predecessor.
- ``kept_by_name.py``: saves the values that ``recovery.keep`` names, through ``ftrain.keep``.
- ``step_trace.py``: a rank's part in ``ftrain verify``: digests around each step, and the kills.
- ``earlier_output.py``: tells ``ftrain verify`` if the script has resumed from its first run.
"""
