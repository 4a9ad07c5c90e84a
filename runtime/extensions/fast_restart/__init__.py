"""Shortens restarts: ranks that stay alive, warm spares, caches and skipped initialization.

- ``in_place/``: replaces only the failed ranks, while the others keep their processes.
- ``warm_up/``: runs the script in an idle spare before the spare is needed.
- ``cache/``: ``ftrain.cached``, which keeps the results of slow set-up functions.
- ``compiler/``: keeps the code that ``torch.compile`` has built.
- ``initial_weights/``: skips the initialization of weights that a restore overwrites.
"""
