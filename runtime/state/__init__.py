"""The training state of a rank: what is saved, which ranks share it, and how it is loaded.

Read ``run_state.py`` first.  Its ``RunState`` lives as long as the script, and holds the models,
the optimizers, the step, the data position and the RNG state.  ``training_state.py`` collects the
tensors, ``sharding.py`` works out which part of which global tensor each one is, and
``checkpoint/capture/`` copies them.  All other values form the non-sharded state, which the code
calls *small*.  Between snapshots ftrain holds only weak references to GPU state
(``checkpoint/weak_tensor.py``), so a script can offload it.

The state as a whole:

- ``run_state.py``: what a snapshot holds at a step boundary, and how it is loaded.
- ``training_state.py``: reads the state from the live objects, and writes it back.
- ``sharding.py``: each tensor's place in the global tensor, and which ranks hold the same bytes.
- ``replication.py``: decides which optimizer state is equal on all replicas, and is stored once.
- ``places.py``: notices that a parameter or an optimizer's tensor was replaced or moved.
- ``random_state.py``: the state of the process's random number generators.
- ``data/``: the data position.

Models and tensors:

- ``modules.py``: a model's buffers and other values, under names without wrappers.
- ``nested.py``: finds the tensors and plain objects inside other values.
- ``tensor_parts.py``: takes a tensor subclass apart into plain tensors, and rebuilds it.
- ``overrides.py``: modules and optimizers that override ``state_dict`` or ``load_state_dict``.
- ``trainable.py``: saves and restores changes to ``requires_grad``.
- ``ddp.py``, ``comm_hooks.py``: DDP's bucket layout, and the state of its communication hooks.
- ``fsdp1.py``: FSDP version 1, whose parameters are slices of flat buffers.
- ``fp8.py``, ``fused_adam.py``: Transformer Engine's FP8 scales, and the state of its optimizer.
- ``stages.py``: ``ModelStage``, the interface to a model that is split into pipeline stages.
- ``compiled_shapes.py``: saves which sizes ``torch.compile`` has made dynamic.
- ``description.py``: what an export needs to know about a model besides its tensors.

Optimizers and schedules:

- ``optimizer_state.py``: what an optimizer keeps per parameter, and what its first step will add.
- ``hyperparameters.py``: finds the hyperparameters that the user has edited between launches.
- ``schedules.py``: continues a learning-rate schedule that has changed.
- ``step_hooks.py``: step hooks for an optimizer that a framework has wrapped.
- ``loss_scale.py``: what a loss scaler did with an update.
- ``seeding/``: keeps ranks' random numbers equal or apart when the ranks or the layout change.
- ``resize/``: moves limits and schedules when the number of ranks changes.

The script's own values:

- ``user_state.py``: which values ``session.state`` accepts, and how changes to them are undone.
- ``held_values.py``: restores ``session.state`` into the objects that the script already holds.
- ``kept.py``: ``ftrain.keep``, which saves variables and attributes wherever they are.
- ``kept_objects.py``: what ``ftrain.keep`` can store whole, and what only by its attributes.
- ``kept_instances.py``: matches each epoch's kept objects with the saved ones after a restart.
- ``values/``: reads live values, to digest them or to see whether they have changed.

The script's loop:

- ``loop_exits.py``: finds ``break``, ``return`` and ``sys.exit(0)`` in the loop's source.
- ``exit_conditions.py``: evaluates the ``if`` statements around those exits.
- ``loop_variables.py``: finds unsaved variables that a rollback in place would not reset.
- ``temporaries.py``: finds variables that the loop's body always assigns before it reads them.
- ``long_work.py``: foresees long work, such as an evaluation, that a stop could not wait for.
- ``write_guard.py``: drops writes to some tensors, as to the weights in a skipped step.

Restoring:

- ``owner.py``: ``Owner``, which a restore asks whose state it is before it writes anything.
- ``loading/``: copies saved bytes into live tensors, and reads them back.
- ``imported.py``: starts a run from weights that ``ftrain checkpoints import`` has converted.
- ``loss_watch.py``: decides whether a non-finite loss after a restore counts against that state.
- ``resume_notes.py``: differences from the saved run that a restore passes to the restart check.
"""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
