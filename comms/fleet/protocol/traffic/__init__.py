"""Algorithms without I/O that make a ring fast: its order, link probing and striping.

A ring is as fast as its slowest link. ``comms/fleet/protocol/topology.py`` uses the probing and the
order, and ``comms/fleet/ring/striped_lane.py`` the striping.

- ``probing.py``: decides which link is measured when.
- ``ring_order.py``: chooses the order whose slowest link is fastest.
- ``ring_links.py``: the measured rates, in the form that the searches use.
- ``ring_exact.py``: finds the best ring of a few members.
- ``ring_search.py``: finds a good ring of many members.
- ``ring_bound.py``: upper bounds on the rate of a ring's slowest link.
- ``striping.py``: decides which connection to a peer carries which piece.
"""
