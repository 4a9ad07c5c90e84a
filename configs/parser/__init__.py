"""Turns config files and overrides into a validated configuration.  It imports no torch.

The launcher and ``Session(config=)`` use it.  It checks values against the faults and formats that
exist, so it is a layer of its own: ``runtime/`` may import it, and it may import ``recovery/`` and
the packages below that.  Read ``resolve.py`` first.  A new key's range goes there, and the key also
goes into ``session_config.py`` if it works without the launcher.

Entry points:

- ``resolve.py``: builds the frozen configuration, and checks every value.
- ``session_config.py``: ``Session(config=)``, for a script under plain python or torchrun.

Reading and merging:

- ``sources.py``: locates the user's config files.
- ``yaml_file.py``: reads one file, and remembers the line of every key.
- ``repository.py``: serves the user's files and the built-in ones to Hydra.
- ``compose.py``: merges files and overrides into one tree, and resolves interpolations.

Keys and values:

- ``keys.py``: the groups and keys that exist, their stored names, and spelling suggestions.
- ``values.py``: converts text to numbers, booleans, durations, sizes and paths.
- ``option_values.py``: expands the short forms of options, such as ``gpu`` and ``2:4``.
"""
