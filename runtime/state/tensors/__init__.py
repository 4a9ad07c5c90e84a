"""Sharded tensors and tensor subclasses: where their bytes are, and which ranks hold them.

- ``sharding.py``: each tensor's place in the global tensor, and which ranks hold the same bytes.
- ``strided.py``: the boxes of a packed shard, such as that of a fused gate/up weight.
- ``tensor_parts.py``: takes a tensor subclass apart into plain tensors, and rebuilds it.
- ``fsdp1.py``: FSDP version 1, whose parameters are slices of flat buffers.
- ``fp8.py``: Transformer Engine's FP8 scales.
- ``write_guard.py``: drops writes to some tensors, as to the weights in a skipped step.
"""
