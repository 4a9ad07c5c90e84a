"""The job-wide rules that name a hung, slow or corrupt rank, or a bad link. They do no I/O.

Read ``rules.py`` first. Ranks record the evidence (``runtime/extensions/diagnosis/``) in shared
memory (``comms/monitoring/rank_tables.py``), and each agent sends it with its ranks' stall times
(``launch/agent/rank_monitor.py``). ``launch/coordinator/features/diagnosis.py`` records the rules'
inputs for replay, acts on their verdicts, and has every step timed while a test is undecided. A
hang comes back to the suspect's agent as a rank failure. Whether the node is then quarantined is
decided in ``recovery/protocol/membership/``.

- ``rules.py``: feeds the agents' reports to all rules.
- ``findings.py``: the types of the verdicts.

Hangs:

- ``wait_graph.py``: builds the wait-for graph from the stalled ranks' operations.
- ``hangs.py``: explains a stalled job from that graph.
- ``idle_ranks.py``: finds a rank that is idle outside the steps while others wait for it.
- ``collective_counts.py``: finds the step in which the ranks' numbers of collectives diverged.
- ``backend_timeouts.py``: names the ranks that never entered a collective that timed out.
- ``retries.py``: gives a collective the time for which NCCL retries.
- ``without_session.py``: restarts a script without a Session only on proof, and names its waits.
- ``wait_reports.py``: decides when those are reported and notified.
- ``left_out.py``: in a job that is only watched, follows a hang that no restart ends.

Slowness and corruption:

- ``stragglers.py``: finds ranks that keep taking longer than their peers.
- ``intermittent.py``: finds a rank that is slow in only some steps.
- ``uneven_load.py``: finds a rank that is late because it is sent more work.
- ``transfers.py``: notices that collectives have become slow.
- ``links.py``: locates a network fault in the matrix of delays between nodes.
- ``corruption.py``: names the replica that differs, by a vote over digests.
"""
