"""The training state of a rank: what is saved, which ranks share it, and how it is loaded.

Read ``run_state.py`` first.  Its ``RunState`` lives as long as the script, and holds the models,
the optimizers, the step, the data position and the RNG state.  ``training_state.py`` collects the
tensors, ``tensors/sharding.py`` works out which part of which global tensor each one is, and
``checkpoint/capture/`` copies them.  All other values form the non-sharded state, which the code
calls *small*.  Between snapshots ftrain holds only weak references to GPU state
(``checkpoint/weak_tensor.py``), so a script can offload it.

The state as a whole:

- ``run_state.py``: what a snapshot holds at a step boundary, and how it is loaded.
- ``training_state.py``: reads the state from the live objects, and writes it back.
- ``stages.py``: ``ModelStage``, the interface to a model that is split into pipeline stages.
- ``imported.py``: starts a run from weights that ``ftrain checkpoints import`` has converted.
- ``start_code.py``: whether the code at the start of an epoch has ever written to the weights.
- ``long_work.py``: foresees long work, such as an evaluation, that a stop could not wait for.

Its parts:

- ``models/``: parameters, buffers, and what DDP and ``torch.compile`` keep.
- ``gradients/``: the gradients that an optimizer has yet to use.
- ``optimizers/``: optimizer state and loss scales.
- ``schedules/``: hyperparameters and learning-rate schedules.
- ``data/``: the data position.
- ``random_state.py``: the state of the process's random number generators.
- ``user/``: the script's own values, in ``session.state`` and ``ftrain.keep``.

What the parts share:

- ``tensors/``: sharded tensors and tensor subclasses.
- ``values/``: digests of live values, which show whether they have changed.
- ``loading/``: copies saved bytes into live tensors, and checks the result.

A restore on another number of ranks:

- ``resize/``: moves the run's limits.
- ``seeding/``: keeps ranks' random numbers equal or apart.
- ``repartition/``: gives each pipeline stage its part of a run that had other stages.
"""
