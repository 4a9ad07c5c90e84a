"""What processes record for others to read: the event log, and each rank's shared memory.

The agent creates a telemetry page for each rank. The rank writes to it, and
``recovery/observer.py`` reads it without the rank's help.

- ``events.py``: a log of JSON lines within a disk budget; ``launch/common/run_files/events.py``
  types them.
- ``telemetry.py``: the telemetry page and its fields.
- ``rank_tables.py``: the page's tables of process groups, collectives, step times and digests.
- ``fingerprints.py``: the step fingerprints that a rank leaves for its successor's restart check.
"""
