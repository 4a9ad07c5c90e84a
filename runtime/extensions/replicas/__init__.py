"""A rank's part in a fleet: replica groups that train together, and may fail, leave and join.

Each replica group is a complete job, and ``launch/supervisor/fleet.py`` starts the groups.  The
step lifecycle calls the hooks of a ``ReplicaStrategy`` (``runtime/step/strategy.py``).
``SyncStrategy`` averages gradients in every step, as torchft does, and ``diloco/`` has the other
strategy.  Both rest on ``Fleet`` (``comms/fleet/fleet.py``), whose collectives survive membership
changes.  ``docs/design/fleet.md`` explains why the groups stay consistent.

=============================  ====================================================================
In torchft                     Here
=============================  ====================================================================
replica group                  Replica group, which is one *member* of the fleet
Lighthouse                     The fleet's coordinator (``comms/fleet/server.py``)
quorum, ``quorum_id``          *View*: a numbered list of the members
``min_replicas``               ``fleet.groups_min``
``Manager``                    ``FleetMember``
``start_quorum()``             ``FleetMember.begin``, which opens a *round*: one gradient all-reduce
the replicas' process group    *Lane*: the same-numbered ranks of all groups, which form one ring
``Manager.allreduce()``        ``Gradients``, which sends each bucket from a hook
``should_commit()``            No vote.  ``Batch.outcome`` decides from the sum that all groups have
healing, checkpoint transport  *State transfer*: ``Healing`` fetches, and ``Standing`` serves
=============================  ====================================================================

One step with averaged gradients:

1. ``sync.py`` has ``member.py`` open a round, and shards the data over the previous round's
   members.  Until the update, ``standing.py`` offers the live state to groups that join.
2. During ``backward()``, ``gradients.py`` packs finished gradients (``buckets.py``) and adds each
   bucket to the round's all-reduce.  Under DDP they are first averaged within the group.
3. Before ``backward()`` returns, ``gradients.py`` waits for the sum, and writes the average to
   ``grad``.
4. Before ``optimizer.step()``, ``member.py`` checks that this has happened, and ends the offer.
5. After the loop body, ``sync.py`` requeues the batches whose gradients were not in the sum.

If a rank dies in the middle of a step, its whole group is lost:

1. The other groups stay inside ``backward()``.  The coordinator halts the rings, and has the
   all-reduce either completed with the lost group's gradients or repeated without them
   (``comms/fleet/protocol/verdicts.py``).  So all survivors get the same sum and member list.
2. If the lost group is missing from the sum, the batch policy (``runtime/step/batch.py``) averages
   over the survivors, drops the step, or adds a round.  If ftrain shards the loader, that group's
   batches are drawn again.
3. The group's own launcher restarts it.  It joins between two all-reduces, and fetches the current
   state (``healing.py``) while the others wait for it in the next one.  Its gradients count from
   its second round on, so its death during the transfer costs no work.  The exception is a fleet
   with fewer than ``fleet.groups_min`` survivors.  There the repeat of step 1 waits for a group to
   join, and the gradients of a group that was in the previous round's sum count at once.
4. If a donor dies, the rest supply its part, or the transfer begins again (``FleetMember.join``).
   If the last one dies, the coordinator sends the joining groups back, and waits for the group
   with the newest state (``FleetCoordinator._send_back``).

``comms/fleet/__init__.py`` says what happens if the coordinator dies.  A round here is not the
fleet's ``begin_round``, which ``SyncStrategy`` never calls.

Unlike torchft, a step asks the coordinator nothing while the membership is unchanged, and by
default a failure does not discard the survivors' gradients.  A joining group reads from several
donors at once, and a lost group's samples are not skipped.

For both strategies:

- ``choice.py``: chooses the strategy.
- ``place.py``: whether the rank is in a fleet, and the settings that all groups must share.
- ``identity.py``: the number of the rank's replica group, and its share of the data.
- ``connection.py``: ``FleetConnection``: admission, the state server and traffic counters.
- ``formation.py``: lets the ranks of one group agree on values, through their TCPStore.
- ``leader.py``: lets rank 0 act for all ranks of its group.
- ``standing.py``: offers this rank's state to groups that join.
- ``healing.py``: fetches the training state for a joining group, from several others at once.
- ``adoption.py``: pins a group's checkpoint before it takes a state that lacks its work.
- ``staging.py``: copies between the model's device and the host buffers that are sent.

Averaging in every step:

- ``sync.py``: ``SyncStrategy``, for ``Session(replicas="sync")``.
- ``member.py``: ``FleetMember``: joining, rounds and the sharding of the data; read it first.
- ``gradients.py``: hooks the backward passes, and runs the all-reduce over all groups.
- ``buckets.py``: packs gradients into a few flat tensors.
- ``reduced.py``: passes on each bucket as soon as DDP has averaged it within the group.
- ``marks.py``: GPU events that show when a bucket's gradients can be read.

Averaging every few steps:

- ``diloco/``: ``DilocoStrategy``, for ``Session(replicas="diloco")``.
"""
