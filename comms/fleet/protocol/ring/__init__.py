"""The ring algorithm and its frames, without I/O. ``comms/fleet/ring/`` moves the bytes.

- ``ring.py``: which chunk goes where in each collective.
- ``ring_barrier.py``: a barrier among a ring's ranks.
- ``chunk_frames.py``: the frames between neighbours.
- ``piece_frames.py``: the frames of a link that has several connections.
"""
