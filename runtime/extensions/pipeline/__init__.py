"""Pipeline parallelism on torch.distributed.pipelining, and CheckFree recovery of lost stages.

Read ``module.py`` first.  ``Pipeline`` runs torch's schedules and tells
``runtime/state/tensors/sharding.py`` which ranks hold each parameter, so snapshots and parity treat
a stage like any other shard.

For CheckFree, ``recovery/protocol/checkfree.py`` replaces the exact restore
plan with an incomplete snapshot and a list of lost stages.  All ranks restore what is left, the
neighbours send their weights to the lost stage, and a snapshot follows before the first step.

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
