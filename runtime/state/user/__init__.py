"""The script's own values, in ``session.state``, in ``ftrain.keep``, or found by ftrain.

- ``user_state.py``: which values ``session.state`` accepts.
- ``kept.py``: ``ftrain.keep``, which saves variables and attributes, and ``ftrain.ignore``.
- ``kept_objects.py``: what ``ftrain.keep`` can store whole, and what only by its attributes.
- ``kept_instances.py``: matches each epoch's kept objects with the saved ones after a restart.
- ``origin.py``: keeps a branch of the run from inheriting kept paths.
- ``found.py``: saves and restores the values that ftrain has found to carry over between steps.
- ``addresses.py``: says where such a value is, in any process.
- ``storable.py``: prepares a value that nobody has registered, so that it can't end training.
- ``loop_variables.py``: finds unsaved variables that a rollback in place would not reset.
"""
