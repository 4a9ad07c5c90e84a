"""Reads the script's live values without running its code, to digest them or to notice changes.

- ``walker.py``: reads any value, and later answers same, changed or unknown.
- ``watch.py``: keeps computed results for as long as their objects are unchanged.
- ``samples.py``: takes a few elements of many tensors, without waiting for a GPU.
- ``digests.py``: digests of batches and tensors that are equal in every process.
"""
