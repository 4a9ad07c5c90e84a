"""Starts and watches child processes, and cleans up after them.

- ``children.py``: starts, reaps and kills the supervisor's children.
- ``heartbeat.py``: detects a stopped or hung child of the supervisor.
- ``cannot_start.py``: gives up, after a few starts, on a process that has never worked.
- ``exits.py``: observes slow exits and core dumps in ``/proc``.
- ``shared_segments.py``: removes the named shared memory that killed ranks leave behind.
- ``command_channel.py``: the socket on which a command under ``--attach`` reports its job.
"""
