"""The code that runs inside a rank: the ``Session``, and all that it saves, restores and checks.

Read ``session.py`` first, then ``step/lifecycle.py``.  Scripts call ``session.py``, ``dcp.py`` and
``deepspeed.py``, and the launcher calls ``entry.py``.  The rest is in six layers, and each imports
only those below it.  An integration creates a Session for its trainer, as a script would, so
``session.py`` stands below the integrations and finds a framework's unwrappers only through
``adapters.py``.  The files and subfolders of each folder import each other without a cycle, also
inside functions.  ``tests/project/test_tidy.py`` enforces this, and ``tests/runtime/`` has the
same six folders.

Modules:

- ``session.py``: ``Session``, the public API, which also checks the order of its calls.
- ``session_features.py``: which private interfaces a Session checks before it touches any state.
- ``adapters.py``: the registry of unwrappers for a framework's models, optimizers and loaders.
- ``dcp.py``: a writer and a reader for torch's Distributed Checkpoint (DCP).
- ``deepspeed.py``: turns on ftrain's checkpoint engine in a DeepSpeed script.
- ``entry.py``: what a launched rank calls before and after the script; it imports no torch.

Layers, from the top down:

- ``integrations/``: trainers, other frameworks, and other checkpoint formats.
- ``extensions/``: one folder for each feature.  The lower layers import none of them.
- ``step/``: the step lifecycle, generations, saving, restoring and rolling back.
- ``state/``: what is saved and how it is sharded; the data position.
- ``base/``: patches, process groups, and the link to the launcher.
- ``script/``: reads the user's script: its frames, bytecode, source and live objects.
"""
