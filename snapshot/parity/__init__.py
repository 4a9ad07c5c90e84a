"""Parity across nodes, from which the survivors rebuild a lost node's in-memory snapshots.

The idea is that of REFT (arXiv:2310.12670): keep snapshots in host memory outside the training
process, and protect them across nodes as RAID protects disks. Apart from ``loss_probability.py``,
this code runs in each node's snapshot manager. ``docs/design/snapshots.md`` explains the design.

**Terms**

====================================  ==========================================================
REFT                                  ftrain
====================================  ==========================================================
Snapshot management process (SMP)     Snapshot manager (``snapshot/manager.py``), or ``smp``
Sharding group                        Parity group (``snapshot/protocol/placement.py``)
RAIM5, which survives one lost node   ``snapshot.parity=1``, whose parity is an XOR
====================================  ==========================================================

In a group of *n* nodes that survives *m* losses, each node cuts its snapshots into *n-m* data
*chunks*. A *stripe* has one *part* on every node: a data chunk on *n-m* of them, and a parity
chunk, or *row*, on the other *m*. Any *n-m* parts give back the rest. With three nodes whose
snapshots are A, B and C, and with m = 1::

                node 0      node 1      node 2
    stripe 0    B0 ^ C0     B0          C0
    stripe 1    A0          A0 ^ C1     C1
    stripe 2    A1          B1          A1 ^ B1

Chunks are processed in *blocks* of 2 MiB. A *round* computes the parity of one snapshot on all
nodes. In identifiers, a ``version`` is a snapshot's ID, an ``image`` is one rank's snapshot, an
``epoch`` counts the generations of ranks, and *sound* means that no damage was found. An
image's own chunks, which its digests cover, and its frozen blocks are other units than these.

**One round**

1. A snapshot commits. If parity is due (``snapshot/protocol/schedule.py``), the *leader*, which is
   the job's lowest-numbered node, opens a round for it (``snapshot/protocol/protection.py``).
2. Each node *pins* that snapshot, so that no rank overwrites it, and takes a parity slot
   (``protector.py``, ``slots.py``).
3. For each row that it holds, a node fetches the stripe's data chunks (``encoder.py``) from the
   other nodes (``chunks.py``), and adds them up (``stripes.py``). Training continues meanwhile.
4. The node seals its slot by writing the record (``layout.py``), and votes.
5. Once all nodes have voted, the snapshot is *protected*. Only then do the nodes drop the previous
   round and its snapshot (``snapshot/protocol/keeping.py``). The exception is a node that is short
   of memory, and can't go on otherwise (``Protector._free_slots_if_stuck`` and ``turn_off``).

**One rebuild**

1. The coordinator's restore plan names a round, the lost node and its replacement. The
   replacement's manager starts the rebuild, and makes its ranks wait (``rebuilder.py``).
2. It asks the survivors what they hold of that round (``reconstruction.py``, ``survivors.py``), and
   divides the lost bytes among them in ranges (``snapshot/protocol/rebuild.py``).
3. Each survivor fetches the other inputs of its ranges, decodes them, and streams only the result
   to the replacement (``sums.py``).
4. The replacement verifies the result against digests. After a mismatch, the survivors check their
   inputs (``damage.py``), and the range is decoded without the damaged ones.
5. The replacement writes the snapshots' headers last, and its ranks restore as usual. The new
   generation's first round protects that snapshot again.

**If a process dies**

The agent replaces a dead snapshot manager, and hands it the same memory. If the agent dies, the
node and its memory are lost.

- *A manager, in a round.* Its successor adopts the sealed slots, and ignores one without a record
  (``slots.py``). The leader repeats its message, so the successor encodes again, or votes at once
  if its slot was sealed. The other nodes retry their fetches, and refuse the round if that takes
  too long (``protector.py``). A restarted leader opens a new round with a higher number.
- *A rank, in a round.* The manager cancels the round when it reports what the node holds, and drops
  no parity until the next generation (``Protector.freeze``).
- *A node, in a round.* The job rebuilds from that round if the survivors have sealed it, and
  otherwise from the previous one, which they still hold (``recovery/protocol/planner.py``). If
  there is none, it restores a checkpoint. A rebuilt node counts as one of the *m* losses until it
  has sealed new parity.
- *A survivor's manager, in a rebuild.* Its requests fail. The replacement keeps what it has
  verified, asks the survivors again, and retries (``reconstruction.py``). After 30 s without
  progress the rebuild fails. The replacement's ranks then ask the other nodes for the snapshot
  (``runtime/step/restore/peers.py``), and fail too, which ends the generation. The coordinator
  rules the snapshot out only if all those nodes have answered.
- *The replacement's manager, in a rebuild.* The unfinished slots have no headers, so its successor
  finds no snapshot in them, and rebuilds those ranks again (``rebuilder.py``).
- *A node, in a rebuild.* The coordinator makes a new plan. The survivors still hold the round, so
  it serves again if the group has lost at most *m* nodes. Otherwise the job restores a checkpoint.

**Departures from REFT**

- A group can survive more than one loss, with a Reed-Solomon code (``snapshot/erasure/``).
- REFT divides the snapshot of replicated state among the data-parallel replicas. ftrain divides it
  only among the ranks of one node, so a DDP job needs no parity at all. Parity groups are spread
  over the racks, whatever the parallel layout is.
- The rounds' protocol, decoding on the survivors, scrubbing and the reuse of frozen parameters'
  parity are ftrain's own design.

**Files**

Read ``protector.py`` first, then ``rebuilder.py``. Their work runs in the worker threads of
``snapshot/lanes.py``, over the connections of ``snapshot/network.py``.

Shared by all operations:

- ``bundle.py``: presents a node's snapshots as one byte sequence, cut into chunks.
- ``layout.py``, ``slots.py``: the format of a node's parity, and the memory that holds it.
- ``stripes.py``: weighted sums of a stripe's chunks, for both encoding and decoding.
- ``chunks.py``: serves ranges of snapshots and parity, and sums of them, to other nodes.

Encoding:

- ``protector.py``: runs this node's side of each round.
- ``encoder.py``: fetches chunks from other nodes and encodes them, for one round.
- ``reuse.py``, ``frozen_digests.py``: keep the parity of frozen parameters from round to round.

Rebuilding:

- ``rebuilder.py``: rebuilds a lost node's snapshots into this node's slots.
- ``survivors.py``: works out which parts of a round are left after a loss.
- ``reconstruction.py``: fetches the decoded ranges from the survivors, and verifies them.
- ``sums.py``: has another node decode one range of a stripe.

Scrubbing:

- ``scrubber.py``: checks the protected snapshot and its parity in the background, and repairs them.
- ``damage.py``: compares snapshots and parity with their digests.

For the launcher:

- ``loss_probability.py``: how likely a snapshot is to be lost despite parity.
"""
