"""The gradients that an optimizer has yet to use at a step boundary.

- ``pending.py``: decides which gradients those are, and saves and restores them.
- ``unreduced.py``: those that FSDP2 keeps while gradient sync is off.
"""
