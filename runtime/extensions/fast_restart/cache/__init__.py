"""``ftrain.cached``: the results of slow set-up functions, kept over restarts.

- ``cached.py``: the decorator, which decides whether a stored result is valid for a call.
- ``fingerprint.py``: identifies a call by its code, its arguments and the values that it uses.
- ``hooks.py``: turns the call's accesses to files, variables and modules into events.
- ``dependencies.py``: records what the call has read, and what can't be followed.
- ``results.py``: saves and loads a result as a file.
- ``places.py``: where those files are, for ranks and for the agent of an idle spare.
"""
