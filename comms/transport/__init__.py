"""Connections between processes: authenticated TCP channels, TLS, and local sockets.

Read ``channel.py`` first. The handshake and the frames are in ``comms/protocol/``. Fleets add TLS
between hosts. With ``fleet.port``, a thread of the outermost supervisor accepts all of a host's
connections, and passes each descriptor to the coordinator or a rank (``shared_port.py``).

Between hosts:

- ``addresses.py``: parses ``host:port``, and opens listening sockets.
- ``channel.py``: authenticated message streams, for asyncio processes.
- ``channel_blocking.py``: the same streams with blocking calls, for ranks and tools.
- ``bulk.py``: sends bulk data from a thread.
- ``strangers.py``: limits the connections that have not authenticated yet.
- ``tls.py``: TLS 1.3, authenticated by the job's secret.
- ``shared_port.py``: one TCP port for all of a host's listeners.

Within a host:

- ``local.py``: messages and file descriptors over unix sockets.
- ``links.py``: such a socket in an asyncio loop.
"""
