"""Follows values and calls through the script's code.

For all uses:

- ``program.py``: syntax trees with resolved names.
- ``influence.py``: which values can influence training, and not only logs.
- ``restored.py``: which values the set-up computes from the restored step.

To decide which run a launch continues, by facts and by stated rules:

- ``callees.py``: the known loggers and savers, and whether a call resolves to one.
- ``code_digest.py``: describes the script's code, without its logging.
- ``loop_inputs.py``: which of the values that a loop reads belong to the experiment.

For warnings only, because these use guesses:

- ``analysis.py``: what the source says about the loop, for the warnings' checks.
- ``by_name.py``: which calls look like logging, and which values like times.
- ``liveness.py``: which values a step reads before it sets them.
- ``bookkeeping.py``: finds a library's values that no step uses.
- ``mentions.py``: follows the code that a step may run, for the names that it mentions.
"""
