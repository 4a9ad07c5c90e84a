"""Reads the user's script: its frames, bytecode, source and live objects.

- ``loop.py``: finds ``break``, ``return`` and ``sys.exit(0)`` in the loop's source.
- ``exit_conditions.py``: evaluates the ``if`` statements around those exits.
- ``temporaries.py``: finds variables that the loop's body always assigns before it reads them.
- ``syntax.py``: a fast walk through syntax trees.
- ``flow/``: which values reach what.
- ``objects.py``: looks into objects and classes without calling their properties or methods.
- ``budget.py``: limits how much is read in all, by a count that is equal in every process.
- ``guesses.py``: word lists and name patterns.
"""
