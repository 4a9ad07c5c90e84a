"""Fault injection: the catalogue of faults, and the process that injects them on a schedule.

Read ``faults.py`` first, then ``injector.py``. Every kind of fault is listed in ``faults.py``. One
that acts from outside the rank also has code in ``actions.py``, or in ``degradations.py`` if the
job runs on with it. The job's processes carry out disk faults themselves
(``comms/files/disk_faults.py``).

The injector:

- ``faults.py``: the kinds of fault, their schedules, and the faults that run inside a rank.
- ``injector.py``: the process that injects faults and records them.
- ``fault_log.py``: reads and writes the files for ``faults.replay``.
- ``job_view.py``: reads the job's node files and telemetry pages.
- ``targets.py``: handles for the target processes, safe against the reuse of process ids.
- ``step_holds.py``: holds a rank at a fault's step until the injector has acted.
- ``coordinator_hold.py``: makes the supervisor delay the restart of a coordinator or a node.

The faults:

- ``actions.py``: kills and stops processes.
- ``degradations.py``: slowdowns, and bad links, nodes, disks and bits.
- ``slow_process.py``: slows a process by stopping it for most of the time.
- ``step_times.py``: measures the normal step time, from which a slowdown's delay follows.
- ``links.py``: throttles or cuts the TCP connections between two nodes.
- ``numerical.py``: the injector's side of the faults that make a step's numbers wrong.
- ``bit_flip.py``: flips a bit inside a rank.
"""
