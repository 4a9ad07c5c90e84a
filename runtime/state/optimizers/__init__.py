"""The state of optimizers and loss scalers.

- ``optimizer_state.py``: what an optimizer keeps per parameter, and what its first step will add.
- ``replication.py``: decides which optimizer state is equal on all replicas, and is stored once.
- ``overrides.py``: optimizers and modules that override ``state_dict`` or ``load_state_dict``.
- ``fused_adam.py``: the state of Transformer Engine's optimizer.
- ``step_hooks.py``: step hooks for an optimizer that a framework has wrapped.
- ``rates.py``: reads the learning rates without waiting for a GPU.
- ``loss_scale.py``: what a loss scaler did with an update.
"""
