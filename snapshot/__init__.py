"""In-memory snapshots after REFT: a process on each node owns them, so they outlive the ranks.

That process is the *snapshot manager*. Parity covers the loss of a whole node, and checkpoints are
written from the snapshots. ``docs/design/snapshots.md`` explains why this is correct. To read the
code, follow the steps below, beginning with ``client.py``.

**The paper's terms, and ours**

- Snapshot management process (SMP): the snapshot manager, ``Manager``; ``smp`` in messages.
- Snapshot: a snapshot, which identifiers call a ``version``. A ``VersionId`` is a step and an
  ``epoch``, which counts the job's generations (starts of its ranks).
- A rank's shard of a snapshot: an *image*. A *slot* is the shared memory, a memfd, that holds one.
- Erasure coding (RAIM5) over a sharding group: parity over a parity group, in ``parity/``.
- Saving a checkpoint to storage: a ``flush``.

An image is *sealed* when it is complete, and a snapshot is *committed* when all ranks of all nodes
have sealed theirs. A *small image* has only a rank's non-sharded state, such as its RNG state.

**One snapshot, from the grant of a slot to the commit**

1. *Reserve.* At the start, each rank asks for its slots (``client.py``, ``ranks.py``). The manager
   decides how many fit (``memory_planner.py``) and allocates them (``store.py``, ``memory.py``). It
   sends the memfds to the rank, and to the agent, which only holds them open.
2. *Grant.* The manager lends the rank a slot to write, usually ahead of time, in its answer to the
   previous seal. It never grants a slot whose snapshot is the newest committed one, may still
   commit, or is being read (``protocol/custody.py``). A rank that gets no slot skips the snapshot.
3. *Capture.* At a step on which all ranks have agreed (``scheduling.py``), the rank copies its
   state into the slot while it trains on (``checkpoint/capture/``, driven by
   ``runtime/step/backends/snapshots.py``).
4. *Seal.* The rank completes the image's header, and tells the manager, which checks that header
   (``ranks.py``, ``store.py``).
5. *Announce.* Once all local ranks have sealed, the manager tells its neighbours, and sends a few
   of them the small images (``gossip.py``).
6. *Commit.* Each manager finds out by itself that all nodes have announced
   (``checkpoint/protocol/commit.py``). Older slots can then be granted again, and ``manager.py``
   offers the snapshot to ``parity/``, and to any checkpoint that waits for it (``flush.py``).

**When a process dies in the middle**

- *A rank.* Its slots stay. The agent tells the manager, which reads from the header how far the
  rank got (``manager.py``, ``store.py``). If the image was begun, a local rank with the same
  tensors completes it (``protocol/takeover.py``). An image that stays incomplete costs only that
  snapshot, because the committed one is in another slot. The manager reports what the node holds,
  the coordinator chooses a snapshot, and the new ranks map it and restore (``client.py``).
- *The manager.* The ranks train on. They can still write a slot that they were granted, and skip
  further snapshots until the agent has started a new manager. That gets the same memfds, and
  rebuilds its state from the slots' headers (``store.py``). The ranks reconnect and claim their
  slots (``ranks.py``), and the announcements are repeated (``gossip.py``). No sealed slot is lost.
  The copies of other nodes' small images are, unless those nodes are alive to send them again.
- *The node*, or its agent. Its slots are gone, and only a snapshot that it has already announced
  can still commit. The survivors keep their newest committed one. If they hold copies of
  everything, a replacement fetches those (``fetcher.py``). Otherwise all ranks go back to a
  snapshot with parity, usually the newest, and the lost images are rebuilt (``parity/``). If
  neither is possible, or if a checkpoint is clearly faster, the job restores a checkpoint. A job
  that stops without the node saves through ``handover.py``.

**Where we depart from REFT**

- REFT shards a snapshot across the data-parallel ranks. We split replicated state only among the
  ranks of one node. Every node can then restore it locally, and DDP needs no parity.
- RAIM5 covers one lost node of a group. Our parity can cover several, and is made only if the state
  has too few copies. It may protect an older snapshot than the newest.
- REFT's two layers are the SMP and erasure coding. We also protect the manager itself, through the
  agent's hold on the memfds, and let a survivor complete a dead rank's image.

**The files**

The process and its ranks:

- ``manager.py``: the entry point and event loop, which connects all other parts.
- ``protocol/``: the messages, and the rules without I/O.
- ``client.py``, ``ranks.py``: the rank's and the manager's end of their connection.
- ``store.py``: the node's slots, and its copies of other nodes' non-sharded state.
- ``frozen_blocks.py``: the blocks that hold frozen tensors once for all snapshots.
- ``progress.py``: heartbeats that tell slow work from stuck work.

Memory:

- ``memory.py``: allocates and maps memfds, and counts them against a budget.
- ``pages.py``: keeps snapshots on the NUMA nodes that ``comms/host/numa.py`` chooses.
- ``memory_planner.py``: applies the memory plan when ranks reserve slots, and after a shortage.
- ``memory_watch.py``: watches the host for a shortage or an OOM kill.
- ``slot_count.py``: frees and borrows slots while the ranks train.
- ``spare_slots.py``: allocates an idle spare's slots in advance.
- ``memory_text.py``: words the messages about the plan.

``protocol/memory_plan.py`` chooses the highest memory level that fits a node. The coordinator
passes the lowest level on to all nodes and to later launches, and does not count the OOM kill as a
failure (``recovery/protocol/membership/step_down.py``).

Between nodes:

- ``gossip.py``: tells the neighbours what this node has sealed, which commits snapshots.
- ``scheduling.py``: agrees on the snapshot schedule, and tells the ranks.
- ``counts.py``: passes the neighbours' counts of collectives to the agent, for hang detection.
- ``network.py``: keeps connections for bulk data open, over several interfaces.
- ``source.py``: one connection on which a thread asks another manager for data.
- ``node_row.py``: the sizes and digests of a node's snapshots, as other nodes learn them.
- ``fetch.py``: sends and receives whole snapshots, or only their headers and indexes.
- ``fetcher.py``, ``digest_index.py``: fetch chunks by their digests, and find them on the donor.
- ``lanes.py``: worker threads that each handle one range of the node's data.

Parity and checkpoints:

- ``parity/``: encodes parity, scrubs it, and rebuilds lost nodes. It has a map of its own.
- ``erasure/``: the Reed-Solomon code.
- ``flush.py``: writes slots to checkpoint files; of replicated state, only this node's stripe.
- ``handover.py``: writes a checkpoint without ranks, and rebuilds lost nodes' parts from parity.
- ``rescue.py``: writes the survivors' checkpoint when the coordinator is lost.
"""

from __future__ import annotations

from ftrain.checkpoint.protocol import tree_vote
from ftrain.comms import wire
from ftrain.snapshot.protocol import messages, protection, rescue, schedule

wire.register(*messages.MESSAGES, *protection.MESSAGES, *tree_vote.MESSAGES, *rescue.MESSAGES)
wire.register(*schedule.MESSAGES)
