"""Reads the script's live values without running its code, to digest them or to notice changes.

- ``walker.py``: reads any value, and later answers same, changed or unknown.
- ``work.py``: limits how much is read in all, by a count that is equal in every process.
- ``watch.py``: keeps computed results for as long as their objects are unchanged.
- ``objects.py``: looks into objects and classes without calling their properties or methods.
- ``samples.py``: takes a few elements of many tensors, without waiting for a GPU.
- ``digests.py``: digests of batches and tensors that are equal in every process.
"""
