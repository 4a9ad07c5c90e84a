"""The configuration: its schema, its Hydra groups, and the parser that combines them.

Read ``schema.py`` first.  It imports nothing of ftrain, so every package can use it.  ``parser/``
is a layer of its own, higher up.  ``config.yaml`` chooses one YAML file from each group's folder,
and each group fills one class of the schema.  A new key goes into the schema, the group's YAML and
docs/reference/configuration.md.

- ``schema.py``: the frozen dataclasses, with an explanation of every key.
- ``parser/``: turns config files and overrides into those dataclasses.

Groups:

- ``preset/``: other defaults for the groups below, with which a team turns ftrain on step by step.
- ``launch/``: what is started where.
- ``snapshot/``: snapshots in memory, and their parity on other nodes.
- ``checkpoint/``: checkpoints on disk, and their copies in an object store.
- ``recovery/``: the restart check, recovery in place, and CheckFree.
- ``numerics/``: what is done about non-finite updates, loss spikes and corruption.
- ``detection/``: what counts as hung, slow or corrupt, and what is done about it.
- ``faults/``: injected faults.
- ``events/``, ``metrics/``, ``notify/``: the event log, the Prometheus endpoint, notifications.
- ``fleet/``, ``diloco/``: replica groups, and how they synchronise under DiLoCo.
- ``store/``: where the coordinator keeps its state for a successor, such as in etcd.
- ``spot/``: whether the machines are preemptible, and which cloud announces their end.
"""
