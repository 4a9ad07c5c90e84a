"""The registry of all that ftrain changes in a rank's process.  It imports no torch.

Every change belongs to a ``Feature`` in ``catalog.py``, and is installed and undone by ``Patches``.
Each way into an optional feature's code goes through ``switches.py``, which turns the feature off
after an error.  So an optional feature must not run a collective: it may be off on one rank only.

- ``catalog.py``: the features, what each changes, and which private interfaces it uses.
- ``patches.py``: ``Patches``, the only way to replace a function of another library.
- ``arguments.py``: passes on the arguments that a replacement does not know.
- ``switches.py``: which optional features are on; keeps their errors from the script.
- ``imports.py``: runs a callback when the program imports a module.
"""
