"""The ring that carries a fleet's collectives over shared memory or TCP, and can be aborted.

This folder executes the algorithm of ``comms/fleet/protocol/ring/ring.py``, inside each rank's
process. Read this folder's ``ring.py`` first. ``comms/fleet/__init__.py`` is the map of the whole
system, and ``docs/design/fleet.md`` says why it is correct.

In this folder, a *rank* is a position in one ring, and a *lane* is the transport of the link to one
neighbour. (Elsewhere in the fleet, a lane is the same-numbered ranks of all replica groups.)

One chunk of an all-reduce:

1. ``rendezvous.py`` has connected each rank to its two neighbours, and chosen a lane for each link.
2. The fleet describes a tensor as a ``Work`` (``work.py``). ``Ring.put`` (``ring.py``) makes a
   ``Part`` of it (``part.py``), whose plan lists the chunks that this rank sends and receives.
3. Once all ranks have begun the part, the chunk's first rank sends its own values to the right. A
   codec (``codec.py``) passes them to the lane as they are, or quantised (``quantise.py``).
4. The lane carries a header and the payload: in shared memory (``shared_lane.py``), on one TCP
   connection (``stream_lane.py``), or in pieces on several (``striped_lane.py``).
5. Each following rank's ring thread adds its own values (``arithmetic.py``), and sends the sum on.
6. The last rank of the sum stores the result, after backing up the bytes that it overwrites if the
   ``Work`` has a backup. The result goes round once more, and each rank stores it likewise.
7. A rank that has all chunks of all parts enters a barrier, and the operation ends after that.

When a rank dies:

1. The system closes its connections. No forked child keeps them open (``lanes.py``).
2. Its right neighbour's incoming lane raises PeerLostError. That rank's ring thread shuts both of
   its lanes, so the failure travels round the ring, and each rank reports it to its ``Fleet``.
   Lanes have no timeouts. A hung rank or a silent link is found by the fleet instead, from
   ``Ring.waits`` and the byte counts (``counters.py``).
3. The fleet's coordinator has every survivor call ``Ring.halt``, which returns the unfinished
   parts. Their plans say which chunks of the result are there. A half-received one does not count.
4. The broken ring is never used again. ``comms/fleet/fleet.py`` builds the next one under a higher
   view number. By the coordinator's verdict, it ends each interrupted operation, repairs it in the
   new ring (``Ring.mend``), or restores its inputs (``Part.restore``).

Operations:

- ``ring.py``: the thread that receives, reduces and forwards chunks.
- ``work.py``: a rank's arguments to a collective, and the handle on which it waits.
- ``part.py``: the state of the running operations, which outlives a broken ring.
- ``arithmetic.py``: the kernels that reduce two chunks to one.
- ``codec.py``: moves a chunk from the incoming lane to the outgoing one, plain or quantised.
- ``quantise.py``: quantises values to eight or four bits.

Links:

- ``rendezvous.py``: connects each rank to its neighbours.
- ``lanes.py``: the interface of a lane, and the helpers that all lanes share.
- ``shared_lane.py``: a lane in shared memory, within one host.
- ``stream_lane.py``: a lane over one TCP connection.
- ``striped_lane.py``: a lane over several TCP connections and network paths.
- ``counters.py``: traffic counters, for finding a slow or stalled link.
- ``probe.py``: measures a link's rate with a short transfer.
"""
