"""Where a coordinator keeps the state that must outlive it, and how coordinators elect a leader.

A fleet's coordinators use either store (``launch/common/coordination/fleet_store.py``). A job's
coordinators use the one in etcd, with ``store=etcd`` (``launch/common/coordination/job_store.py``).

- ``base.py``: the interface: an election, the stored state and the leader's address.
- ``files.py``: the store in a directory, for coordinators on one host.
- ``etcd/``: the store in etcd.
"""
