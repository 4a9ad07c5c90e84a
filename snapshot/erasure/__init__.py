"""The Reed-Solomon code that ``snapshot/parity/`` uses.

- ``code.py``: which sums of the data are parity, and which sums recover lost data.
- ``field.py``: arithmetic on the numbers and matrices of GF(2^8).
- ``engines.py``: multiplies and adds long runs of bytes, with the fastest library that works.
"""
