"""A run's records: the small files that a job with ``checkpoint.remote`` needs on other machines.

Their writers know nothing of this.  They write local files, which are copied to the object store
and to the hosts that have directories of their own.  Of two copies, the later write wins.

- ``catalog.py``: which files are records, and what of them may leave the host.
- ``files.py``: reads and installs one host's records.
- ``bucket.py``: uploads and downloads them.
- ``resuming.py``: fits downloaded records to the checkpoints in the store.
- ``relay.py``: the messages that carry them between the coordinator and the agents.
"""
