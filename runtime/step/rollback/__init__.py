"""Returns a rank to an earlier step without restarting its process.

The rank closes its generation, which releases its threads, mappings and descriptors.  It then opens
the next one, which restores over the live state with the same rank and process group objects.
Where that would not be exact, the next generation has new processes.  The coordinator's half is in
``recovery/protocol/membership/``, and docs/design/recovery.md explains the protocol.

- ``parking.py``: takes the rank to the agreed step boundary, and on to the next generation.
- ``obstacles.py``: decides whether a rollback would be exact, and how far back it may go.
- ``replacement.py``: starts a rank that replaces another; the ``RankReplacement`` interface.
"""
