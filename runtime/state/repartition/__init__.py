"""Gives each pipeline stage its part of a state that was saved with other stages or replicas.

ftrain does not see a script's own pipeline schedule.  It sees only that some ranks hold other
parameters than the rest, and follows those by their names.  A restore comes here from
``runtime/step/restore/other_layout.py``, and an import from ``runtime/state/imported.py``.

- ``stages.py``: which ranks form a stage, and which saved stage each new one continues.
- ``names.py``: finds a parameter among the saved ones, and words the refusal if it can't.
- ``merge.py``: makes a stage's non-sharded state from that of the saved stages.
"""
