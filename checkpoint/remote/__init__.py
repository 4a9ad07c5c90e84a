"""Copies of checkpoints in an object store, with the checkpoint directory's layout under a URI.

A child of each agent uploads a part of a checkpoint (``launch/agent/uploader.py``), and the
coordinator writes the manifest (``launch/coordinator/upload_dispatch.py``).

obstore or pyarrow is imported only when a store is first used, because the fork server must not
have their threads.

The process:

- ``worker.py``: the process that uses the store, one request at a time.
- ``client.py``: its parent's side, which never blocks.
- ``protocol/``: their messages and limits.

Checkpoints:

- ``store.py``: publishes, lists and deletes checkpoints in the store.
- ``ownership.py``: takes the prefix for one job, and checks that job's rights.
- ``common_history.py``: whether a checkpoint directory may continue the prefix.
- ``upload.py``: compresses and uploads one rank's file.
- ``pins.py``: keeps the pins of the directory and the store equal.
- ``records.py``: the object with the run's records.
- ``fetch.py``: downloads a checkpoint into the checkpoint directory.

Direct uploads, which the job's own processes make:

- ``bucket.py``: the bucket in place of the checkpoint directory.
- ``read_ahead.py``: downloads the ranges that a restore needs, in parallel and once for each host.

Objects:

- ``place.py``: the operations on objects under one URI, with retries.
- ``filesystems.py``: checks a URI, and names it without secrets.
- ``backends/``: the clients for buckets and for file systems.
- ``pieces.py``: stores a large file as several objects.
- ``reading.py``: reads an object as a random-access file.
- ``trouble.py``: translates the store's failures into typed errors, and retries requests.
- ``credentials.py``: the advice for credentials that S3 refuses.
"""

from __future__ import annotations

from ftrain.checkpoint.remote.protocol import messages
from ftrain.comms import wire

wire.register(*messages.MESSAGES)
