"""The stores, addresses and settings of elected coordinators and of fleets.

- ``job_store.py``: what a job's coordinators keep in etcd.
- ``leader_address.py``: tells a host's processes where the elected coordinator is.
- ``fleet_job.py``: the settings that a fleet's processes share.
- ``fleet_store.py``: opens the store of a fleet's coordinators.
"""
