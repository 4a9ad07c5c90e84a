"""Pipeline parallelism on torch.distributed.pipelining, and CheckFree recovery of lost stages.

Read ``module.py`` first.  ``Pipeline`` runs torch's schedules and tells
``runtime/state/tensors/sharding.py`` which ranks hold each parameter, so snapshots and parity treat
a stage like any other shard.  docs/reference/pipelines.md has the settings and their limits.

CheckFree (arXiv 2506.15461) approximates a lost stage from its neighbours:

===========================  ===================================================================
In the paper                 Here
===========================  ===================================================================
A stage's layers             Its *blocks*.  ``first`` and ``last`` are the (de)embedding layers
Recovering a stage           ``StageState.rebuild``; the neighbours are its *sources*
The weights of the average   ``neighbour_weights``, from each source's ``Pipeline.gradient_norm``
The higher learning rate     ``StageState.lr_scales``
CheckFree+'s second order    ``swap``: a second ``Route``, in ``swapped_order``
===========================  ===================================================================

When a stage's node is lost, also in the middle of a step:

1. The generation ends, as after any failure, and the agents kill all other ranks.  The unfinished
   step is discarded.  If only a rank has died, its node's snapshot restores it exactly.
2. ``recovery/protocol/checkfree.py`` finds a snapshot that lacks only whole stages, no two of them
   adjacent.  It plans to restore that, unless an exact copy is recent enough.  The first and the
   last stage have only one neighbour, and need CheckFree+.
3. New ranks restore what is left of the snapshot (``runtime/step/restore/restorer.py``).  A lost
   stage's ranks get only their non-sharded state, such as the data position, from other nodes'
   copies, and the tensors that others share.
4. ``observer.py`` calls ``StageState.rebuild`` (``stage.py``) on every rank.  The neighbours send
   their gradient norms and weights, and the lost stage averages them (``averaging.py``).  Its
   optimizer state starts anew.
5. The ranks take a snapshot before their first step (``SnapshotTaker.start_restored_run``).  The
   survivors keep the old one until that is committed (``snapshot/protocol/custody.py``).

A rebuild writes only to live tensors.  If a rank or an agent dies during steps 3 to 5, the
generation ends again, and the planner starts over with the snapshots that are left then.  A new
coordinator ends it too, unless a node has completed a step (``Membership._recovering``).  If the
new snapshot is complete by then, it is restored like any other.  If a neighbour's last copy is lost
before then, CheckFree is impossible, and the job uses parity or a checkpoint.  With neither it
fails, or starts over if that costs at most ``recovery.rollback_steps_max`` steps.

Where we depart from the paper:

- Surviving ranks restart too, and all return to one snapshot: the newest of those that lack the
  least.  The paper's keep running.
- A complete snapshot in memory always wins.  Parity or a checkpoint wins if it costs at most
  ``recovery.rollback_steps_max`` more steps.
- ``recovery.rebuild`` offers two alternatives to the average: ``skip`` and ``initial``.
- A stage may be sharded with FSDP2.  Each shard is then averaged from the neighbours' same shard.

Building and running a pipeline:

- ``module.py``: ``Pipeline``, the public API.
- ``partition.py``, ``ranks.py``: which stage holds which modules, and which ranks run each stage.
- ``weights.py``: allocates and loads a stage's weights, one module at a time.
- ``route.py``: runs micro-batches through the stages in one order, on one of torch's schedules.
- ``shared.py``: keeps a stage's replicas and tied embeddings equal.
- ``fsdp.py``: decides which FSDP2 sharding is supported inside a stage, and sets it up.
- ``outline.py``: copies a model without its weights, so that a rank can run its ``forward``.
- ``causal_lm.py``: uses that to compute a stage of a Hugging Face causal language model.

Checks:

- ``forward_check.py``: compares the pipeline with the model's own ``forward``.
- ``batch_check.py``: checks that all stages were given the same batch.

Saving and recovery:

- ``stage.py``: a stage's saved state, and the rank's side of CheckFree.
- ``observer.py``: connects the stage to the rank's steps.
- ``repartition.py``: loads a checkpoint into a pipeline with other stages.
- ``averaging.py``: CheckFree's arithmetic, without communication.
- ``skipping.py``: makes a rebuilt stage's residual blocks pass their input through at first.
"""
