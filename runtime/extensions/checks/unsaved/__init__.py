"""The early warning: finds values that carry over between steps and are in no snapshot.

Read ``check.py`` first, then ``findings.py``, which combines the live values with an analysis of
the script's source.  ``ftrain.keep`` (``runtime/state/kept.py``) and ``recovery.keep``
(``runtime/extensions/checks/kept_by_name.py``) save the values that the warning names.

The warning:

- ``check.py``: the observer, which looks at the first steps and warns once per job.
- ``findings.py``: decides which values to warn of.
- ``advice.py``: words the remedies.

Live values:

- ``values.py``, ``reach.py``: find the script's variables and attributes, and all they lead to.
- ``library_objects.py``: finds the values in the plain objects that the models hold.
- ``bookkeeping.py``: finds a library's values that no step uses.
- ``mentions.py``: follows the code that a step may run, for the names that it mentions.

The script's source:

- ``analysis.py``: what the source says about the loop, from the next three modules.
- ``program.py``: syntax trees with resolved names.
- ``liveness.py``: which values a step reads before it sets them.
- ``influence.py``: which values can influence training, and not only logs.

The attributes that a trainer's subclass adds:

- ``attributes.py``: saves them once they change.
- ``places.py``, ``changes.py``: find them, and notice their changes.
- ``storable.py``: prepares such a value for a snapshot, so that it can't end training.
"""
