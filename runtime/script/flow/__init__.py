"""Follows values and calls through the script's code.

It serves the search for unsaved values and the restart check.

- ``program.py``: syntax trees with resolved names.
- ``influence.py``: which values can influence training, and not only logs.
- ``restored.py``: which values the set-up computes from the restored step.
- ``analysis.py``: what the source says about the loop, for the warnings' checks.
- ``by_name.py``: which calls look like logging, and which values like times.
- ``liveness.py``: which values a step reads before it sets them.
- ``bookkeeping.py``: finds a library's values that no step uses.
- ``mentions.py``: follows the code that a step may run, for the names that it mentions.
"""
