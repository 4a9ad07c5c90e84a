"""State machines of the step, without clocks, threads or torch.

- ``boundaries.py``: the states of a step boundary, which say whether it can still be saved.
"""
