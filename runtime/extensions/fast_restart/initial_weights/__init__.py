"""Skips the random initialization of weights that a restart's restore overwrites.

- ``skipping.py``: begins and ends the skipping; read this first.
- ``mode.py``: intercepts torch's calls, and leaves out the recorded random fills.
- ``record.py``: the RNG state after each fill, which later attempts use in its place.
- ``storages.py``: guards the skipped weights, and computes one that is read after all.
- ``broadcast.py``: handles DDP's broadcast of initial weights that the sender has skipped.
- ``observer.py``: ends the skipping at the restore.
"""
