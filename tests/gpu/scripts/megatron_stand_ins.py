"""What ``pretrain()`` needs on the emulator. The reference and ftrain's run share it."""

import sys
from pathlib import Path, PosixPath

from megatron.core import optimizer
from megatron.core.datasets import utils
from megatron.core.optimizer import distrib_optimizer

sys.path.append(str(Path(__file__).parents[2] / "scripts/frameworks"))
import te_stand_ins as te


def install():
    """With torch's AdamW, Megatron can't load its own checkpoints."""
    optimizer.Adam = distrib_optimizer.Adam = te.FusedAdam
    optimizer.USING_PYTORCH_OPTIMIZER = False
    distrib_optimizer.HAVE_APEX_OR_TE = distrib_optimizer.USING_TE_OPTIMIZER = True
    utils.compile_helpers = lambda: None  # it runs make, and the wheel has no Makefile
    PosixPath.__module__ = "pathlib"  # as before Python 3.13: Megatron unpickles only that name
