"""A job's messages, the framing of connections, and the state machine interface, without I/O.

Read ``ready.py`` first. Every state machine in a folder named ``protocol`` takes messages and
ticks, and returns a ``Ready`` value that ``comms/driver.py`` executes. Such folders use no clock,
socket, thread, randomness or torch, so tests can run them through seeded fault schedules.

State machines:

- ``ready.py``: the interface of a machine, and its output.
- ``waits.py``: ``Wait``, which says what a machine or a process waits for.
- ``quorum.py``: counts unanimous votes.

Messages:

- ``messages.py``: ``NodeReport``, ``Directive``, ``FailureKind`` and a job's other messages.
- ``diagnosis_messages.py``: the messages of job-wide diagnosis.
- ``pacing.py``: limits routine reports, so that the coordinator's load does not grow with the job.
- ``phases.py``: the telemetry values for what a rank's main thread is doing.
- ``error_classes.py``: classifies a rank's error, such as a CUDA error or a lost peer.

Connections, whose sockets are in ``comms/transport/``:

- ``handshake.py``: the mutual authentication that begins a connection.
- ``key_exchange.py``: a key exchange for secrets that are short enough to be guessed.
- ``frames.py``: the frames of an authenticated stream.
"""
