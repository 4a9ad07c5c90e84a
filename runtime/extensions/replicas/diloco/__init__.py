"""DiLoCo: replica groups train separately, and exchange pseudo-gradients every few steps.

This implements DiLoCo (arXiv:2311.08105), Streaming DiLoCo (arXiv:2501.18512) and eager updates
(arXiv:2502.12996).  ``docs/design/fleet.md`` has the update rule of each mode.

==============================  ===================================================================
In the papers                   Here
==============================  ===================================================================
worker, replica                 Replica group
H inner steps                   A *round* of ``diloco.inner_steps`` steps of the script's optimizer
global parameters               *Outer weights*, of which every group has a copy (``OuterState``)
outer gradient, delta           *Pseudo-gradient*; times its group's weight, a *contribution*
averaging the deltas            *Exchange*, whose outcome is a ``Record``
outer optimizer                 ``OuterState.step``: SGD with Nesterov momentum
fragment p and its offset       ``Fragment``; ``Schedule.due``
delay tau                       ``diloco.overlap_steps``
mixing with factor alpha        *Merge*: ``OuterState.merge``, with ``diloco.mix``
eager update                    *Preview*: ``OuterState.write_preview``, with ``diloco.eager``
==============================  ===================================================================

One outer round, for one fragment (plain DiLoCo has a single fragment and no overlap):

1. At the step boundary that ``protocol/schedule.py`` gives, ``strategy.py`` starts an exchange.
   ``outer.py`` computes the contribution: the pseudo-gradient, times the group's weight.
2. ``link.py`` runs the exchange in a background thread, while training goes on for the overlap.
3. ``exchange.py`` all-gathers a ``Header`` from each group, checks that all have the same outer
   weights, and sums the contributions.
4. From the headers and the list of groups in the sum, every group derives the same ``Record``
   (``protocol/rounds.py``).  It has the divisor, and the *roster* of groups that train next.
5. At the end of the overlap, ``strategy.py`` waits for that record.  ``outer.py`` takes the outer
   step and merges the result into the model, and the data is sharded over the roster.

If a group dies in the middle of a round:

1. The others train on, and skip its samples until they merge the first sum that lacks it.  If an
   exchange is running, the fleet completes it or repeats it without that group
   (``comms/fleet/protocol/verdicts.py``).  The divisor counts only the groups in the sum, so the
   survivors' outer weights stay identical.
2. The group restarts from its own snapshot.  It keeps its local weights if it is still in the
   roster, and the fleet's newest exchange is merged or pending in that snapshot
   (``Progress.can_resume``).  Only an exchange with overlap can be pending in a snapshot.
3. Otherwise it fetches the outer state while the others keep training (``transfer.py``).  If its
   donor dies, it asks another.  It joins the roster at the merge of a later exchange, and starts
   from the outer weights.  Until then its weight is zero, so its own death costs no work.

A frozen process is removed by the fleet's timeouts, as in any all-reduce.  A group whose training
loop is stuck is removed after ``diloco.deadline_s``, or with ``own_pace`` misses exchanges.
``comms/fleet/__init__.py`` says what happens if the coordinator dies.

Unlike in the papers, groups may come and go, and the average is weighted by samples.  The default
outer momentum is 0.5 instead of 0.9.  Quantised values are evenly spaced instead of E3M0 floats,
and eager updates use the shared outer momentum instead of one per group.  A run ends with a *final
sync*, a plain average that gives all groups the same model.  With ``diloco.own_pace``, slow groups
skip steps, and late ones miss an exchange.

- ``strategy.py``: ``DilocoStrategy`` connects the steps to the outer optimizer; read it first.
- ``fragments.py``: maps the parameters of each fragment of the model to a flat host buffer.
- ``outer.py``: the outer weights and their optimizer, in float32 on the CPU.
- ``link.py``: ``DilocoLink``, through which a rank joins the other groups and exchanges with them.
- ``exchange.py``: runs an exchange's collectives on the fleet, also in the background.
- ``transfer.py``: sends the outer state to a joining group while the others keep training.
- ``pace.py``: ``OwnPace``: a group's speed, and the steps that a slow group skips.
- ``polling.py``: the thread that answers for a group that is late for an exchange.
- ``round_log.py``: writes ``rounds.jsonl``, with one line for each merged exchange.
- ``protocol/``: the rules that all groups evaluate alike.
"""
