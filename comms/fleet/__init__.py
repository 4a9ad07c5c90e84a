"""Fleets of replica groups: their membership, and collectives that survive its changes.

Read ``fleet.py`` first, then ``protocol/coordinator.py``. ftrain has two membership protocols
because they have opposite jobs. ``recovery/protocol/membership/`` restarts a job's ranks after a
failure. ``FleetCoordinator`` keeps the surviving groups running, and decides whether an interrupted
all-reduce counts. ``launch/supervisor/fleet.py`` starts the groups and their coordinator, and
``runtime/extensions/replicas/`` trains with them. Nothing else in ``comms/`` may import this
package.

In the code, a *member* is a replica group, a *peer* is one of its ranks, and a *lane* is the
same-numbered ranks of all groups.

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
- ``link.py``: a peer's state machine and its connection to the coordinator, in a thread.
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
- ``site_check.py``: connects both ways to a new host before the coordinator's machine hears of it.
- ``site_advice.py``: explains a failed connection between sites.

``site_check.py`` also serves ``ftrain check-site``.
"""

from ftrain.comms import wire
from ftrain.comms.fleet.protocol import messages

wire.register_module(messages)
