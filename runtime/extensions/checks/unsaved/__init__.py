"""Finds values that carry over between steps and are in no snapshot, and has them saved or warns.

Read ``check.py`` first, then ``findings.py``, which combines the live values with an analysis of
the script's source (``runtime/script/flow/``).  ``runtime/state/user/found.py`` saves what they
find.  A wrong guess there leaves a value unsaved, and the restart check then reports it.

The search:

- ``check.py``: the observer, which looks at the first steps and warns once per job.
- ``findings.py``: decides which values carry over.
- ``saving.py``: decides which of them are saved.
- ``set_up.py``: the observer that notes the initial values, and restores the saved ones.
- ``advice.py``: words the remedies for the rest.

Live values:

- ``values.py``, ``reach.py``: find the script's variables and attributes, and all they lead to.
- ``library_objects.py``: finds the values in the plain objects that the models hold.

The attributes that a trainer's subclass adds:

- ``attributes.py``: saves them once they change.
- ``places.py``, ``changes.py``: find them, and notice their changes.
"""
