"""The state of models, and of the wrappers around them.

- ``modules.py``: a model's buffers and other values, under names without wrappers.
- ``nested.py``: finds the tensors and plain objects inside other values.
- ``inner_tensors.py``: parameters of a tensor subclass, whose inner tensors training may change.
- ``places.py``: notices that a parameter or an optimizer's tensor was replaced or moved.
- ``trainable.py``: saves and restores changes to ``requires_grad``.
- ``ddp.py``, ``comm_hooks.py``: DDP's bucket layout, and the state of its communication hooks.
- ``compiled_shapes.py``: saves which sizes ``torch.compile`` has made dynamic.
- ``description.py``: what an export needs to know about a model besides its tensors.
"""
