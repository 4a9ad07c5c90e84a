"""A rank's part in a fleet: replica groups that train together, and may fail, leave and join.

Each replica group is a complete job, and ``launch/supervisor/fleet.py`` starts the groups.  The
step lifecycle calls the hooks of a ``ReplicaStrategy`` (``runtime/step/strategy.py``).
``SyncStrategy`` averages gradients in every step through a ``FleetMember``, and ``diloco/`` has the
other strategy.  Both use a ``FleetConnection``, which rests on ``Fleet``
(``comms/fleet/fleet.py``): collectives that survive membership changes.

For both strategies:

- ``choice.py``: chooses the strategy.
- ``place.py``: whether the rank is in a fleet, and the settings that all groups must share.
- ``identity.py``: the number of the rank's replica group, and its share of the data.
- ``connection.py``: ``FleetConnection``: admission, the state server and traffic counters.
- ``formation.py``: what a group's ranks agree on before they join the fleet as one member.
- ``leader.py``: lets rank 0 act for all ranks of its group.
- ``healing.py``: fetches the training state for a joining group, from several others at once.
- ``adoption.py``: pins a group's checkpoint before it takes a state that lacks its work.
- ``staging.py``: copies between the model's device and the host buffers that are sent.

Averaging in every step:

- ``sync.py``: ``SyncStrategy``, for ``Session(replicas="sync")``.
- ``member.py``: ``FleetMember``: gradient buckets, data assignment and state transfer.
- ``gradients.py``: hooks the backward passes, and starts the average over all groups.
- ``buckets.py``: packs gradients into a few flat tensors.
- ``reduced.py``: passes on each bucket as soon as DDP has averaged it within the group.
- ``marks.py``: GPU events that show when a bucket's gradients can be read.
- ``standing.py``: offers this rank's state to groups that join.

Averaging every few steps:

- ``diloco/``: ``DilocoStrategy``, for ``Session(replicas="diloco")``.
"""
