"""The messages and limits of the process that uses an object store.

- ``messages.py``: the requests to ``checkpoint/remote/worker.py``, and its answers.
- ``ownership.py``: the record of the job that owns a prefix, and its rules.
- ``limits.py``: its timeouts, rate limit and number of threads.
"""
