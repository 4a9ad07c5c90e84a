"""The Reed-Solomon code that ``snapshot/parity/`` uses.

Every parity chunk, and every recovered chunk, is a sum of other chunks times factors in GF(2^8).
This package finds those factors and computes the sums. It knows nothing of nodes or snapshots.

- ``code.py``: the factors that give parity, and those that recover lost data.
- ``field.py``: arithmetic on the numbers and matrices of GF(2^8).
- ``engines.py``: multiplies and adds long runs of bytes, with the fastest library that works.
"""
