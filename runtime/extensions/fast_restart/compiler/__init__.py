"""Keeps the code that ``torch.compile`` has built over restarts, also on other hosts.

An idle spare's agent fetches the files in advance (``launch/agent/idle_spare.py``).
``runtime/state/models/compiled_shapes.py`` saves Dynamo's dynamic sizes, so that a restart asks
for the same graphs.

- ``caches.py``: hooks Inductor's caches in a rank.
- ``files.py``: copies the cache files between hosts; it imports no torch.
"""
