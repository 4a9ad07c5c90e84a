"""``ftrain explore``, which launches a job many times with faults to find cascading failures.

This package runs the trials. The pure analysis, which also chooses each next trial, is in
``recovery/protocol/exploration/``, and ``launch/reporting/exploration.py`` reports the result.

- ``explorer.py``: runs trials until the time budget ends, and stores the result.
- ``trial.py``: launches one trial, follows its logs, and ends it once the outcome is known.
"""
