"""Decides when a job has failed and how it recovers, and injects faults to test that.

The decisions are pure rules in ``protocol/``. The other modules observe ranks from outside, through
their shared-memory telemetry pages and ``/proc``, so they need no help from a rank that hangs. Each
agent runs them for its own ranks (``launch/agent/rank_monitor.py``).

- ``protocol/``: membership, restore plans, hang detection, diagnosis and numerical failures.
- ``observer.py``: samples a node's ranks for the watchdog (``protocol/watchdog.py``).
- ``stalls.py``: measures how long a rank has stalled, and in which operations.
- ``idleness.py``: measures how long a rank has been idle, or has waited for other ranks.
- ``progress.py``: measures whether a rank ends steps, or shows other progress.
- ``process_usage.py``: reads the CPU time, I/O and TCP traffic of a process and its descendants.
- ``node_file.py``: the file in which an agent lists its node's processes.
- ``injection/``: fault injection.
"""
