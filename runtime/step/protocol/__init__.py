"""State machines of the step, without clocks, threads or torch.

- ``boundaries.py``: ``Boundaries``, which tracks which step boundary can still be saved.
"""
