"""Follows values and calls through the script's code.

- ``analysis.py``: what the source says about the loop, from the next three modules.
- ``program.py``: syntax trees with resolved names.
- ``liveness.py``: which values a step reads before it sets them.
- ``influence.py``: which values can influence training, and not only logs.
- ``bookkeeping.py``: finds a library's values that no step uses.
- ``mentions.py``: follows the code that a step may run, for the names that it mentions.
- ``code_digest.py``: describes the script's code, without its logging.
- ``callees.py``: the known loggers and savers, and whether a call resolves to one.
"""
