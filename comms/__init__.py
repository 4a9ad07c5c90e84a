"""Messages and connections between ftrain's processes, fleets, and utilities for all packages.

A message is a frozen dataclass beside its state machine, registered through ``wire.py``; its class
name is its wire name. ``driver.py`` runs the state machines, in the product and in
``tests/simulation/``. ``fleet/`` is built on the rest of this package, and nothing here outside
``fleet/`` may import it. A job's own membership protocol is in ``recovery/protocol/membership/``.

Communication:

- ``protocol/``: a job's messages, frames, the handshake and the state machine interface.
- ``wire.py``: encodes messages, and checks their types when it decodes them.
- ``packing.py``: compact encodings of the largest messages.
- ``driver.py``: executes a state machine's output: persist, then send, then act.
- ``transport/``: authenticated TCP channels, TLS and local sockets.
- ``store/``: a coordinator's persistent state and leader election, in files or etcd.
- ``fleet/``: membership and collectives across replica groups.

Shared by all packages:

- ``errors.py``: every error that ftrain raises on purpose, with its exit code.
- ``environment.py``: the only module that reads environment variables.
- ``job.py``: ``job.json``, which the supervisor writes for the processes that it starts.
- ``clock.py``: a clock that tests can replace.
- ``timers.py``: periodic timers that share their wake-ups.
- ``monitoring/``: the event log, and the shared memory through which ranks are observed.
- ``files/``: atomic writes, background file I/O and other file utilities.
- ``host/``: this host's memory, processes and system calls.
"""
