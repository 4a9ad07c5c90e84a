"""A fleet's messages, state machines and algorithms, without I/O.

``comms/fleet/__init__.py`` is the map of the whole fleet, and ``docs/design/fleet.md`` its design
page.  Here, read ``messages.py`` first, which defines the terms, then ``coordinator.py``,
``peer.py`` and ``verdicts.py``.  ``comms/fleet/server.py`` runs the coordinator's machine, and
``comms/fleet/link.py`` a peer's.

One view change, after a replica group dies in the middle of an all-reduce:

1. A ring neighbour's connection breaks.  Its machine (``peer.py``) adds a ``Lost`` to its
   ``PeerStatus`` (``messages.py``), which the server checks (``plausible.py``) and passes on.
2. The coordinator (``coordinator.py``) stores a new change number, and then orders every peer to
   HALT (``directives.py``).
3. Each survivor stops its ring, and reports which chunks of the result it holds.  The dead group
   has lost its connection to the coordinator too, or ignores pings, so it is gone (``peers.py``).
4. With the reports of all survivors, the coordinator chooses their ring order (``routing.py``), and
   decides whether the all-reduce is complete, is repaired or is undone (``verdicts.py``).
5. It stores the new view with that verdict, orders RUN, and tells the user (``notices.py``).
6. Each peer applies the verdict, connects the new ring, and reports that it uses the view.

A group that dies before step 4 is left out of the same decision.  After a later death, this starts
again at step 1.  If the coordinator dies, its successor finds the unfinished change in the stored
state, and starts again at step 2.  A join or a leave needs no halt: ``coordinator.py`` lists its
steps.

Membership:

- ``messages.py``: the messages between the coordinator and the peers, and the stored state.
- ``plausible.py``: rejects impossible messages from a broken sender.
- ``coordinator.py``: ``FleetCoordinator``, which decides which replica groups are in each view.
- ``peers.py``: the coordinator's record of each peer, and its failure detector.
- ``directives.py``: turns the coordinator's state into a directive for each peer.
- ``join_retries.py``: decides when a group that could not connect is tried again.
- ``known_steps.py``: each group's last known step, and which groups a new start waits for.
- ``notices.py``: the text of the coordinator's messages to the user.
- ``peer.py``: one peer's state machine.

Operations:

- ``verdicts.py``: decides the outcome of an interrupted operation, and shows why that is safe.
- ``rounds.py``: numbers operations in rounds, so that groups join only between rounds.
- ``group_barrier.py``: a barrier among the ranks of one replica group.
- ``ring/``: the ring algorithm and its frames.

Links:

- ``place.py``: the addresses of a peer.
- ``link_faults.py``: finds links that fail although both ends are alive.
- ``slow_links.py``: finds a link that is clearly slower than the others.
- ``topology.py``: orders the hosts by their measured links.
- ``routing.py``: changes that order to avoid failed links.
- ``traffic/``: the algorithms for ring order, probing and striping.

State transfer:

- ``shared_state.py``: elects the state that all peers take, and plans who fetches which blocks.
- ``history.py``: records a state's ancestry, to tell what a group loses by adopting another state.
- ``state_messages.py``: the messages of a state transfer.
"""
