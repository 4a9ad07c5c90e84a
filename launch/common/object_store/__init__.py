"""Copies checkpoints to and from the object store that ``checkpoint.remote`` names.

- ``remote_copies.py``: downloads checkpoints from an object store, and uploads them.
- ``prefix_lease.py``: takes, renews and releases the ownership of ``checkpoint.remote``.
- ``shared_transfer.py``: shares such a transfer among hosts while there is no coordinator.
- ``write_check.py``: finds out whether a host's key may write there.
- ``upload_orders.py``: the upload messages between the coordinator and the agents.
"""
