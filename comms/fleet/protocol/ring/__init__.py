"""The ring algorithm and the format of its frames, without I/O.

These modules say what a rank sends to its right neighbour, and what it does with the frames from
its left one. ``comms/fleet/ring/`` executes that over sockets and shared memory, and its docstring
follows one chunk through both folders.

- ``ring.py``: each rank's plan for a collective: which chunks it sends, adds to, keeps or forwards.
- ``ring_barrier.py``: the barrier with which a collective begins and ends.
- ``chunk_frames.py``: the frames that a rank sends to its right neighbour.
- ``piece_frames.py``: the pieces into which a link with several connections cuts those frames.
"""
