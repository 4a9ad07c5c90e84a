"""Reads the user's script: its frames, bytecode, source and live objects.

No other part of ftrain does that, apart from capturing stacks, and this package imports nothing
else of ``runtime/``.  It runs none of the script's code.  Only the modules about live values,
and their users, import torch.

The running program, whose form depends on the Python version:

- ``modules.py``: which Python modules are the script's own.
- ``lazy_imports.py``: the globals whose ``lazy import`` has not run yet.
- ``frames.py``: the script's frames on the stack, and their variables.
- ``bytecode.py``: everything that is read from bytecode.
- ``source.py``: the parser, and an index of a file's names.
- ``syntax.py``: small questions about syntax trees.

The training loop:

- ``loop.py``: finds the loop and its exits, and why the script has left it.
- ``exit_conditions.py``: the ``if`` statements around those exits.
- ``expressions.py``: computes such a condition from plain values.
- ``temporaries.py``: the variables that the loop's body always assigns before it reads them.
- ``flow/``: which values and calls reach the training.

Live values:

- ``objects.py``: looks into objects and classes without calling their properties or methods.
- ``functions.py``: looks into functions: their closures, defaults and globals.
- ``plain_values.py``: reads ``a.b`` and ``a[b]`` where that needs no property or operator.
- ``handles.py``: recognizes futures, threads, queues and files, which belong to their process.
- ``definitions.py``: takes functions and classes apart, for the keys of cached results.
- ``positions.py``: reads how far a generator has come, without advancing it.
- ``budget.py``: the limits on reading objects, counted equally in every process.
- ``walk.py``: the traversal of objects within a budget.
- ``put_back.py``: writes saved contents into the objects that the script already holds.
- ``look.py``: the script's variables and attributes at one step boundary.

Before the script runs, for the launcher:

- ``imports.py``: the imports at the top of the script, which the fork server runs in advance.
- ``reproducibility.py``: code that prevents an exact resume, for ``ftrain doctor``.

Names:

- ``guesses.py``: all word lists and name patterns, as rules that decide and guesses that warn.
- ``generated.py``: finds the time stamps and job ids in names and commands.
- ``arguments.py``: withholds the values in a command, and compares two launches' arguments.
"""
