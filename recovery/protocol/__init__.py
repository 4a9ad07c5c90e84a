"""The rules of recovery, as state machines and functions without I/O.

``membership/`` decides when ranks stop and start, and ``planner.py`` what they restore; read those
first. The coordinator (``launch/coordinator/``) and the agents (``launch/agent/``) feed the rules
and carry out their decisions. A few rules, such as ``spikes.py`` and ``audit.py``, run in the
ranks.

Generations and restore plans:

- ``membership/``: the state machines of the coordinator and the agents.
- ``planner.py``: chooses among memory, parity and a checkpoint, by the job's measured rates.
- ``rates.py``: measures those rates.
- ``restore_policy.py``: the coordinator's use of the planner; rules out what failed to restore.
- ``bad_versions.py``: remembers which snapshots and checkpoints are bad or suspect.
- ``plan.py``: finds the newest snapshot or checkpoint that restores exactly.
- ``holdings.py``: sorts the nodes' inventories by snapshot.
- ``rebuilds.py``: finds which lost nodes parity can rebuild.
- ``donors.py``: finds the replaced nodes whose snapshots a restore still needs.
- ``nearest.py``: tells each node of a large job which nodes to fetch from first.
- ``checkfree.py``: replaces the exact plan with an incomplete snapshot and a list of lost stages.
- ``handover.py``: divides a checkpoint among the remaining nodes (``snapshot/handover.py``).

Hangs and hardware:

- ``watchdog.py``: the hang rules that one node can decide.
- ``diagnosis/``: the job-wide rules for hangs, stragglers, slow links and corruption.
- ``timeouts.py``: extends the timeouts of a step that has hung, and of waits that have ended.
- ``would_have.py``: the actions that a launch leaves out if it only watches, and what that costs.
- ``hardware.py``: turns readings of GPUs and InfiniBand ports into findings.

The timeouts also grow by NCCL's retry time (``runtime/base/nccl_retries.py``).

Bad numbers:

- ``numerics.py``: after a non-finite step, chooses to replay, try a spare, skip or stop.
- ``spikes.py``: finds spikes in the loss and the gradient norm.
- ``rewind.py``: decides how far to go back after a spike, or when a scaler skips every update.
- ``repair.py``: decides what follows when replicas differ.
- ``audit.py``: compares repeated runs of a step.

Each such finding becomes a rank failure of its own kind. It takes the usual path, with the same
processes where that is exact, and the restore plan names the steps to replay or skip. Non-finite
state is found by ``checkpoint/capture/finite.py``, differing replicas by ``diagnosis/``, and the
rest by ``runtime/extensions/numerics/``. The state of ``numerics.py`` is stored with the membership
state, and the coordinator's features of the same names apply the rules for rewinds and repairs.
After an audit the ranks decide and restore within their generation; the coordinator only reports it
and counts it against the node.

Checks after a restart:

- ``restart_check.py``: plans the step that a restart repeats, and combines the ranks' results.
- ``resize_effect.py``: judges the learning rates after a resize (``runtime/extensions/resize/``).
- ``divergence.py``: finds where two runs of a script first differ, for ``ftrain verify``.

Where a resize has certainly done damage, that is a rank failure of the kind ``RESIZE``. The
coordinator logs an incident once every node has its restart check's result
(``launch/coordinator/checked_incidents.py``).

Over a whole run:

- ``failure_history.py``: estimates the time between failures from the run's history.
- ``lapses.py``: finds a tier whose newest copy falls behind training, and chooses the next repair.
- ``exploration/``: the analysis of ``ftrain explore``.

``launch/coordinator/features/failure_rate.py`` keeps the failure history and sends the estimate to
the agents. They put it into the telemetry pages, and each rank chooses its intervals from it
(``snapshot/protocol/budget.py``).

The lapse rule shares no code with the schedules that it checks. Ranks report each completed update
(``runtime/step/observers/updates.py``). ``launch/coordinator/features/lapses.py`` announces a
lapse, and sends a ``RepairOrder`` until each node's report shows it. The last repair is
``launch/agent/rank_writes.py``.
"""
