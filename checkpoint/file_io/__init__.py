"""Reads and writes files and folders safely. It knows nothing of the formats in them.

- ``directory.py``: names, and files and folders that survive a power cut.
- ``files.py``: reads and writes local files, with direct I/O where possible.
- ``rate_limit.py``: limits the bytes per second of several threads together.
- ``read_errors.py``: tells a damaged file from a passing read error.
- ``full_disk.py``: recognizes a full disk or an exhausted quota.
"""
