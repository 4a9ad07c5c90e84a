"""The snapshot manager: the process that owns a node's snapshots, so that they outlive the ranks.

Read ``manager.py`` first. A rank fills a slot (``checkpoint/capture/``, driven by
``runtime/step/backends/snapshots.py``) and seals it. Once all ranks of all nodes have sealed, the
snapshot is committed and older slots are freed. Managers agree on that directly, and in a large job
each talks to only a few neighbours. Parity and checkpoints are made from committed snapshots. The
agent holds the slots' memfds open too, so snapshots also survive the manager.

The process and its ranks:

- ``manager.py``: the entry point and event loop.
- ``protocol/``: the messages, and the rules without I/O.
- ``client.py``, ``ranks.py``: the rank's and the manager's end of their connection.
- ``store.py``: the node's slots, and its copies of other nodes' non-sharded state.
- ``frozen_blocks.py``: the blocks that hold frozen tensors once for all snapshots.
- ``progress.py``: heartbeats that tell slow work from stuck work.

Memory:

- ``memory.py``: allocates and maps memfds.
- ``pages.py``: keeps snapshots on the NUMA nodes that ``comms/host/numa.py`` chooses.
- ``memory_planner.py``: applies the memory plan when ranks reserve slots, and after a shortage.
- ``memory_watch.py``: watches the host for a shortage or an OOM kill.
- ``slot_count.py``: frees and borrows slots while the ranks train.
- ``spare_slots.py``: allocates an idle spare's slots in advance.
- ``memory_text.py``: words the messages about the plan.

``protocol/memory_plan.py`` chooses the highest memory level that fits a node. The coordinator
passes the lowest level on to all nodes and to later launches, and excuses the OOM kill
(``recovery/protocol/membership/step_down.py``).

Between nodes:

- ``gossip.py``: tells the neighbours what this node has sealed, which commits snapshots.
- ``scheduling.py``: agrees on the snapshot schedule, and tells the ranks.
- ``counts.py``: passes the neighbours' collective counts to the agent, for hang detection.
- ``network.py``: keeps connections for bulk data open, over several interfaces.
- ``source.py``: one connection on which a thread asks another manager for data.
- ``node_row.py``: the sizes and digests of a node's snapshots, as other nodes learn them.
- ``fetch.py``: sends and receives whole snapshots, or only their headers and indexes.
- ``fetcher.py``, ``digest_index.py``: fetch chunks by their digests, and find them on the donor.
- ``lanes.py``: threads that each work on one range of the node's data.

Parity and checkpoints:

- ``parity/``: encodes parity, scrubs it, and rebuilds lost nodes.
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
