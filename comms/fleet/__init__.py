"""Fleets of replica groups: their membership, and collectives that survive its changes.

This is our version of PCCL's fault-tolerant all-reduce (Keiblinger et al., arXiv:2505.14065).
Read ``fleet.py`` first, then ``protocol/coordinator.py``. ``docs/design/fleet.md`` explains why the
protocol is correct.

``launch/supervisor/fleet.py`` starts the groups and their coordinator, and
``runtime/extensions/replicas/`` trains with them. Nothing else in ``comms/`` may import this
package. ftrain has two membership protocols because they have opposite jobs:
``recovery/protocol/membership/`` restarts a job's ranks after a failure, whereas the fleet keeps
the surviving groups running, and decides whether an interrupted all-reduce counts.

Terms
-----

====================== =========================================================================
PCCL                   Here
====================== =========================================================================
master                 The fleet's *coordinator* (``FleetCoordinator``)
peer, communicator     A *peer*: one rank of a replica group, with its ``Fleet``
(none)                 A *member*: a replica group, whose peers join, leave and fail together
peer group             A *lane*: the same-numbered ranks of all members, which form one *ring*
the accepted peers     A *view*: a numbered membership, with a ring order
updating the topology  A planned view change; ``Fleet.begin_round`` marks where members may join
tag, sequence number   ``OpId``, which identifies an *operation*. That has one or more *parts*
                       (tensors), which travel in *chunks*
abort or complete      The coordinator's ``Verdict``: ``DONE``, ``MEND`` (repair) or ``UNDONE``
shared state, revision ``synchronise`` and its ``revision``; a ``Role`` is PCCL's sync strategy
distributor            A *donor*: a peer from which state is fetched
====================== =========================================================================

An *incarnation* is one start of a member.

One all-reduce
--------------

1. ``all_reduce`` (``collectives.py``) describes the tensor. ``Fleet`` (``fleet.py``) numbers the
   operation (``operations.py``) and puts it on the current ring. The coordinator is not involved.
2. The ring thread (``ring/ring.py``) waits in a barrier until all peers have begun the operation.
3. The chunks go round the ring: first to be summed, then to be distributed
   (``protocol/ring/ring.py``). A chunk that is overwritten in place is first copied to a backup,
   unless the caller can produce its input again, as it can with gradients.
4. If a member has several ranks, each waits until all have their results (``group_peers.py``).
5. In a second barrier round the ring, each peer says that it has the whole result. Only after that
   does ``FleetHandle.wait`` return. So if any peer has returned, every peer has the result.

If a peer dies in the middle
----------------------------

1. Its neighbours find their connections broken (``ring/ring.py``), and ``fleet.py`` reports that.
   If it hangs instead, the others report a stall (``operations.py``), and the coordinator finds
   that it does not answer pings.
2. The coordinator (``protocol/coordinator.py``) orders a halt. Each survivor stops its ring and
   reports which chunks of the result it holds (``protocol/peer.py``, ``fleet.py``).
3. The coordinator decides the operation (``protocol/verdicts.py``):

   - ``DONE`` if a survivor has returned from it, or all survivors have the whole result.
   - ``MEND`` if the survivors together hold every chunk. They pass these on in the next ring, and
     the result still includes the dead member's contribution.
   - ``UNDONE`` otherwise. By step 5 above no peer can have returned, not even the dead one. The
     survivors restore their inputs, and retry without it or raise FleetChangedError.

4. The coordinator stores the next view, without the dead peer's whole member, and then sends it
   with the verdicts (``server.py``). The survivors connect a new ring (``ring/rendezvous.py``).
   A member that dies during the halt is left out of the same decision. A death after the decision
   causes another halt, and a new decision.

If the coordinator dies in the middle
-------------------------------------

The all-reduce completes, and so do later ones, because the ring needs no coordinator. But no member
can join, and if a peer dies as well, the survivors wait. The fleet's supervisor restarts the
coordinator at the same address, and the peers reconnect (``link.py``). With ``store=etcd`` another
host may take over, and the peers read its address from a file (``leader_file.py``).

The new coordinator loads the stored view, and the peers send their status again. If they are all in
that view, nothing changes. If a member has failed, or a halt or a granted view was unfinished, it
halts the rings and decides as above. The coordinator of ``standalone.py`` stores nothing, and has
no successor.

Where we depart from PCCL
-------------------------

- PCCL's peers vote at the master before and after every all-reduce. We use the two barriers in the
  ring instead, and ask the coordinator only when the membership changes.
- PCCL aborts every interrupted all-reduce. We keep the result if the survivors have all of it.
- PCCL notices a failure when a connection closes. We also remove a peer that hangs, and route the
  ring around a dead link.
- PCCL's master is a single point of failure. Our coordinator can be replaced while peers train.
- PCCL's peer groups decide their all-reduces separately. Our lanes complete one together or not at
  all, since they hold shards of the same model.
- PCCL orders the ring by the sum of its links' costs, and sends an operation over one connection.
  We make the slowest link as fast as possible, and can stripe an operation over several.
- PCCL quantises each ring segment with one range, and we each chunk.
- PCCL transfers whole tensors of shared state from one peer. We fetch only the blocks that differ,
  from several.
- We add reduce-scatter, all-gather and broadcast.

Files
-----

Collectives:

- ``fleet.py``: ``Fleet``, one peer's interface to the collectives.
- ``settings.py``: a peer's settings.
- ``collectives.py``: all-reduce, reduce-scatter, all-gather and broadcast of tensors.
- ``operations.py``: the running operations, their input backups and stall detection.
- ``group_peers.py``: makes an operation end for all ranks of a group, or for none.
- ``ring/``: the abortable ring that moves the data, over shared memory or TCP.

Coordination:

- ``protocol/``: the messages and state machines, without I/O.
- ``server.py``: runs the coordinator's state machine, in its own loop and not ``comms/driver.py``.
- ``standalone.py``: runs that server in a thread, for programs without the launcher.
- ``link.py``: runs a peer's state machine and its connection to the coordinator, in a thread.
- ``leader_file.py``: tells the ranks where the current coordinator is.
- ``link_reporter.py``: decides when a peer reports its ring link's counters.
- ``link_probe.py``: measures a link on request.

State transfer:

- ``shared_state.py``: makes the states of a lane's peers equal, and sends only what differs.
- ``state_snapshot.py``: divides tensors into blocks with digests.
- ``state_server.py``, ``state_fetch.py``: serve those blocks, and fetch them from several donors.

Connections, with TLS between hosts and unix sockets within one:

- ``access.py``: a peer's credentials and addresses, and how it connects to another.
- ``listener.py``, ``peer_listener.py``: authenticate peers, and serve each in a thread.
- ``site_check.py``: tests the connections to and from a new host, before it may join or for
  ``ftrain check-site``.
- ``site_advice.py``: explains a failed connection between sites.
"""

from ftrain.comms import wire
from ftrain.comms.fleet.protocol import messages

wire.register_module(messages)
