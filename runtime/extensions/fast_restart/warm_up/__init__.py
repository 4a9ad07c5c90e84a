"""Runs the script in an idle spare, and leaves the process able to run it again as another rank.

``launch/worker/warm_up.py`` drives these runs.

- ``spare.py``: runs the script alone for a few discarded updates, and cleans up.
- ``files.py``: keeps the files that the script writes private.
- ``own_code.py``: runs the user's modules again in a way that keeps Dynamo's traces valid.
- ``libraries.py``, ``settings.py``: undo what a run leaves in libraries and in the process.
"""

from __future__ import annotations

PRIVATE_FILES = "files"  # the folder for what it writes, in its log directory
