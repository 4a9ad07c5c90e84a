"""Keeps ranks that the script seeds alike together, and others apart, on other ranks or layouts.

Each rank restores the generators of one saved rank.  Those are right only for the same ranks and
layout.  Otherwise the ranks compare their generators as the set-up has left them, and each group of
equal ones either keeps the state that it has restored or gets a new seed.

- ``batch_groups.py``: finds the ranks that share a batch, as with tensor parallelism.
- ``rules.py``: decides which ranks have equal generators, and which of them get a new seed.
- ``regrouping.py``: observes one rank's generators, and applies that decision to them.
"""
