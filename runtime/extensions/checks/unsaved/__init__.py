"""The early warning: finds values that carry over between steps and are in no snapshot.

Read ``check.py`` first, then ``findings.py``, which combines the live values with an analysis of
the script's source (``runtime/script/flow/``).  ``ftrain.keep`` and ``recovery.keep``
(``runtime/extensions/checks/kept_by_name.py``) save the values that the warning names.

The warning:

- ``check.py``: the observer, which looks at the first steps and warns once per job.
- ``findings.py``: decides which values to warn of.
- ``advice.py``: words the remedies.

Live values:

- ``values.py``, ``reach.py``: find the script's variables and attributes, and all they lead to.
- ``library_objects.py``: finds the values in the plain objects that the models hold.

The attributes that a trainer's subclass adds:

- ``attributes.py``: saves them once they change.
- ``places.py``, ``changes.py``: find them, and notice their changes.
- ``storable.py``: prepares such a value for a snapshot, so that it can't end training.
"""
