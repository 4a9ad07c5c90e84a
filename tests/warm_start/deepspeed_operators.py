"""For warm images: DeepSpeed's search for its compatible operators takes each rank a second."""

import deepspeed.ops

COMPATIBLE = deepspeed.ops.__compatible_ops__
