"""The snapshot managers' messages and rules, without I/O.

Read ``custody.py`` first: it keeps a committed snapshot from being overwritten. The commit itself
is in ``checkpoint/protocol/commit.py``. ``costs.py``, ``budget.py`` and ``lag.py`` run in the ranks
(``runtime/step/observers/budget.py`` and ``runtime/step/budget/``), and the failure rate that they
assume comes from ``recovery/protocol/failure_history.py``.

In identifiers here, a *version* is a snapshot, an *image* is one rank's part of it, and an *epoch*
is the number of a generation: one start of the job's ranks.

Messages:

- ``messages.py``: what agents, ranks and other nodes say to a manager, and its answers.
- ``rescue.py``: the messages for the checkpoint that survivors write without a coordinator.
- ``topology.py``: which managers talk to each other.

Slots:

- ``custody.py``: decides which slot a rank may write.
- ``standings.py``: announces that a node skipped a snapshot, so that all can reuse its slots.
- ``takeover.py``: chooses the survivor that completes a dead rank's snapshot.
- ``memory_plan.py``: chooses the highest memory level that fits a node.

Intervals:

- ``costs.py``: estimates what snapshots and parity cost a rank.
- ``budget.py``: chooses the intervals from those costs and the failure rate, within the budget.
- ``schedule.py``: makes all ranks take their snapshots at the same steps.
- ``lag.py``: bounds how far a rank runs ahead of parity.

Parity:

- ``placement.py``: which nodes protect each other, and where each chunk of parity lies.
- ``protection.py``: which snapshot each round of parity protects, and when the round is complete.
- ``keeping.py``: which rounds a node keeps.
- ``rebuild.py``: which survivor decodes each range of a lost node.
"""
