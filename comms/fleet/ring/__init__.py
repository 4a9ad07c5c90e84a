"""The ring that carries a fleet's collectives over shared memory or TCP, and can be aborted.

Read ``ring.py`` first; it executes the algorithm of ``comms/fleet/protocol/ring/ring.py``. A ring
that breaks stays broken, and ``comms/fleet/fleet.py`` builds the next one. In this folder, a *lane*
is the transport of the link to one neighbour.

Operations:

- ``ring.py``: the thread that receives, reduces and forwards chunks.
- ``work.py``: a rank's input to a collective, and its handle for the result.
- ``part.py``: the running operations, and the memory of their parts.
- ``arithmetic.py``: reduces chunks, with the same result on every rank.
- ``codec.py``: sends chunks as they are, or quantised.
- ``quantise.py``: quantises values to eight or four bits.

Links:

- ``rendezvous.py``: connects each rank to its neighbours.
- ``lanes.py``: the interface of a lane.
- ``shared_lane.py``: a lane in shared memory, within one host.
- ``stream_lane.py``: a lane over one TCP connection.
- ``striped_lane.py``: a lane over several TCP connections and network paths.
- ``counters.py``: traffic counters, for finding a slow or stalled link.
- ``probe.py``: measures a link's rate with a short transfer.
"""
