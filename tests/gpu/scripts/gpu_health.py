"""Changes what the emulator's NVML says about a GPU's health.  CUDA is not affected."""

import os
from pathlib import Path


def set_health(gpu, **controls):
    """Set controls for all processes that share the GPUs; each is a number or a list of them.

    ``lost``: every query fails with GPU_IS_LOST, and after a new ``nvmlInit`` the GPU's handle with
    UNKNOWN.  ``handle_error``: the handle fails with this code.  ``hangs``, ``error``: the queries
    of the GPU's health block, or fail with this code.
    ``nvlinks``: 1 or 0 for each link.  ``xids``: all so far.
    ``fabric``: its state, the first byte of its cluster's UUID, and its clique.
    ``recovery_action``, ``ecc_errors``, ``corrected_errors``, ``remap_pending``, ``remap_failed``
    and ``clock_reasons`` are the values that NVML returns.
    """
    folder = Path(os.environ["EMULATED_GPU_STATE"], "health")
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in controls.items():
        draft = folder / f"draft-{os.getpid()}"
        draft.write_text(" ".join(map(str, value if isinstance(value, list) else [int(value)])))
        draft.replace(folder / f"{gpu}.{name}")
