"""A fleet's messages, state machines and algorithms, without I/O.

Read ``messages.py`` first, then ``coordinator.py`` and ``peer.py``. ``comms/fleet/server.py`` runs
the coordinator's machine, and ``comms/fleet/link.py`` a peer's.

Membership:

- ``messages.py``: what the coordinator and the peers say to each other.
- ``plausible.py``: rejects impossible messages from a broken sender.
- ``coordinator.py``: ``FleetCoordinator``, which decides which replica groups are in.
- ``peers.py``: what the coordinator knows of each peer.
- ``directives.py``: turns the coordinator's state into a directive for each peer.
- ``join_retries.py``: decides when a group that could not connect is tried again.
- ``known_steps.py``: how far each group has come, and which ones a new start waits for.
- ``notices.py``: words the coordinator's messages to the user.
- ``peer.py``: one peer's state machine.

Operations:

- ``verdicts.py``: decides whether an interrupted operation counts, is repaired or is repeated.
- ``rounds.py``: numbers operations in rounds, so that a new membership begins with a round.
- ``group_barrier.py``: a barrier among the ranks of one replica group.
- ``ring/``: the ring algorithm and its frames.

Links:

- ``place.py``: the address of a rank in a ring.
- ``link_faults.py``: finds links that fail although both ends are alive.
- ``slow_links.py``: finds a link that is clearly slower than the others.
- ``topology.py``: orders the hosts by their measured links.
- ``routing.py``: changes that order to avoid failed links.
- ``traffic/``: the algorithms for ring order, probing and striping.

State transfer:

- ``shared_state.py``: chooses the state that all peers take, and finds what each one lacks.
- ``history.py``: which training a state has come from, and what a group loses with another one.
- ``state_messages.py``: the messages of that transfer.
"""
