"""The job-wide rules that name a hung, slow or corrupt rank, or a bad link.  They do no I/O.

They follow C4D, the diagnosis half of C4 (arXiv 2406.04594).  The ranks of a job meet in every
collective, so comparing their records of those shows which rank or link holds the others up.
``docs/design/diagnosis.md`` explains the thresholds.  Read ``rules.py`` first.

C4's terms and ours:

- The *collective library*, which C4 extends to record its operations, is here unchanged torch.  We
  read its flight recorder, and hook its operators (``runtime/extensions/diagnosis/``).
- The *C4a agent* is each node's agent (``launch/agent/rank_monitor.py``).
- The *C4D master* is ``DiagnosisRules``, which the coordinator runs.
- The four *syndromes* are members of ``Syndrome``.  A communication hang and a non-communication
  hang come from ``hangs.py``, communication slow from ``transfers.py``, and non-communication slow
  from ``stragglers.py``.
- The *matrix of delays* between senders and receivers is in ``links.py``.

A *verdict* is a ``Diagnosis``, and its *suspects* are the ranks that it names.  A rank is *stalled*
if for a while it has not ended a step, enqueued or completed a collective, or seen its GPU advance.
It is *quiet* if, in any phase, it is idle, waits (even by spinning), has exited, or is inside
``allow_idle()``.  A *watchdog* is an agent's own check of its ranks
(``recovery/protocol/watchdog.py``), which sees only one node.

One diagnosis, in which the GPU of rank 5 sticks before an all-reduce:

1. The other ranks enter the all-reduce, and wait.  Each rank's heartbeat thread notices the
   standstill, and writes the rank's counts and incomplete collectives to shared memory
   (``runtime/extensions/diagnosis/stall_evidence.py``).
2. Each agent reads that, adds how long the rank has been stalled (``recovery/stalls.py``), and
   sends a ``TelemetryReport``.  It repeats the report for as long as the stall lasts.
3. The coordinator records the report for replay, and passes it to ``rules.py``, which keeps the
   newest one of each node.
4. ``wait_graph.py`` matches the ranks' calls by group and sequence number.  Rank 5 has not entered
   the all-reduce and waits for nobody, so it is the graph's *root*.
5. ``hangs.py`` names rank 5 once its GPU has stood still for three quarters of the hang timeout,
   and no other rank can still release it.  It waits longer in a first step, or if the host has not
   enqueued the all-reduce.  Had all ranks entered the all-reduce, the agents would first have
   measured their links, and ``links.py`` would have looked for a cut one.
6. ``launch/coordinator/features/diagnosis.py`` collects stacks, logs the verdict, and sends the
   suspect's agent a ``RestartOrder``.  The agent reports a rank failure, and from there
   ``recovery/protocol/membership/`` restarts the ranks and may quarantine the node.

If a process dies in the middle of that:

- A rank.  Its agent reports the failure, and the ranks restart without a verdict.  There are two
  exceptions.  If the backend's timeout has ended it, ``backend_timeouts.py`` names the ranks that
  it waited for.  If it has exited with status 0, its agent or ``hangs.py`` names it once others
  wait for it or fail, unless all ranks of its node have exited.
- An agent.  Its node counts as lost almost at once, without a verdict.  If the agent is only
  silent, its last report soon counts as stale (``rules.py``), and its ranks as making progress, so
  ``hangs.py`` does not blame them.  The node is then lost after ``detection.node_lease_s``.
- The coordinator.  The rules persist nothing.  The agents measure the stalls and keep reporting
  them, so its successor finds the hang again.  They also keep the lengths of waits that have ended
  by themselves.  The tests for slowness begin anew.  Meanwhile the watchdogs work without it.  If
  the stall is twice the timeout old by then, the first verdict does not wait for the links' probe.

Where we depart from C4:

- We have no records from the transport layer.  The delay matrix comes from a TCP probe between the
  agents, which runs only when collectives are slow or stalled, or after a communication hang.
- Only a sample of the steps is timed, until a test is undecided.  Only durations are compared, so
  the hosts' clocks need not agree.
- C4 relies on equal, periodic work.  We compare only ranks that hold the same part of the model,
  allow for larger batches and uneven routing, and let ranks wait for one that evaluates or saves.
- There are four more syndromes: mismatched collectives, uneven load, silent corruption and unequal
  random numbers.
- These rules don't include C4P, the paper's planning of network paths.

All rules:

- ``rules.py``: feeds the agents' reports to the rules, and schedules the probes.
- ``findings.py``: the types of the verdicts.

Hangs:

- ``wait_graph.py``: builds the wait-for graph from the stalled ranks' operations.
- ``hangs.py``: explains a stalled job from that graph.
- ``idle_ranks.py``: finds a rank that is idle outside the steps while others wait for it.
- ``collective_counts.py``: finds the step in which the ranks' numbers of collectives diverged.
- ``backend_timeouts.py``: names the ranks that never entered a collective that timed out.
- ``retries.py``: gives a collective the time for which NCCL retries.
- ``without_session.py``: restarts a script without a Session only on proof, and names its waits.
- ``wait_reports.py``: decides when those waits are reported and notified.
- ``left_out.py``: in a job that is only watched, follows a hang that no restart ends.

Slowness and corruption:

- ``stragglers.py``: finds ranks that keep taking longer than their peers.
- ``intermittent.py``: finds a rank that is slow in only some steps.
- ``uneven_load.py``: finds a rank that is late because it is sent more work.
- ``transfers.py``: notices that collectives have become slow.
- ``links.py``: locates a network fault in the matrix of delays between nodes.
- ``corruption.py``: names the replica that differs, by a vote over digests.
"""
