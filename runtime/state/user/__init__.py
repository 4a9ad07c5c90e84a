"""The script's own values, which it saves through ``session.state`` or ``ftrain.keep``.

- ``user_state.py``: which values ``session.state`` accepts.
- ``kept.py``: ``ftrain.keep``, which saves variables and attributes wherever they are.
- ``kept_objects.py``: what ``ftrain.keep`` can store whole, and what only by its attributes.
- ``kept_instances.py``: matches each epoch's kept objects with the saved ones after a restart.
- ``loop_variables.py``: finds unsaved variables that a rollback in place would not reset.
"""
